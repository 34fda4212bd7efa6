"""A small simulated cluster that receives arbitrary requests and must be healthy afterwards.

This module delivers requests to a node as its transport would, and checks the cluster at the end. The checks
of `tests.sim.world` run throughout, so a node that halts or replicas that diverge fail the test.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvapi.v1 import kv_pb2, message_pb2, relay_pb2
from kvcommon.hashing import shard_of
from kvnode.codec.messages import RelayRequest, RelayResponse, RelayResult
from kvnode.errors import KvnodeError
from kvnode.grpc_status import from_operation_error
from kvnode.node import Node
from kvnode.peer.rpcs import PEER_RPCS, deserializer_of, serializer_of
from kvnode.peer.transport import PeerUnreachable
from tests.sim.loop import SimulatedLoop, run
from tests.sim.trace import Trace
from tests.sim.world import World, log_to
from tests.support.messages import method_name
from tests.support.node_services import serve

NODES = ("n1", "n2", "n3")
SHARDS = 2
REQUEST_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 60.0
"""The time limit for a handler, in virtual seconds. It exceeds the longest wait that a node allows."""
SETTLE_TIMEOUT_S = 60.0
STEPS_MAX = 400_000
"""The maximum number of event loop callbacks in one example."""
RESPONSE_SIZE_BYTES_MAX = 16 * 1024 * 1024


class Cluster:
    """Three nodes that each host both shards."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.world = World(
            loop, Trace(loop.time), nodes=len(NODES), shards=SHARDS, replication_factor=len(NODES)
        )
        # Arbitrary requests may write the same value twice.
        self.world.checker.txn_invariants.values_are_unique = False
        self.outcomes: Counter[str] = Counter()
        self._endpoint = self.world.network.endpoint("fuzz")
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start all nodes, and wait until every shard accepts a write."""
        log_to(self.world)
        for node in self.world.nodes.values():
            self.world.outside(0.0, node.start)
        await self.check_writes()

    def node(self, name: str) -> Node:
        """Return the node, which must be running."""
        node = self.world.nodes[name].node
        assert node is not None, f"{name} is not running: {self.world.violations}"
        return node

    def header(self, sender: str, to: str) -> message_pb2.Message:
        """Return a valid header for a peer message from `sender` to `to`."""
        peer = self.node(sender)
        return message_pb2.Message(
            id=1,
            from_node=sender,
            to_node=to,
            sent_at=peer.core.clock.hlc.last,
            cluster_id=peer.config.cluster.id,
            protocol_version=peer.peers.headers.cluster_version,
            rules_digest=peer.peers.headers.rules_digest,
            history=peer.peers.headers.generation,
            from_incarnation=peer.me.incarnation,
            from_uid=peer.core.identity.uid,
        )

    # ---- sending -------------------------------------------------------------------------------------------

    def to_peer(self, to: str, request: Any) -> None:
        """Deliver a peer request, given as a library message, in the class to which the node decodes it."""
        kind = next((kind for kind in PEER_RPCS if kind.__name__ == type(request).__name__), None)
        if kind is None:
            self._spawn(to, request, partial(self._call_through_relay, to))
        elif kind is RelayRequest:
            self._spawn(to, request, partial(self._check_relay_message, to))
        else:
            request = deserializer_of(kind)(request.SerializeToString())
            self._spawn(to, request, self.node(to).peer_handler.handle)

    def to_kv(self, to: str, request: Any, hops: int = 0) -> None:
        """Deliver a client request to a node, as if it had been forwarded `hops` times."""
        self._spawn(to, request, partial(serve, self.node(to).kv, timeout=REQUEST_TIMEOUT_S, hops=hops))

    async def _call_through_relay(self, to: str, request: Any) -> None:
        """Send a request as the only call of a relay message, which takes over the request's header."""
        message = relay_pb2.RelayRequest(message=request.message)
        request.ClearField("message")
        message.calls.add(
            method=method_name(request),
            request=request.SerializeToString(),
            timeout_us=int(REQUEST_TIMEOUT_S * 1e6),
        )
        (result,) = await self._relay(to, message)
        if result.error is not None:
            raise from_operation_error(result.error)

    async def _check_relay_message(self, to: str, message: relay_pb2.RelayRequest) -> None:
        """Check that every call of a relay message gets a response or a documented error."""
        results = await self._relay(to, message)
        assert {result.id for result in results} == {call.id for call in message.calls}
        assert len(results) <= len(message.calls)
        for result in results:
            if result.error is not None:
                self._on_error("RelayCall", from_operation_error(result.error))
            else:
                self.outcomes["RelayCall: answered"] += 1
                assert len(result.response or b"") < RESPONSE_SIZE_BYTES_MAX

    async def _relay(self, to: str, message: relay_pb2.RelayRequest) -> list[RelayResult]:
        """Send a message on a new stream, and return all results. Raise the error that ends the stream."""
        responses: list[RelayResponse] = []
        ended: asyncio.Future[KvnodeError | None] = self.loop.create_future()
        stream = self.node(to).peer_handler.open_relay("fuzz", responses.append, ended.set_result)
        stream.on_request(RelayRequest.decode(message.SerializeToString()))
        stream.drain()
        if (error := await ended) is not None:
            raise error
        return [result for response in responses for result in response.results]

    def spawn(self, to: str, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> None:
        """Run `handler(request)` as a task of the node `to`."""
        self._spawn(to, request, handler)

    def _spawn(self, to: str, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> None:
        group = self.world.nodes[to].group
        assert group is not None
        self._tasks.append(
            group.create_task(self._handle(request, handler), name=f"fuzz {type(request).__name__}")
        )

    async def _handle(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> None:
        name = type(request).__name__
        try:
            response = await handler(request)
        except KvnodeError as error:
            self._on_error(name, error)
            return
        self.outcomes[f"{name}: answered"] += 1
        if response is not None:
            assert len(serializer_of(type(response))(response)) < RESPONSE_SIZE_BYTES_MAX
        if isinstance(response, kv_pb2.BatchResponse):
            for result in response.results:
                if result.HasField("error"):
                    self._on_error("BatchOperation", from_operation_error(result.error))

    def _on_error(self, name: str, error: KvnodeError) -> None:
        self.outcomes[f"{name}: {type(error).__name__}"] += 1
        # A node reports an unexpected exception with the base class.
        if type(error) is KvnodeError:
            raise ValueError(f"{name}: {error}") from error
        if len(str(error)) >= 4096:
            raise ValueError(f"{name}: an error of {len(str(error))} characters") from error

    async def wait_for_responses(self) -> None:
        """Wait until every request has a response or a documented error, and raise any other exception."""
        tasks = self._tasks
        self._tasks = []
        if not tasks:
            return
        _, late = await asyncio.wait(tasks, timeout=RESPONSE_TIMEOUT_S)
        assert not late, f"requests still running after {RESPONSE_TIMEOUT_S} s: {late}"
        for task in tasks:
            task.result()

    # ---- checks --------------------------------------------------------------------------------------------

    async def check_writes(self) -> None:
        """Wait until every shard accepts a strong write."""
        for shard in range(SHARDS):
            key = next(key for n in range(100) if shard_of(key := b"alive%d" % n, SHARDS) == shard)
            await self._until(lambda key=key: self._try_write(key), f"a strong write of shard {shard}")  # type: ignore[misc]

    async def _try_write(self, key: bytes) -> str:
        try:
            await self._endpoint.ask("n1", kv_pb2.PutRequest(key=key, value=b"yes"), REQUEST_TIMEOUT_S)
        except (KvnodeError, PeerUnreachable) as error:
            return str(error)
        return ""

    async def check_convergence(self) -> None:
        """Wait until the replicas are equal and have no pending work, and check that no invariant was
        violated.
        """
        await self._until(self._describe_divergence, "convergence")
        assert not self.world.violations, "\n".join(map(str, self.world.violations))

    async def _describe_divergence(self) -> str:
        for shard in range(SHARDS):
            states = {}
            for name in NODES:
                replica = self.node(name).replicas[shard]
                machine = replica.machine
                raft = replica.raft
                if (
                    replica.pending_writes.size
                    or machine.transactions.prepared
                    or len(machine.eventual.blocked)
                    or replica.proposals
                ):
                    return (
                        f"{name}, shard {shard}: {replica.pending_writes.size} eventual writes pending, "
                        f"{list(machine.transactions.prepared)} prepared, "
                        f"{len(machine.eventual.blocked)} waiting"
                    )
                if not raft.log.last_index == raft.commit == replica.applied:
                    return (
                        f"{name}, shard {shard}: applied {replica.applied}, "
                        f"{raft.commit} of {raft.log.last_index} committed"
                    )
                states[name] = (replica.applied, machine.state_hash)
            if len(set(states.values())) != 1:
                return f"shard {shard}: {states}"
        return ""

    async def _until(self, missing: Callable[[], Awaitable[str]], what: str) -> None:
        until = self.loop.time() + SETTLE_TIMEOUT_S
        while why := await missing():
            assert not self.world.violations, "\n".join(map(str, self.world.violations))
            assert self.loop.time() < until, f"timed out waiting for {what}: {why}"
            await self.world.sleep(0.1)


def run_in_cluster(test: Callable[[Cluster], Awaitable[None]], seed: int | str = 0) -> Cluster:
    """Run `test` in a new cluster, and check that the cluster then accepts writes and converges.

    The checks are repeated after a restart of all nodes, to show that everything stored can be recovered.
    """

    async def main(loop: SimulatedLoop) -> Cluster:
        cluster = Cluster(loop)
        await cluster.start()
        await test(cluster)
        await cluster.wait_for_responses()
        await cluster.check_writes()
        await cluster.check_convergence()
        for node in cluster.world.nodes.values():
            node.kill("at the end")
            node.start()
        await cluster.check_writes()
        await cluster.check_convergence()
        cluster.world.over = True
        return cluster

    return run(main, seed, steps_max=STEPS_MAX)
