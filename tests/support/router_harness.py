"""A harness that runs one node's request path on a real driver, with a fake WAL and scripted peers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

from kvapi.v1 import election_pb2
from kvnode import cluster_version
from kvnode.api.admission import AdmissionController
from kvnode.api.deletion_log import DeletionLog
from kvnode.api.kv_service import KvService
from kvnode.codec.messages import (
    ReadIndexResponse,
    RelayCall,
    RelayRequest,
    RelayResponse,
    RelayResult,
    ShardAck,
    ShardAppendResult,
)
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.config.settings import Storage
from kvnode.errors import KvnodeError
from kvnode.grpc_status import to_operation_error
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.activity import Activity
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.header import PeerHeaders
from kvnode.peer.relay import Relay
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.failure_detection.degradation import Degradation
from kvnode.protocol.placement.cluster_map import InitialMember, initial_map
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.routing.forwarder import Forwarder
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.operation import Services
from kvnode.routing.planner import Planner
from kvnode.routing.proposer import Proposer
from kvnode.routing.read_index import ReadIndexes
from kvnode.routing.responses import Responses
from kvnode.routing.router import Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.deadlines import Deadlines
from kvnode.runtime.driver import Driver, Outbox
from kvnode.runtime.incarnations import Incarnation, IncarnationTracker
from kvnode.runtime.prefetch import Prefetcher
from kvnode.runtime.request_context import RequestContext
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.budget import WorkMeter
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.space.capacity import layout_of
from kvnode.storage.memtable import Table
from kvnode.transactions.two_phase_commit import TwoPhaseCommit
from kvnode.types import HardState, Origin, Txn
from tests.sim.disk import SimulatedDisk
from tests.support.memory_store import MemoryStore
from tests.support.messages import to_library
from tests.support.node_services import dispatch

PUSH_AFTER = 1.0
VOTERS = ("1", "2", "3")


class InstantLog:
    """A fake WAL whose writes are durable immediately."""

    sync_s = 0.0

    def write(self, batch: object) -> None:
        """Discard the batch."""


def _ample_space(driver: Driver) -> Space:
    """Return the space accounting of an empty disk, which no test fills."""
    disk = SimulatedDisk(random.Random(0))
    detector = FailureDetector("1", VOTERS, FailureDetectionSettings(), random.Random(0))
    return Space("1", layout_of(Storage(), 2**40), MemoryBudget(), disk, MemoryStore(), driver, {}, detector)


class InlineWorker:
    """A worker that runs each submitted function immediately."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        future.set_result(function(*args, **kwargs))
        return future

    def close(self) -> None:
        """Do nothing, because no work is ever queued."""


def make_driver(
    replicas: Any,
    log: Any,
    worker: Any,
    loop: asyncio.AbstractEventLoop,
    on_fatal: Callable[[BaseException], None],
    outbox: Outbox,
    on_seats_free: Callable[[int, float], None] = lambda seats, sync_s: None,
) -> Driver:
    """Return a driver whose notifications are ignored."""
    return Driver(
        replicas,
        log,
        worker,
        loop,
        on_fatal,
        WalTimings(lambda: 0.0),
        outbox=lambda: outbox,
        on_space_wanted=lambda: None,
        on_watched=lambda shard: None,
        on_settled=lambda shard, settled: None,
        on_seats_free=on_seats_free,
        on_synced=lambda duration, size_bytes: None,
        on_disk_stall_ended=lambda seconds: None,
    )


def make_headers(me: str) -> PeerHeaders:
    """Return the headers of one of the `VOTERS`, which knows the incarnations of the others."""
    members = {name: InitialMember(f"h:{name}", f"disk{name}") for name in VOTERS}
    known = {member.uid: Incarnation(1, 1) for member in members.values()}
    return PeerHeaders(
        me=me,
        cluster_id="unit",
        uid=f"disk{me}",
        incarnation=1,
        cluster_map=initial_map(members, 1, 3, 1, cluster_version.MAX_SUPPORTED),
        clock=lambda: 1,
        observe=lambda hlc: True,
        incarnations=IncarnationTracker(known, lambda: None),
        check_incarnation=lambda peer, boot_id, address, is_response: None,
    )


