"""One node, wired: what is made from what, and in which order it starts and stops.

Start: disk -> log replayed -> cores -> peers -> server. Stop, on SIGTERM: not serving -> leaderships handed over -> server
drained -> flushed -> closed. A fatal error skips all of that: nothing may be acknowledged after it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import structlog

from kvapi.v1 import failure_detection_pb2, gossip_pb2, members_pb2, message_pb2, replication_pb2
from kvnode.api.admission import AdmissionController
from kvnode.api.kv_service import KvService
from kvnode.api.validation.peer import PeerValidator
from kvnode.backup.coordinator import BackupCoordinator
from kvnode.config.settings import Config
from kvnode.leases.lessor import Lessor
from kvnode.leases.router import LeaseRouter
from kvnode.membership.addresses import Addresses
from kvnode.membership.bootstrap import founding
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.identity import load_cluster_map, next_incarnation
from kvnode.membership.reconcile import apply_cluster_map, peers_in, reconcile_replicas
from kvnode.membership.replica_manager import ReplicaManager
from kvnode.membership.replica_mover import ReplicaMover
from kvnode.membership.split_restore import SplitRestoreDetector
from kvnode.observability.background_spans import BackgroundTracer
from kvnode.observability.metrics.registry import Metrics
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.telemetry import Telemetry
from kvnode.peer.client import PeerClient
from kvnode.peer.handler import PeerHandler
from kvnode.peer.header import PeerHeaders
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.incarnations import IncarnationTracker
from kvnode.peer.leadership_transfer import LeadershipTransfer
from kvnode.peer.liveness import Liveness
from kvnode.peer.outbox import PeerOutbox
from kvnode.peer.scrubber import Scrubber
from kvnode.peer.snapshots import Snapshots
from kvnode.peer.transport import CheckedTransport, Transport
from kvnode.protocol.clock import HybridLogicalClock
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.gossip import Gossip, GossipSettings
from kvnode.protocol.placement.cluster_map import ClusterMap, receivers, replicas_of
from kvnode.protocol.raft import leader
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.router import Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.compaction import COMPACTION_SHARE, Compaction
from kvnode.runtime.driver import Driver
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.pacer import FLUSH_SHARE, SNAPSHOT_SHARE, Pacer
from kvnode.runtime.shard_gc import collect
from kvnode.runtime.shutdown import close
from kvnode.runtime.space import Space
from kvnode.runtime.wal_replay import PEERS_RECORD, Recovered, clock_record, replay
from kvnode.runtime.worker import Worker
from kvnode.storage import data_format
from kvnode.storage.disk import Disk, OutOfSpace
from kvnode.storage.records import NodeRecord, Record
from kvnode.storage.snapshot import remove_leftovers
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.transactions.two_phase_commit import TwoPhaseCommit
from kvnode.types import Hlc, NodeName, Origin, Seconds
from kvnode.watch.manager import WatchManager

logger = structlog.get_logger(__name__)

TICK: Seconds = 0.05
"""Interval of the housekeeping: failure detection, flushes, the clock's bound."""
STOP_MAX: Seconds = 2.0
"""How long a node that serves nobody any more may take to end; a full or hanging disk must not keep it."""

ACTIVE = message_pb2.NODE_STATE_ACTIVE
INACTIVE = message_pb2.NODE_STATE_INACTIVE
RECOVERING = message_pb2.NODE_STATE_RECOVERING


@dataclass(frozen=True, slots=True)
class Environment:
    """The world as the node sees it: real in `kvnode.process.daemon`, simulated in tests."""

    loop: asyncio.AbstractEventLoop
    disk: Disk
    store: Store
    log_worker: Worker
    store_worker: Worker
    transport: Transport
    wall_ms: Callable[[], int]
    rng: random.Random
    new_uid: Callable[[], str]
    on_fatal: Callable[[BaseException], None]
    observer: Telemetry = field(default_factory=Telemetry)
    watch_replay: Callable[[Iterator[Record]], Iterator[Record]] = iter
    monotonic: Callable[[], Seconds] | None = None
    """The time now, where the loop's is that of its turn's beginning."""


