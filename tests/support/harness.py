"""Helpers for tests with real processes: connecting, waiting, reading logs and generating load.

The clusters themselves come from tests/support/cluster.py.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2

import kvclient
from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2_grpc, members_pb2, message_pb2
from kvcommon.hashing import shard_of
from kvcommon.transport import TRANSPORT_DEFAULT, async_channel
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.probe import ClusterProbe
from kvnode import cluster_version

NODE_TRANSPORT = os.environ.get("KVNODE_TRANSPORT") or None
"""The transport of the nodes in these tests: "kvwire", "grpcio", or None for the default."""
TRANSPORT = NODE_TRANSPORT or TRANSPORT_DEFAULT
"""The transport of the clients in these tests."""
CONVERGENCE_TIMEOUT_S = 60.0
REQUEST_TIMEOUT_S = 30.0
"""These two timeouts only turn a hang into a failure. No test should come near them."""
POLL_INTERVAL_S = 0.05
SMALL_STORAGE: Mapping[str, Any] = {
    "storage.segment_size_bytes": 256 * 1024,
    "storage.memtable_size_bytes": 256 * 1024,
    "storage.ballast_size_bytes": 512 * 1024,
}
"""Settings that make WAL segments and memtables so small that a test fills many of them."""
EARLY_SNAPSHOTS: Mapping[str, Any] = {
    "replication.entries_retained": 16,
    "replication.wal_retention_bytes": 0,
}
"""Settings with which a follower that misses a flush needs a snapshot."""


@contextmanager
def small_file_system(size_bytes: int) -> Iterator[Path]:
    """Mount a tmpfs of that size, or skip the test."""
    with tempfile.TemporaryDirectory(prefix="kvnode-tmpfs-") as directory:
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "kvnode-test", directory]
        try:
            subprocess.run(command, capture_output=True, check=True)
        except (FileNotFoundError, subprocess.CalledProcessError) as error:
            pytest.skip(f"`mount` cannot mount a tmpfs here: {error}")
        try:
            yield Path(directory)
        finally:
            subprocess.run(["umount", directory], check=True)


def print_logs(cluster: Playground, lines_max: int = 25) -> None:
    """Print the end of every node's log, without debug lines."""
    for name in cluster.names:
        lines = [line for line in cluster.log_tail(name, 1000).splitlines() if '"level":"debug"' not in line]
        print(f"---- {name}", *lines[-lines_max:], sep="\n")


def heal(cluster: Playground) -> None:
    """Resume or start all nodes, and wait until they serve and have caught up."""
    for node in cluster.nodes:
        if node.state == "paused":
            cluster.resume(node.name)
    cluster.up()
    for name in cluster.names:
        wait_caught_up(cluster, name)


def wait_caught_up(cluster: Playground, name: str) -> None:
    """Wait until a node has caught up with the leaders, and fail if any node has exited unexpectedly.

    `Playground.wait_caught_up` tolerates the death of other nodes, which would hide a crash from a test.
    """
    cluster.wait_caught_up(name, CONVERGENCE_TIMEOUT_S)
    died = [node.name for node in cluster.nodes if node.state == "died"]
    assert not died, f"{', '.join(died)} exited unexpectedly; see the logs in {cluster.directory}"


def log_lines(cluster: Playground, name: str) -> list[dict[str, Any]]:
    """Return the parsed lines of a node's log. Fail if a line is not JSON."""
    return json_lines(cluster.node(name).log_path)


