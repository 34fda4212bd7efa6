"""Asks one address who is there: by name, by TCP, by gRPC; within a bound.

Owns the order of the steps, so that a failure names the step it happened at. Never changes anything, and retries nothing: a
doctor wants the first answer.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from typing import NamedTuple

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, observability_pb2
from kvcommon.credentials import PLAIN, Credentials
from kvcommon.tls_errors import explain_tls_failure
from kvcommon.transport import async_channel
from kvnode.errors import NotAMember, PermissionDenied, Unauthenticated
from kvnode.grpc_status import from_rpc_error
from kvnode.protocol.placement.cluster_map import REMOVE, node_of
from kvnode.types import Seconds

ASK_MAX: Seconds = 2.0
NEXT_ADDRESS_AFTER: Seconds = 0.15
"""When a name's next address is tried, if the one before says nothing; as nodes and clients do."""
TEXT_MAX = 64
"""Of what a stranger says of itself."""
WORDS_MAX = 200
"""Of an error."""
REPORT_MAX = 1_000
OPTIONS = [
    ("grpc.max_receive_message_length", 16 * 1024 * 1024),
    ("grpc.use_local_subchannel_pool", 1),
]


class ProbeResult(NamedTuple):
    """What a kvnode says about itself."""

    cluster_id: str
    name: str
    """As its configuration has it, whichever data directory of that name it is."""
    version: str
    members: dict[str, str]
    """Name and "host:port" of each node that is one, or is invited, as the cluster knows them."""
    shards: int
    uptime: Seconds
    round_trip: Seconds
    """Of a small call on an open connection."""
    clock_ahead: Seconds
    """Of its wall clock to ours, wrong by half a round trip at most."""
    invited: frozenset[str] = frozenset()
    """Members that have not come yet: any empty data directory may be theirs."""
    unreachable: tuple[tuple[str, str], ...] = ()
    """Name and "host:port" of the nodes that call this one but cannot be called by it."""
    split_restore: str = ""
    """The node's report that another cluster has the same id, with the repair."""


class ProbeFailure(NamedTuple):
    """Why there is no answer. `is_refused`: the host is there, and nothing listens; `is_other`: something else does;
    `is_new`: a kvnode does, and belongs to no cluster yet. `advice` is set if TLS or the node rejected the credentials."""

    reason: str
    is_refused: bool = False
    is_other: bool = False
    is_new: bool = False
    advice: str = ""


async def ask(
    address: str, transport: str, wall: Callable[[], Seconds] = time.time, credentials: Credentials = PLAIN
) -> ProbeResult | ProbeFailure:
    """Who is at "host:port"."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    step = f"the name {host} does not resolve"
    try:
        async with asyncio.timeout(ASK_MAX):
            await asyncio.get_running_loop().getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
            step = "no connection"
            _, writer = await asyncio.open_connection(
                host, int(port), happy_eyeballs_delay=NEXT_ADDRESS_AFTER
            )
            writer.close()
            step = "connected, but nothing of kvnode answers" + " with TLS and the same authority" * bool(
                credentials.ca_certs
            )
            return await _ask_node(address, transport, wall, credentials)
    except TimeoutError:
        return ProbeFailure(f"{step} within {ASK_MAX:.0f} s", is_other=step.startswith("connected"))
    except ConnectionRefusedError:
        return ProbeFailure("refuses connections: nothing listens there", is_refused=True)
    except grpc.RpcError as error:
        refusal = from_rpc_error(error)
        if isinstance(refusal, NotAMember):
            return ProbeFailure(refusal.message[:WORDS_MAX], is_new=True)
        if isinstance(refusal, PermissionDenied | Unauthenticated):
            advice = "Check security.credentials, and run the doctor as a user who can read that directory"
            return ProbeFailure(
                f"a kvnode answers, but denies access: {refusal.message[:WORDS_MAX]}", advice=advice
            )
        if refusal is None and (problem := explain_tls_failure(error.details() or "", credentials)):
            return ProbeFailure(
                f"TLS fails: {problem.cause}", advice=problem.advice[0].upper() + problem.advice[1:]
            )
        return ProbeFailure(f"{step} ({_in_words(error)})", is_other=True)
    except OSError as error:
        return ProbeFailure(f"{step}: {error.strerror or error}")


async def _ask_node(
    address: str, transport: str, wall: Callable[[], Seconds], credentials: Credentials
) -> ProbeResult:
    async with async_channel(transport, address, OPTIONS, credentials) as channel:
        stub = cluster_pb2_grpc.ClusterStub(channel)
        topology: cluster_pb2.TopologyResponse = await stub.Topology(cluster_pb2.TopologyRequest())
        known: cluster_pb2.NodesResponse = await stub.Nodes(cluster_pb2.NodesRequest())
        status: cluster_pb2.StatusResponse = await stub.Status(cluster_pb2.StatusRequest())
        sent = wall()
        timed: observability_pb2.LatencyResponse = await stub.Latency(observability_pb2.LatencyRequest())
        received = wall()
    # (Those that only wait to be taken in are on the list, too: they have a data directory, and wait.)
    members = [one for one in known.nodes if one.plan != REMOVE and not (one.waits_for and one.member.uid)]
    return ProbeResult(
        topology.cluster_id[:TEXT_MAX],
        node_of(status.node.name)[:TEXT_MAX],
        status.version[:TEXT_MAX],
        {node_of(one.member.name)[:TEXT_MAX]: one.member.address[:TEXT_MAX] for one in members},
        len(topology.shards),
        status.uptime_ms / 1000,
        received - sent,
        (timed.at_ms + 0.5) / 1000 - (sent + received) / 2,
        frozenset(node_of(one.member.name)[:TEXT_MAX] for one in members if one.waits_for),
        tuple(
            (node_of(name)[:TEXT_MAX], address[:TEXT_MAX])
            for name, address in sorted(status.unreachable_peers.items())
        ),
        status.split_restore[:REPORT_MAX],
    )


def _in_words(error: grpc.RpcError) -> str:
    """The status and its details. Those of UNAVAILABLE are the transport's, and say nothing more."""
    code = getattr(error, "code", lambda: None)()
    if not isinstance(code, grpc.StatusCode):
        return "an error"
    details = getattr(error, "details", lambda: "")() or ""
    return (
        code.name
        if code is grpc.StatusCode.UNAVAILABLE or not details
        else f"{code.name}: {details[:WORDS_MAX]}"
    )