class Node:
    """Everything of one node except its gRPC server."""

    def __init__(self, config: Config, ports: Environment, cluster_map: ClusterMap | None = None) -> None:
        """Replays the log and builds all parts; nothing runs yet. `cluster_map`: the first that this node knows, if its data
        directory has none. Raises `NoCluster` where there is none at all, `Corrupt`, `WrongCluster`, `DiskFailed`."""
        self.config = config
        self.ports = ports
        self.loop = ports.loop
        self.disk = ports.disk
        self.store = ports.store
        self.started_at = ports.loop.time()
        self.stopping = self._was_active = False
        self.ticks = 0
        self.on_removed: Callable[[], None] = lambda: None
        """Told when the cluster has let this node go: it holds nothing any more, and may end."""
        self.on_map: Callable[[ClusterMap], None] = lambda cluster_map: None
        self._clock_write: asyncio.Future[None] | None = None
        self._housekeeping: asyncio.Task[None] | None = None
        self._flush_task: asyncio.Task[None] | None = None
        remove_leftovers(ports.disk)
        self.observer = ports.observer
        self.log = Wal(ports.disk, config.storage.segment_size_bytes, self.observer.clock)
        recovered = replay(ports.watch_replay(self.log.recover()))
        self.map = load_cluster_map(config, recovered, cluster_map, self.log, ports.disk, ports.new_uid)
        self.identity = next_incarnation(
            config, recovered, self.map, self.log, ports.rng.getrandbits(63) or 1
        )
        with suppress(OutOfSpace):  # Then at a later start.
            self.store.add_checksums()
        self.me = Origin(self.identity.node, self.identity.incarnation)
        self.observer.times.process = f"{self.me.node}/{self.me.incarnation}"
        self.clock = self._start_clock(recovered)
        self.shard_map = ShardMap.of(self.map)
        self.holdings = ReplicaManager(
            self.me,
            config,
            self.store,
            self.stamp,
            ports.rng,
            self.loop,
            recovered,
            self.shard_map,
        )
        self.log.level = self.map.level
        self.replicas = self.holdings.replicas
        self.tables = self.holdings.tables
        self._hold(recovered)
        self._wire(recovered)
        self.metrics = Metrics(self, self.observer.recorder, self.observer.times)
        logger.info(
            "recovered",
            records=recovered.records,
            shards=len(self.replicas),
            incarnation=self.me.incarnation,
            seconds=round(ports.loop.time() - self.started_at, 3),
        )

    # ---- making -----------------------------------------------------------------------------------------------------

    def _start_clock(self, recovered: Recovered) -> HybridLogicalClock:
        clock = HybridLogicalClock(self.config.clock.skew_ms_max)
        clock.restore(recovered.clock_bound)
        if (bound := clock.wanted_bound(self.ports.wall_ms())) is not None:
            self.log.write_at_start([clock_record(bound)])
            clock.set_bound(bound)
        return clock

    def stamp(self) -> Hlc:
        """The node's hybrid logical clock."""
        return self.clock.now(self.ports.wall_ms())

    def background(self, share: float) -> Pacer:
        """For a kind of work that gives way to this node's callers, and to those of the leaders that it follows."""
        times = self.driver.times
        recorder = self.observer.recorder
        return Pacer(times.clock, lambda: times.writes + recorder.ended, share)

    def _hold(self, recovered: Recovered) -> None:
        """The shards that the map gives to this node, and those that it was giving up when it stopped."""
        holdings = self.holdings
        marks = []
        for shard, place in enumerate(self.map.shards):
            found = recovered.shard(shard)
            if self.me.node in replicas_of(place) or holdings.has_left(shard, found):
                holdings.open(shard, place.now.voters, found)
                if mark := found.missing_mark(shard, holdings.replicas[shard].raft.log):
                    marks.append(mark)
        self.log.write_at_start(marks)

    def _wire(self, recovered: Recovered) -> None:
        config = self.config
        ports = self.ports
        peers = peers_in(self.map, self.me.node)
        self.envelopes = PeerHeaders(
            me=self.me.node,
            cluster_id=config.cluster.id,
            uid=self.identity.uid,
            incarnation=self.me.incarnation,
            cluster_map=self.map,
            clock=self.stamp,
            observe=lambda stamp: self.clock.observe(stamp, ports.wall_ms()),
            lives=IncarnationTracker(recovered.lives, self._save_lives),
        )
        checks = PeerValidator(self.me.node, self.shard_map, self.replicas)
        self.transport = CheckedTransport(ports.transport, self.envelopes, checks.answer)
        times = self.observer.times
        self.driver = Driver(self.replicas, self.log, ports.log_worker, self.loop, ports.on_fatal, times)
        detection = config.failure_detection
        detector = FailureDetector(
            self.me.node, list(peers), FailureDetectionSettings(**detection.model_dump()), ports.rng
        )
        member = gossip_pb2.MemberRecord(
            name=self.me.node,
            address=config.node.advertise,
            uid=self.identity.uid,
            incarnation=self.me.incarnation,
            state=RECOVERING,
        )
        gossip = Gossip(member, list(peers), GossipSettings(**config.gossip.model_dump()), ports.rng)
        history = ClusterEventLog(self.me, self.driver, self.store, recovered, ports.wall_ms)
        self.membership = Liveness(
            self.driver,
            self.replicas,
            self.envelopes,
            self.transport,
            detector,
            gossip,
            detection.probe_timeout_ms / 1000,
            history,
        )
        self.heartbeats = Heartbeats(
            self.driver,
            self.replicas,
            peers,
            self.envelopes,
            self.transport,
            detector,
            detection.heartbeat_interval_ms / 1000,
            self._progress,
            lambda: self.state,
            self.membership.step,
            self.identity.marks,
        )
        self.addresses = Addresses(self)
        self.handover = LeadershipTransfer(self.driver, self.replicas, detector, self.heartbeats)
        self.space = Space(
            self.me.node, config.storage, self.disk, self.store, self.log, self.driver, self.tables, detector
        )
        self.heartbeats.on_space_report = self.space.on_report
        self.flusher = Flusher(
            self.driver,
            self.holdings.stored,
            self.tables,
            self.log,
            self.store,
            ports.disk,
            ports.log_worker,
            ports.store_worker,
            config.storage.memtable_size_bytes,
            config.storage.flush_interval_s,
            config.replication.entries_retained,
            history,
            len(self.map.shards),
            self.background(FLUSH_SHARE),
            self.space,
        )
        pace = self.background(COMPACTION_SHARE)
        self.compaction = Compaction(
            self.driver, self.disk, self.store, ports.store_worker, self.space, self.flusher, pace
        )
        self.snapshots = Snapshots(
            self.driver,
            self.replicas,
            self.tables,
            self.store,
            ports.disk,
            self.flusher,
            ports.store_worker,
            self.transport,
            self.background(SNAPSHOT_SHARE),
            lambda peer: peer in self.membership.failed_nodes(),
            self.space,
        )
        episodes = BackgroundTracer(self.me.node, self.observer)
        episodes.watch(self.driver, self.membership, self.snapshots)

        def make_link(name: NodeName) -> PeerClient:
            interval = config.eventual.replicate_interval_ms / 1000
            link = PeerClient(name, self.driver, self.replicas, self.transport, interval, times)
            link.on_held = self.local.on_held
            link.on_replicated = episodes.on_replicated
            return link

        self.local = LocalReplicas(
            self.me.node, self.driver, self.holdings.serving, self.transport, self.stamp, self.shard_map
        )
        self.local.intake.is_rejected = self.heartbeats.is_rejected
        self.local.intake.space = self.space
        self.space.proposed_bytes = lambda: self.local.intake.proposed_size_bytes
        self.local.answers = lambda peer: not detector.suspected(peer)
        self.outbox = PeerOutbox(make_link, peers, self.heartbeats, self.snapshots, self.loop)
        self.driver.outbox = self.outbox
        self.holdings.start(
            self.driver, self.flusher, ports.store_worker, self.transport, self.local.intake.watch
        )
        self.router = Router(self.me.node, self.shard_map, self.local, self.transport, detector.routable)
        recorder = self.observer.recorder
        push_after = config.transactions.push_after_ms / 1000
        rng = ports.rng
        self.two_phase = TwoPhaseCommit(self.router, self.transport, self.stamp, push_after, rng, recorder)
        self.observer.spans.failed_nodes = self.membership.failed_nodes
        self.keeper = ClusterMapController(
            self.map,
            founding(config),
            self.local,
            self.envelopes,
            self.transport,
            detector,
            partial(apply_cluster_map, self),
        )
        self.keeper.wall_ms = ports.wall_ms
        self.keeper.refusing = lambda: self.heartbeats.refusing
        self.heartbeats.on_response = self.keeper.on_heartbeat_response
        self.transport.fetch_map = self.keeper.fetch
        change: dict[type, Callable[[Any, Seconds], Awaitable[Any]]] = {
            members_pb2.ChangeRequest: self.keeper.on_change
        }
        self.keeper.leaders = LeaderClient(
            self.me.node, self.shard_map, self.router.leader_of, change, self.transport, self.loop, rng
        )
        self.keeper.prepare_level = partial(data_format.raise_to, self.disk)
        on_refusal = partial(setattr, self.local.intake, "refusal")
        self.split_restore = SplitRestoreDetector(
            self.me.node, self.map, self.transport, self.loop, on_refusal, ports.on_fatal
        )
        self.moves = ReplicaMover(self.driver, self.replicas, detector, self.keeper.report_moved)
        self.calls = RpcInstrumentation(recorder, self.observer.tracing)
        self.watches = WatchManager(
            self.router, self.transport, recorder, config.watch.history_size_bytes, rng
        )
        self.watches.on_traced = episodes.on_delivered
        self.timekeeper = Lessor(self.local, ports.monotonic or self.loop.time)
        leases = LeaseRouter(self.router, self.timekeeper, config.election.clock_drift_max)
        overload = AdmissionController(self.me.node, lambda: self.config.security.waiting_per_user_max)
        self.kv = KvService(self.router, self.two_phase.router, leases, self.watches, self.calls, overload)
        self.backups, self.repairs, self.local.intake.damaged = (
            BackupCoordinator(self),
            Scrubber(self),
            self.store.damaged,
        )
        parts = self.heartbeats, self.membership, self.snapshots
        others = {
            **self.two_phase.participants.handlers,
            **self.backups.cuts.handlers,
            replication_pb2.RepairRequest: self.repairs.on_repair,
            members_pb2.IntroduceRequest: self.keeper.on_introduce,
            members_pb2.ChangeRequest: self.keeper.on_change,
        }
        self.endpoint = PeerHandler(
            self.driver, self.replicas, self.envelopes, *parts, times, others, check=checks.request
        )

    def _save_lives(self) -> None:
        self.driver.write_node_record(NodeRecord(PEERS_RECORD, self.envelopes.lives.encode()))

    # ---- what it is -------------------------------------------------------------------------------------------------

    @property
    def state(self) -> message_pb2.NodeState:
        """This node's own word about itself."""
        if self.stopping:
            return INACTIVE
        serving = self.holdings.serving.values()
        if any(replica.installing or replica.shard in self.store.damaged for replica in serving):
            return RECOVERING
        if not self._was_active:
            self._was_active = all(replica.caught_up for replica in serving)
        # A node without space serves reads; who needs more should look elsewhere.
        return (
            ACTIVE
            if self._was_active and not (self.driver.out_of_space or self.space.report.is_stuck)
            else RECOVERING
        )

    def _progress(self) -> failure_detection_pb2.Progress:
        wait_ms = int(self.driver.disk_wait * 1000)
        return failure_detection_pb2.Progress(
            event_loop=self.ticks,
            disk=self.driver.batches_written,
            disk_wait_ms=wait_ms,
            space=self.space.report,
        )

    # ---- running ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begins to take part."""
        self.membership.detector.set_own_state(
            self.state, self.loop.time()
        )  # a life's first word is about itself
        self.heartbeats.start()
        self.outbox.start()
        for shard in self.replicas:
            self.driver.wake(shard)
        reconcile_replicas(self)
        self._housekeeping = self.loop.create_task(self._tick_forever(), name="housekeeping")
        self._housekeeping.add_done_callback(self._on_housekeeping_done)

    def _on_housekeeping_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self.driver.fatal(task.exception() or RuntimeError("housekeeping ended"))

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(TICK)
            self.ticks += 1
            self.membership.step()
            self.addresses.step()
            self.space.step()
            self.compaction.maybe_repack()
            self.keeper.step()
            self.split_restore.step(self.map)
            self.moves.step(self.map)
            if self.holdings.is_empty:
                self.keeper.report_departed()
            self.two_phase.pushes.step()
            self.watches.step()
            self.timekeeper.step()
            self.backups.step()
            self.repairs.step()
            collect(self.driver, self.membership.detector, self.space, is_due=self.ticks % 20 == 0)
            self.membership.detector.set_own_state(self.state, self.loop.time())
            self.driver.watch_disk(self.config.election.timeout_ms_min / 1000)
            self._keep_clock_bound()
            if self._flush_task is None or self._flush_task.done():
                if self.flusher.due or self.driver.out_of_space:
                    self._flush_task = self.loop.create_task(self.flusher.maybe_flush(), name="flush")
            if self.ticks % 20 == 0:
                self._every_second()
                reconcile_replicas(
                    self
                )  # (What could not be taken again before its former replica was gone.)

    def _keep_clock_bound(self) -> None:
        if self._clock_write is not None:
            return
        if (bound := self.clock.wanted_bound(self.ports.wall_ms())) is not None:
            self._clock_write = self.driver.write_node_record(clock_record(bound))
            self._clock_write.add_done_callback(lambda done: self._on_clock_bound(bound))
            self.membership.history.say_alive(self.loop.time())

    def _on_clock_bound(self, bound: Hlc) -> None:
        self._clock_write = None
        self.clock.set_bound(bound)

    def _every_second(self) -> None:
        now = self.loop.time()
        detector = self.membership.detector
        self.handover.leave_if_unreachable()
        self.local.locks.forget_departed(self.replicas)
        # (Callers would wait for such a leader; nobody waits for one slow follower.)
        leads = 0
        busy = receivers(self.map)
        for shard, replica in self.replicas.items():
            if replica.is_leader:
                leads += 1
                preferred = replica.raft.configuration.voters[0]
                well = (
                    preferred != self.me.node
                    and detector.healthy(preferred)
                    and detector.state(preferred) == ACTIVE
                )
                if self.space.has_room(self.me.node):
                    leader.maybe_rebalance(
                        replica.raft, well and preferred not in busy and self.space.has_room(preferred), now
                    )
                elif self.space.should_hand_over(replica) and self.handover.others_are_a_majority(replica):
                    self.handover.offer(replica)
                self.driver.wake(shard)
        self.membership.gossip.update_self(state=self.state, leads=leads, in_flight=self.kv.in_flight)

    # ---- stopping ---------------------------------------------------------------------------------------------------

    async def hand_over(self) -> None:
        """Leaves the cluster, as `peer.leadership_transfer` says: gives its leaderships away, within `LEAVE_MAX`."""
        await self.handover.leave(self._on_goodbye)
        self.local.stop_serving()
        self.watches.end_streams()

    def _on_goodbye(self) -> None:
        self.stopping = True

    async def stop(self, within: Seconds = STOP_MAX) -> bool:
        """Ends everything, within so many seconds; call it when no client is served any more.

        True: all is flushed and closed. False: there was no time for that, or a disk hangs; what was acknowledged is in the
        log all the same. What still runs must end with the process.
        """
        self.local.stop_serving()
        until = self.loop.time() + within
        if self._housekeeping is not None:
            self._housekeeping.cancel()
            await asyncio.gather(self._housekeeping, return_exceptions=True)
        self.heartbeats.stop()
        parts = (self.outbox, self.two_phase, self.membership, self.keeper, self.holdings, self.watches)
        await asyncio.gather(
            *(
                part.stop()
                for part in (*parts, self.backups, self.repairs, self.split_restore, self.compaction)
            )
        )
        return await close(self, until)