def json_lines(path: Path) -> list[Any]:
    """Parse the complete lines of a JSON Lines file, skipping a last line that is still being appended."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def await_log(cluster: Playground, name: str, text: str, timeout_s: float = CONVERGENCE_TIMEOUT_S) -> str:
    """Wait until a node logs a line that contains `text`, and return the first such line."""
    path = cluster.node(name).log_path
    return until(
        lambda: next((line for line in path.read_text().splitlines() if text in line), ""),
        timeout_s,
        f"{text!r} in {path}",
    )


def until[T](
    probe: Callable[[], T], timeout_s: float = CONVERGENCE_TIMEOUT_S, what: str = "the condition"
) -> T:
    """Poll `probe` until it returns a true value, and return that value."""
    deadline = time.monotonic() + timeout_s
    while not (answer := probe()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout_s:.0f} s waiting for {what}")
        time.sleep(POLL_INTERVAL_S)
    return answer


async def until_async[T](
    probe: Callable[[], Awaitable[T]],
    timeout_s: float = CONVERGENCE_TIMEOUT_S,
    what: str = "the condition",
) -> T:
    """Poll `probe` until it returns a true value, and return that value. Retry on SDK and gRPC errors."""
    deadline = time.monotonic() + timeout_s
    last: BaseException | None = None
    while time.monotonic() < deadline:
        try:
            if answer := await probe():
                return answer
        except (kvclient.KvError, grpc.RpcError) as error:
            last = error
        await asyncio.sleep(POLL_INTERVAL_S)
    raise AssertionError(f"timed out after {timeout_s:.0f} s waiting for {what}; last error: {last}")


async def eventually(condition: Callable[[], object], what: str) -> None:
    """Wait until `condition` is true, while other tasks run. `what` names it in the error."""

    async def probe() -> object:
        return condition()

    await until_async(probe, what=what)


def uri(cluster: Playground, timeout_s: float = REQUEST_TIMEOUT_S, transport: str = TRANSPORT) -> str:
    """Return the cluster's URI with the timeout and the transport of this test run."""
    return uri_of(",".join(cluster.endpoints), timeout_s, transport)


def uri_of(addresses: str, timeout_s: float = REQUEST_TIMEOUT_S, transport: str = TRANSPORT) -> str:
    """Return such a URI for addresses that are separated by commas."""
    return f"kv://{addresses}?timeout={timeout_s}&transport={transport}"


def connect(
    cluster: Playground, timeout_s: float = REQUEST_TIMEOUT_S, transport: str = TRANSPORT
) -> kvclient.AsyncClient:
    """Return an asyncio client of the cluster."""
    return kvclient.connect(uri(cluster, timeout_s, transport))


def connect_sync(cluster: Playground, transport: str = TRANSPORT) -> kvclient.Client:
    """Return a blocking client of the cluster."""
    return kvclient.connect_sync(uri(cluster, transport=transport))


# Direct connections to a node.


@dataclass(frozen=True)
class NodeStubs:
    """The gRPC stubs of one node, without the SDK's routing and retries."""

    channel: grpc.aio.Channel
    kv: Any
    cluster: Any


