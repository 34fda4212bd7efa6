"""Probes an address for a running kvnode: DNS lookup, TCP connection, then gRPC, all within a timeout.

A failure names the step at which it occurred. The probe never retries, so that it does not hide a problem.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from typing import NamedTuple

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, observability_pb2
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.member_names import node_of
from kvcommon.tls_errors import explain_tls_failure
from kvcommon.transport import async_channel
from kvnode.errors import NotAMember, PermissionDenied, Unauthenticated
from kvnode.grpc_status import from_rpc_error
from kvnode.protocol.placement.cluster_map import REMOVE
from kvnode.types import Seconds

PROBE_TIMEOUT: Seconds = 2.0
NEXT_ADDRESS_AFTER: Seconds = 0.15
"""The delay before trying a host name's next address (Happy Eyeballs). Nodes and clients do the same."""
TEXT_MAX = 64
"""The maximum length of a name or version from the probed server, which is untrusted."""
ADDRESS_MAX = 260
"""A DNS name has up to 254 characters, and those of Kubernetes are long."""
ERROR_TEXT_MAX = 200
"""The maximum length of an error message from the probed server."""
REPORT_MAX = 1_000
OPTIONS = [
    ("grpc.max_receive_message_length", 16 * 1024 * 1024),
    ("grpc.use_local_subchannel_pool", 1),
]


class ProbeResult(NamedTuple):
    """The information that a probed node reports about itself and its cluster."""

    cluster_id: str
    name: str
    """The node's configured name, without the number of its data directory."""
    version: str
    members: dict[str, str]
    """The "host:port" of each member and each invited node by name, according to the cluster map."""
    shards: int
    uptime: Seconds
    round_trip: Seconds
    """The duration of a small call on an open connection."""
    clock_ahead: Seconds
    """The lead of the node's wall clock over this host's, accurate to half a round trip."""
    invited: frozenset[str] = frozenset()
    """The members that have not joined yet. They may start with an empty data directory."""
    unreachable: tuple[tuple[str, str], ...] = ()
    """The name and "host:port" of each node that can reach the probed node but is unreachable from it."""
    split_restore: str = ""
    """The node's report that another cluster has the same id, with repair advice. Normally empty."""
    earlier_shards: tuple[int, ...] = ()
    """The number of shards before each split."""


class ProbeFailure(NamedTuple):
    """The reason why a probe did not reach a cluster member."""

    reason: str
    is_refused: bool = False
    """True if the host is reachable but nothing listens on the port."""
    is_not_kvnode: bool = False
    """True if the connection succeeded but no kvnode responded."""
    is_new: bool = False
    """True if a kvnode responded that has not joined a cluster yet."""
    advice: str = ""
    """The fix, if TLS failed or the node rejected the credentials."""


ProbeOutcome = ProbeResult | ProbeFailure


async def probe_node(
    address: str,
    transport: str,
    wall: Callable[[], Seconds] = time.time,
    credentials: Credentials = NO_CREDENTIALS,
) -> ProbeOutcome:
    """Probe "host:port", and return the node's report or the reason for the failure."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    step = f"the name {host} does not resolve"
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            await asyncio.get_running_loop().getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
            step = "no connection"
            _, writer = await asyncio.open_connection(
                host, int(port), happy_eyeballs_delay=NEXT_ADDRESS_AFTER
            )
            writer.close()
            step = "connected, but got no kvnode response"
            if credentials.ca_certs:
                step += " over TLS with the same CA"
            return await _query_node(address, transport, wall, credentials)
    except TimeoutError:
        return ProbeFailure(
            f"{step} within {PROBE_TIMEOUT:.0f} s", is_not_kvnode=step.startswith("connected")
        )
    except ConnectionRefusedError:
        return ProbeFailure("connection refused: nothing listens there", is_refused=True)
    except grpc.RpcError as error:
        refusal = from_rpc_error(error)
        if isinstance(refusal, NotAMember):
            return ProbeFailure(refusal.message[:ERROR_TEXT_MAX], is_new=True)
        if isinstance(refusal, PermissionDenied | Unauthenticated):
            advice = "Check security.credentials, and run the doctor as a user who can read that directory"
            return ProbeFailure(
                f"a kvnode responds, but denies access: {refusal.message[:ERROR_TEXT_MAX]}", advice=advice
            )
        if refusal is None and (problem := explain_tls_failure(error.details() or "", credentials)):
            return ProbeFailure(
                f"TLS fails: {problem.cause}", advice=problem.advice[0].upper() + problem.advice[1:]
            )
        return ProbeFailure(f"{step} ({_describe_rpc_error(error)})", is_not_kvnode=True)
    except OSError as error:
        return ProbeFailure(f"{step}: {error.strerror or error}")


async def _query_node(
    address: str, transport: str, wall: Callable[[], Seconds], credentials: Credentials
) -> ProbeResult:
    async with async_channel(transport, address, OPTIONS, credentials) as channel:
        stub = cluster_pb2_grpc.ClusterStub(channel)
        topology: cluster_pb2.TopologyResponse = await stub.Topology(cluster_pb2.TopologyRequest())
        known: cluster_pb2.NodesResponse = await stub.Nodes(cluster_pb2.NodesRequest())
        status: cluster_pb2.StatusResponse = await stub.Status(cluster_pb2.StatusRequest())
        sent = wall()
        latency: observability_pb2.LatencyResponse = await stub.Latency(observability_pb2.LatencyRequest())
        received = wall()
    # The list includes nodes that have a data directory and wait to be added. They are not members yet.
    members = [
        node for node in known.nodes if node.plan != REMOVE and not (node.waits_for and node.member.uid)
    ]
    return ProbeResult(
        topology.cluster_id[:TEXT_MAX],
        node_of(status.node.name)[:TEXT_MAX],
        status.version[:TEXT_MAX],
        {node_of(node.member.name)[:TEXT_MAX]: node.member.address[:ADDRESS_MAX] for node in members},
        len(topology.shards),
        status.uptime_ms / 1000,
        received - sent,
        (latency.at_ms + 0.5) / 1000 - (sent + received) / 2,
        frozenset(node_of(node.member.name)[:TEXT_MAX] for node in members if node.waits_for),
        tuple(
            (node_of(name)[:TEXT_MAX], address[:ADDRESS_MAX])
            for name, address in sorted(status.unreachable_peers.items())
        ),
        status.split_restore[:REPORT_MAX],
        tuple(topology.earlier_shards),
    )


def _describe_rpc_error(error: grpc.RpcError) -> str:
    """Format the status code and details. Omit those of UNAVAILABLE, which come from the transport."""
    code = error.code()
    details = error.details()
    if code is grpc.StatusCode.UNAVAILABLE or not details:
        return code.name
    return f"{code.name}: {details[:ERROR_TEXT_MAX]}"