class ScriptedStream:
    """A relay stream whose peer responds to each message in the next loop iteration."""

    is_retired = False

    def __init__(
        self, harness: RouterHarness, to: str, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> None:
        self._harness = harness
        self._to = to
        self._headers = make_headers(to)
        self._on_response = on_response
        self._on_end = on_end

    def send(self, request: RelayRequest) -> None:
        self._harness.loop.call_soon(self._serve, request)

    def close(self) -> None:
        """Do nothing, because the relay ignores a stream that it has closed."""

    def _serve(self, request: RelayRequest) -> None:
        response = RelayResponse(received_bytes=request.sent_bytes)
        for call in request.calls:
            answer = self._harness.on_call(self._to, call)
            if isinstance(answer, PeerUnreachable):
                self._on_end(None if answer.refused else answer)
                return
            if isinstance(answer, KvnodeError):
                response.results.append(RelayResult(id=call.id, error=to_operation_error(answer)))
            elif answer is not None:
                data = to_library(answer).SerializeToString()
                response.results.append(RelayResult(id=call.id, response=data))
        self._on_response(self._headers.add_header("1", response))


class RouterHarness:
    """Node "1" of three, which starts as the leader of every shard.

    The harness also acts as the node's outbox and transport.

    Attributes:
        replica: The replica of shard 0.
        forwarded: The peer and the hop count of each forwarded request.
        calls: The peer and the message of every relayed call.
        answer: The response to forwarded requests, a `KvnodeError`, a `PeerUnreachable`, or None for silence.
        unhealthy: The peers that the failure detector reports as not routable.
        index: The index that a remote leader returns for a ReadIndex request.
        answers_rounds: If true, a follower acknowledges each heartbeat round immediately.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shards: int = 1) -> None:
        self.loop = loop
        self.forwarded: list[tuple[str, int]] = []
        self.calls: list[tuple[str, RelayCall]] = []
        self.unhealthy: set[str] = set()
        self.answer: Any = None
        self.index = 0
        self.answers_rounds = True
        self._stamp = 1 << 16
        self._round = 0
        self.replicas = {shard: self._replica(shard) for shard in range(shards)}
        self.replica = self.replicas[0]
        worker: Any = InlineWorker(loop)
        log: Any = InstantLog()
        self._scheduler = Scheduler(loop, WorkMeter(), lambda error: self.driver.fatal(error))
        self.driver = make_driver(
            self.replicas, log, worker, loop, self._fatal, self, self._scheduler.free_seats
        )
        self.map = ShardMap(1, dict.fromkeys(VOTERS, "h:1"), (VOTERS,) * shards)
        space = _ample_space(self.driver)
        proposer = Proposer(
            "1", self.driver, self._clock, self.map, self.replicas, space, MemoryBudget(), lambda: False, {}
        )
        self.deadlines = Deadlines(loop)
        transport: Any = self
        self.relay = Relay(
            transport, make_headers("1"), self.deadlines, loop, self._fetch_map, MemoryBudget()
        )
        self.services = self._services(proposer)
        self.local = self.services.local
        self.router = self.services.router
        self.contention = self.services.contention
        self.telemetry = Telemetry()
        recorder = self.telemetry.recorder
        self.two_phase = TwoPhaseCommit(
            "1", self.services, self.relay, self._clock, PUSH_AFTER, random.Random(0), recorder
        )
        leases: Any = None
        keyspaces: Any = None
        self.kv = KvService(
            self.services,
            self.two_phase.coordinators,
            leases,
            RpcInstrumentation(recorder, self.telemetry.tracing),
            AdmissionController("1", MemoryBudget()),
            keyspaces,
            DeletionLog(lambda: 0),
        )
        for replica in self.replicas.values():
            self._lead(replica)

    def _services(self, proposer: Proposer) -> Services:
        driver = self.driver
        scheduler = self._scheduler
        activity = Activity(self.loop, random.Random(0))
        locks = LockWaitQueue(self.loop, self._clock, proposer.check_serving, self._push, scheduler, activity)
        responses = Responses("1", self.map, self._clock, driver.time, Degradation("1", (), {}))
        read_indexes = ReadIndexes("1", self.replicas, driver, self.relay, proposer)
        planner = Planner("1", self.map, self.replicas, locks, self._is_healthy, driver.time)
        forwarder = Forwarder("1", self.map, self.relay, driver.time)
        local = LocalReplicas(
            "1", driver, self.replicas, proposer, read_indexes, responses, locks, lambda peer: True, list
        )
        return Services(
            driver=driver,
            deadlines=self.deadlines,
            shard_map=self.map,
            planner=planner,
            proposer=proposer,
            read_indexes=read_indexes,
            forwarder=forwarder,
            responses=responses,
            locks=locks,
            contention=ContentionQueue(self.loop, proposer.check_serving, activity),
            local=local,
            router=Router("1", self.map, local, planner, forwarder, self._is_healthy),
            scheduler=scheduler,
            activity=activity,
            prefetcher=Prefetcher(
                driver, MemoryStore(), {}, WorkMeter(), scheduler, lambda pages: self.loop.create_future()
            ),
        )

    def context(self, seconds: float = 5.0, hops: int = 0) -> RequestContext:
        """Return a request context whose deadline is `seconds` from now."""
        return RequestContext(self.loop.time() + seconds, hops)

    async def serve(self, request: Any, context: RequestContext | None = None) -> Any:
        """Serve a `KV` request, and return its response as a library message. Leases are not supported."""
        return await dispatch(self.kv, request, context or self.context())

    def _is_healthy(self, peer: str) -> bool:
        return peer not in self.unhealthy

    async def _fetch_map(self, peer: str, epoch: int) -> None:
        raise AssertionError("the scripted peers have no newer map")

    def _replica(self, shard: int) -> Replica:
        return Replica(
            shard=shard,
            me=Origin("1", 1),
            voters=VOTERS,
            table=Table(shard, MemoryStore()),
            log=RaftLog(),
            hard_state=HardState(),
            settings=RaftSettings(),
            handoff_after=0.5,
            gather_for=0.0,
            rng=random.Random(0),
            clock=self._clock,
            now=self.loop.time(),
            on_configured=lambda replica: None,
        )

    def _push(self, shard: int, txn: Txn) -> None:
        """Do nothing, so that no transaction is pushed."""

    def _clock(self) -> int:
        self._stamp += 1
        return self._stamp

    def _fatal(self, error: BaseException) -> None:
        raise error

    def _lead(self, replica: Replica) -> None:
        raft = replica.raft
        now = self.loop.time()
        raft.leader_heard_at = float("-inf")
        raft.deadline = now
        raft.on_time(now)
        raft.on_vote("2", election_pb2.RequestVoteResponse(term=1, granted=True, pre_vote=True), now)
        self._write(replica)
        raft.on_vote("2", election_pb2.RequestVoteResponse(term=1, granted=True), now)
        self._write(replica)
        self.want_append(replica.shard, "2")
        replica.ready(now)

    def _write(self, replica: Replica) -> None:
        ready = replica.ready(self.loop.time())
        if ready.durable:
            replica.on_durable(ready.durable, self.loop.time())

    def follow(self, name: str, shard: int = 0) -> None:
        """Make the replica a follower of `name`. An empty name means that no leader is known."""
        raft = self.replicas[shard].raft
        raft.become_follower(2, name, self.loop.time())
        raft.deadline = self.loop.time() + 60
        self.driver.wake(shard)

    # ---- outbox ----

    def send(self, shard: int, to: str, message: object) -> None:
        """Drop the message, so that vote requests get no response."""

    def want_append(self, shard: int, to: str) -> None:
        """Acknowledge the next append immediately on behalf of the follower."""
        raft = self.replicas[shard].raft
        if to not in raft.progress:
            return
        append = leader.next_append(raft, to, self.loop.time())
        if append is not None:
            last = append.previous_index + len(append.entries)
            result = ShardAppendResult(term=append.term, success=True, index=last)
            self.replicas[shard].on_append_result(to, result, self.loop.time())
            self.driver.wake(shard)

    def want_snapshot(self, shard: int, to: str) -> None:
        """Do nothing, because no follower lags."""

    def pump(self) -> None:
        """Do nothing, because no messages are queued."""

    def want_eventual(self, at_once: bool) -> None:
        """Do nothing, so that eventual writes stay on this node."""

    def want_round(self) -> None:
        """Start a heartbeat round, and acknowledge it if `answers_rounds` is set."""
        self._round += 1
        now = self.loop.time()
        for shard, replica in self.replicas.items():
            if not replica.is_leader:
                continue
            leader.on_round_started(replica.raft, self._round)
            ack = ShardAck(term=replica.raft.term, accepted=True)
            if self.answers_rounds:
                replica.raft.on_heartbeat_ack("2", ack, self._round, now, now)
                self.driver.wake(shard)

    # ---- transport ----

    def open_relay(
        self, to: str, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> ScriptedStream:
        """Open a stream whose calls are answered by `on_call`."""
        return ScriptedStream(self, to, on_response, on_end)

    def on_call(self, to: str, call: RelayCall) -> Any:
        """Record a relayed call. Return `index` for ReadIndex, and otherwise `answer`."""
        self.calls.append((to, call))
        if call.method == "ReadIndex":
            return ReadIndexResponse(index=self.index)
        if call.hops:
            self.forwarded.append((to, call.hops))
        return self.answer