@asynccontextmanager
async def connect_node(address: str, transport: str = TRANSPORT) -> AsyncIterator[NodeStubs]:
    """Connect to the node at `address`, given as "host:port"."""
    options = [("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1)]
    async with async_channel(transport, address, options) as channel:
        yield NodeStubs(channel, kv_pb2_grpc.KVStub(channel), cluster_pb2_grpc.ClusterStub(channel))


THIS_BUILD: dict[str, Any] = {
    "protocol_version": cluster_version.MAX_SUPPORTED,
    "rules_digest": cluster_version.digest_of(cluster_version.MAX_SUPPORTED),
}
"""The fields of a peer message's header that identify the sender's build."""


async def cluster_map(node: NodeStubs, cluster_id: str) -> members_pb2.ClusterMap:
    """Fetch the cluster map from a node by calling it as a joining node would."""
    introduce = node.channel.unary_unary(
        "/kvapi.v1.Members/Join",
        request_serializer=members_pb2.JoinRequest.SerializeToString,
        response_deserializer=members_pb2.JoinResponse.FromString,
    )
    header = message_pb2.Message(from_node="test", cluster_id=cluster_id, from_uid="test", **THIS_BUILD)
    answer: members_pb2.JoinResponse = await introduce(members_pb2.JoinRequest(message=header), timeout=30)
    return answer.map


def error_info(error: grpc.RpcError) -> tuple[status_pb2.Status, error_details_pb2.ErrorInfo]:
    """Return the `google.rpc.Status` of a failed call and its `ErrorInfo`. Fail if either is missing."""
    raw = next(value for key, value in error.trailing_metadata() if key == "grpc-status-details-bin")  # type: ignore[attr-defined]
    status = status_pb2.Status.FromString(raw)
    info = error_details_pb2.ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details), status
    return status, info


def leader_name(cluster: Playground, key: bytes) -> str:
    """Wait until the key's shard has a leader, and return the leader that most nodes report."""

    def ask() -> str:
        running = {node.name: node.address for node in cluster.nodes if node.state == "running"}
        with ClusterProbe(running) as probe:
            views = probe.topology(running)
        shard = shard_of(key, cluster.shards)
        named = [view.shards[shard].leader for view in views.values() if view.shards[shard].leader]
        return max(named, key=named.count) if named else ""

    return until(ask, what=f"a leader for {key!r}")


def restore_preferred_leaders(cluster: Playground) -> None:
    """Transfer each shard to its first replica, and wait until all nodes know these leaders."""
    addresses = {node.name: node.address for node in cluster.nodes}
    with ClusterProbe(addresses) as probe, Admin(cluster.endpoints, REQUEST_TIMEOUT_S) as admin:

        def are_restored() -> bool:
            views = probe.topology(cluster.names).values()
            moves = {
                placement.shard: placement
                for view in views
                for placement in view.shards
                if placement.leader != placement.replicas[0]
            }
            for placement in moves.values():
                if placement.leader:
                    request = cluster_pb2.TransferLeadershipRequest(
                        shard=placement.shard, to=placement.replicas[0]
                    )
                    with suppress(grpc.RpcError):  # The view may be outdated. The next poll retries.
                        admin.cluster(addresses[placement.leader]).TransferLeadership(
                            request, timeout=REQUEST_TIMEOUT_S
                        )
            return len(views) == len(addresses) and not moves

        until(are_restored, what="every shard's preferred leader")


def statuses(cluster: Playground) -> dict[str, cluster_pb2.StatusResponse]:
    """Return the `Cluster.Status` response of every node that responds."""
    return {
        found.node.name: found.answer
        for found in cluster.status(REQUEST_TIMEOUT_S)
        if found.answer is not None
    }


def await_agreement(cluster: Playground, timeout_s: float = CONVERGENCE_TIMEOUT_S) -> None:
    """Wait until the replicas of every shard have the same applied index and state hash (invariant 13).

    Also wait until no replica has a pending eventual write, since a write that stays pending is a bug.
    """

    def agree() -> bool:
        answers = statuses(cluster)
        if len(answers) < len(cluster.names):
            return False
        states: dict[int, dict[int, set[int]]] = {}
        pending = 0
        for answer in answers.values():
            for shard in answer.shards:
                pending += shard.pending_eventual
                states.setdefault(shard.shard, {}).setdefault(shard.applied_index, set()).add(
                    shard.state_hash
                )
        for shard, by_index in states.items():
            for index, hashes in by_index.items():
                assert len(hashes) == 1, f"shard {shard}: replicas differ at index {index}"
        return pending == 0 and all(len(by_index) == 1 for by_index in states.values())

    until(agree, timeout_s, "all replicas to converge with no pending writes")


# Background load for tests that inject failures.


@dataclass
class Ledger:
    """The outcomes of the writes of `Writers`."""

    strong: dict[bytes, bytes] = field(default_factory=dict)
    eventual: dict[bytes, tuple[bytes, str]] = field(default_factory=dict)
    """The value and the operation id of each acknowledged eventual write."""
    unknown: dict[bytes, bytes] = field(default_factory=dict)
    acked: list[tuple[float, bytes]] = field(default_factory=list)
    """The start time and the key of each acknowledged strong write."""
    errors: list[kvclient.KvError] = field(default_factory=list)


class Writers:
    """A background load of concurrent writers, each of which writes new keys with a pause between writes.

    Half of the strong writers write to the shard of the hash tag `BUSY`. The other writers use all shards.
    """

    BUSY = b"{busy}"

    def __init__(
        self,
        client: kvclient.AsyncClient,
        name: str,
        *,
        strong: int = 6,
        eventual: int = 0,
        pause_s: float = 0.01,
    ) -> None:
        self.ledger = Ledger()
        self._client = client
        self._name = name
        self._pause_s = pause_s
        self._kinds = ["strong"] * strong + ["eventual"] * eventual
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    async def __aenter__(self) -> Writers:
        self._tasks = [
            asyncio.create_task(self._write(kind, number)) for number, kind in enumerate(self._kinds)
        ]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._stopping = True
        await asyncio.gather(*self._tasks, return_exceptions=bool(error[0]))

    async def _write(self, kind: str, writer: int) -> None:
        ledger = self.ledger
        client = self._client
        tag = self.BUSY if kind == "strong" and writer % 2 == 0 else b""
        for count in itertools.count():
            if self._stopping:
                return
            key = f"{self._name}/{kind}/{writer}/{count}".encode() + tag
            value = f"{kind} {count}".encode()
            began = time.monotonic()
            try:
                result = await client.put(key, value, consistency=kind)
            except kvclient.OutcomeUnknown as error:
                ledger.unknown[key] = value
                ledger.errors.append(error)
            except kvclient.KvError as error:
                ledger.errors.append(error)
            else:
                if kind == "strong":
                    ledger.strong[key] = value
                    ledger.acked.append((began, key))
                else:
                    ledger.eventual[key] = value, result.operation_id
            await asyncio.sleep(self._pause_s)

    async def progress(self, writes: int = 1, delay_s: float = 0.0) -> None:
        """Wait until the busy shard has acknowledged `writes` more strong writes.

        Only writes that start at least `delay_s` seconds after this call count.
        """
        moment = time.monotonic() + delay_s
        await eventually(
            lambda: sum(began >= moment and self.BUSY in key for began, key in self.ledger.acked) >= writes,
            f"the acknowledgement of {writes} strong writes to the busy shard",
        )


async def verify(client: kvclient.AsyncClient, ledger: Ledger, name: str) -> None:
    """Assert that every acknowledged write is present. An eventual write may still be on its way."""
    present = {
        item.key: item.value async for item in client.range(prefix=name, timeout=CONVERGENCE_TIMEOUT_S)
    }
    lost = [key for key, value in ledger.strong.items() if present.get(key) != value]
    assert not lost, (
        f"{len(lost)} of {len(ledger.strong)} acknowledged strong writes are lost, for example {lost[0]!r}"
    )
    for key, (value, operation_id) in ledger.eventual.items():
        if present.get(key) != value:
            await until_async(lambda i=operation_id: _settled(client, i), what=f"the outcome of {key!r}")  # type: ignore[misc]
            found = await client.get(key, timeout=CONVERGENCE_TIMEOUT_S)
            assert found is not None, f"the acknowledged eventual write of {key!r} is lost"
            assert found.value == value


async def _settled(client: kvclient.AsyncClient, operation_id: str) -> bool:
    found = await client.write_status(operation_id)
    return found.state in (
        kvclient.WriteState.APPLIED,
        kvclient.WriteState.SUPERSEDED,
        kvclient.WriteState.SETTLED,
    )


@contextmanager
def running(*command: object) -> Iterator[subprocess.Popen[str]]:
    """Run a program with its output piped, and kill it when the block ends."""
    with subprocess.Popen(
        list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()
