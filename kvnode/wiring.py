"""Builds the subsystems of a node in five groups, and passes each subsystem its dependencies.

`kvnode.node` calls the builders in the order of this file. A builder receives the earlier groups as objects.
Where two subsystems need each other, the one that is built first gets a lambda that looks the other one up
when it is called. No constructor calls such a lambda.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from kvapi.v1 import gossip_pb2, members_pb2, message_pb2, replication_pb2
from kvnode.api.admission import AdmissionController
from kvnode.api.auth.passwords import PasswordHasher
from kvnode.api.deletion_log import DeletionLog
from kvnode.api.kv_service import KvService
from kvnode.api.lease_handlers import LeaseHandlers
from kvnode.api.relayed import RelayedMethods
from kvnode.api.validation.peer import PeerValidator
from kvnode.backup.coordinator import BackupCoordinator
from kvnode.backup.participant import BackupParticipant
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.config.settings import Config
from kvnode.environment import Environment
from kvnode.etcd.dispatch import KeyspaceOperations
from kvnode.etcd.handlers import Handlers
from kvnode.leases.lessor import Lessor
from kvnode.leases.router import LeaseRouter
from kvnode.membership import unsafe_recovery
from kvnode.membership.addresses import Addresses
from kvnode.membership.bootstrap import bootstrap_settings
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.identity import load_cluster_map, next_incarnation
from kvnode.membership.replica_manager import ReplicaManager, ReplicaSet
from kvnode.membership.replica_mover import ReplicaMover
from kvnode.membership.split_restore import SplitRestoreDetector
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.activity import Activity
from kvnode.observability.background_spans import BackgroundTracer
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.telemetry import Telemetry
from kvnode.peer.append_pipeline import APPEND_TIMEOUT_MIN
from kvnode.peer.client import PeerClient
from kvnode.peer.connections import PeerConnections
from kvnode.peer.delay_monitor import DelayMonitor
from kvnode.peer.handler import PeerHandler
from kvnode.peer.header import PeerHeaders
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.leader_balancer import LeaderBalancer
from kvnode.peer.leadership_transfer import LeadershipTransfer
from kvnode.peer.liveness import Liveness, StatusPublisher
from kvnode.peer.outbox import PeerOutbox
from kvnode.peer.relay import Relay
from kvnode.peer.scrubber import Scrubber
from kvnode.peer.snapshots import Snapshots
from kvnode.peer.transport import CheckedTransport, Transport
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.gossip import Gossip, GossipSettings
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in
from kvnode.resharding.coordinator import SplitCoordinator
from kvnode.resharding.copy import CopyStorage
from kvnode.resharding.participant import SplitParticipant
from kvnode.routing.forwarder import Forwarder
from kvnode.routing.leader_client import LeaderClient, send_in_task
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.operation import Services
from kvnode.routing.planner import Planner
from kvnode.routing.proposer import Proposer
from kvnode.routing.read_index import ReadIndexes
from kvnode.routing.responses import Responses
from kvnode.routing.retries import ReplacedLeaders
from kvnode.routing.router import Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.catch_up import CatchUp
from kvnode.runtime.clock import NodeClock
from kvnode.runtime.clock_bound import ClockBoundWriter
from kvnode.runtime.compaction import COMPACTION_SHARE, Compaction
from kvnode.runtime.deadlines import Deadlines
from kvnode.runtime.driver import Driver
from kvnode.runtime.event_log import ClusterEventLog
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.incarnations import IncarnationTracker
from kvnode.runtime.node_status import NodeStatus
from kvnode.runtime.pacer import BACKUP_SHARE, FLUSH_SHARE, SNAPSHOT_SHARE, SPLIT_SHARE, Pacer
from kvnode.runtime.prefetch import Prefetcher
from kvnode.runtime.shard_gc import ShardGc
from kvnode.runtime.standing import StandingRecorder
from kvnode.runtime.sweeper import Sweeper
from kvnode.runtime.tombstone_retention import TombstoneRetention
from kvnode.runtime.wal_replay import MAP_RECORD, PEERS_RECORD, Identity, Recovered, replay
from kvnode.scheduling.scheduler import Scheduler
from kvnode.space.accounting import Space
from kvnode.space.capacity import Layout, check_new_directory, layout_beside_data
from kvnode.storage import data_format
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from kvnode.transactions.two_phase_commit import TwoPhaseCommit
from kvnode.types import NodeName, Origin, Shard, Txn
from kvnode.watch.manager import WatchManager
from kvnode.watch.start import WatcherOpener


@dataclass(frozen=True)
class Core:
    """The state that all other groups share."""

    config: Config
    """The configuration at the start. `Node.config` has the reloaded one."""
    env: Environment
    first_map: ClusterMap
    """The cluster map at the start. `Node.map` has the newest one."""
    identity: Identity
    me: Origin
    memory: MemoryBudget
    layout: Layout
    wal: Wal
    clock: NodeClock
    shard_map: ShardMap
    replica_set: ReplicaSet
    detector: FailureDetector
    telemetry: Telemetry
    tracer: BackgroundTracer

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Update the shared state that is derived from the cluster map."""
        self.shard_map.update(cluster_map)
        self.wal.format_version = cluster_map.level


def recover(
    config: Config, env: Environment, first_map: ClusterMap | None, failed_nodes: Callable[[], list[NodeName]]
) -> tuple[Core, Recovered]:
    """Replay the WAL, begin a new incarnation and open the replicas.

    The replayed records are returned separately, so that they can be freed once the node is built.
    """
    usage = env.disk.usage()
    memory = config.node.memory_budget(env.memory_bytes)
    layout = layout_beside_data(config.storage, usage, memory.log_bytes)
    check_new_directory(usage, layout, str(config.node.data_dir))
    wal = Wal(env.disk, layout.segment_bytes, layout.wal_bytes, env.stage_clock)
    recovered = replay(env.watch_replay(wal.recover()))
    logged_map = recovered.cluster_map
    recovered.follow_store(env.store)
    if recovered.cluster_map is not None and recovered.cluster_map is not logged_map:
        wal.write([NodeRecord(MAP_RECORD, recovered.cluster_map.SerializeToString())])
    cluster_map = load_cluster_map(config, recovered, first_map, wal, env.disk, env.new_uid)
    identity = next_incarnation(config, recovered, cluster_map, wal, env.rng.getrandbits(63) or 1)
    me = Origin(identity.node, identity.incarnation)
    clock = NodeClock(config.clock.skew_ms_max, env.wall_ms, recovered.clock_bound, wal)
    detection = FailureDetectionSettings(**config.failure_detection.model_dump())
    detector = FailureDetector(me.node, list(peers_in(cluster_map, me.node)), detection, env.rng)
    shard_map = ShardMap.of(cluster_map, lambda name: name != me.node and detector.is_silent(name))
    replica_set = ReplicaSet(me, config, env.store, clock.now, env.rng, env.loop, recovered, shard_map)
    wal.format_version = cluster_map.level
    replica_set.open_recovered(cluster_map, recovered, wal)
    for replica in replica_set.replicas.values():
        if me.node in replica.raft.voters and len(replica.raft.voters) == 1:
            unsafe_recovery.check_finished(replica.raft.log, replica.flushed, str(config.node.data_dir))
    process = f"{me.node}/{me.incarnation}"
    telemetry = Telemetry(
        env.tracing,
        env.stage_clock,
        env.call_later,
        env.wall_ms,
        process,
        failed_nodes,
        lambda peer: detector.degradation.delays_of(peer or me.node),
    )
    core = Core(
        config=config,
        env=env,
        first_map=cluster_map,
        identity=identity,
        me=me,
        memory=memory,
        layout=layout,
        wal=wal,
        clock=clock,
        shard_map=shard_map,
        replica_set=replica_set,
        detector=detector,
        telemetry=telemetry,
        tracer=BackgroundTracer(me.node, telemetry, env.loop, replica_set.replicas),
    )
    return core, recovered


@dataclass(frozen=True)
class Storage:
    """The subsystems that drive the replicas and manage the WAL, the store and the disk space."""

    driver: Driver
    event_log: ClusterEventLog
    space: Space
    flusher: Flusher
    catch_up: CatchUp
    scheduler: Scheduler
    prefetcher: Prefetcher
    sweeper: Sweeper
    compaction: Compaction
    tombstone_retention: TombstoneRetention
    shard_gc: ShardGc
    clock_bound: ClockBoundWriter
    status: NodeStatus


def build_storage(
    core: Core,
    recovered: Recovered,
    *,
    ticks: Callable[[], int],
    outbox: Callable[[], PeerOutbox],
    watches: Callable[[], WatchManager],
) -> Storage:
    """Build the driver and the subsystems around the disk."""
    config = core.config
    env = core.env
    replica_set = core.replica_set
    scheduler = Scheduler(env.loop, replica_set.meter, lambda error: driver.fatal(error))
    driver: Driver = Driver(
        replica_set.replicas,
        core.wal,
        env.log_worker,
        env.loop,
        env.on_fatal,
        core.telemetry.times,
        outbox=outbox,
        on_space_wanted=lambda: flusher.on_space_wanted(),
        on_watched=lambda shard: watches().on_watched(shard),
        on_settled=core.tracer.on_settled,
        on_disk_stall_ended=core.tracer.on_disk_stall_ended,
        on_seats_free=scheduler.free_seats,
        on_synced=env.io_budget.on_wal_sync,
    )
    event_log = ClusterEventLog(core.me, driver, env.store, recovered, env.wall_ms)
    space = Space(
        core.me.node, core.layout, core.memory, env.disk, env.store, driver, replica_set.tables, core.detector
    )
    flusher: Flusher = Flusher(
        driver,
        replica_set.stored,
        replica_set.tables,
        core.wal,
        env.store,
        env.disk,
        env.log_worker,
        env.store_worker,
        config.storage.memtable_size_bytes,
        config.storage.flush_interval_s,
        config.replication.entries_retained,
        event_log,
        core.shard_map.shards,
        _pacer(core, FLUSH_SHARE),
        space,
        core.memory,
    )
    pacer = _pacer(core, COMPACTION_SHARE)
    prefetcher = Prefetcher(
        driver, env.store, replica_set.tables, replica_set.meter, scheduler, env.load_pages
    )
    sweeper = Sweeper(
        driver, env.disk, env.store, env.store_worker, space, flusher, _pacer(core, SNAPSHOT_SHARE)
    )
    retention = TombstoneRetention(config.eventual, driver.replicas, core.detector, space)
    return Storage(
        driver=driver,
        event_log=event_log,
        space=space,
        flusher=flusher,
        catch_up=CatchUp(
            size_bytes_max=config.replication.wal_retention_bytes,
            driver=driver,
            wal=core.wal,
            disk=env.disk,
            space=space,
            log_worker=env.log_worker,
            read_worker=env.catch_up_worker,
        ),
        scheduler=scheduler,
        prefetcher=prefetcher,
        sweeper=sweeper,
        compaction=Compaction(driver, env.disk, env.store, env.store_worker, space, flusher, sweeper, pacer),
        tombstone_retention=retention,
        shard_gc=ShardGc(driver, retention, space, core.memory, prefetcher, env.store.corrupt_shards, ticks),
        clock_bound=ClockBoundWriter(core.clock, driver, event_log),
        status=NodeStatus(
            replica_set.serving,
            replica_set.stored,
            replica_set.is_rebuilding,
            env.store,
            driver,
            space,
            ticks,
            core.detector.degradation,
        ),
    )


@dataclass(frozen=True)
class Peers:
    """The subsystems that talk to other nodes."""

    headers: PeerHeaders
    validator: PeerValidator
    transport: CheckedTransport
    deadlines: Deadlines
    relay: Relay
    liveness: Liveness
    status_publisher: StatusPublisher
    heartbeats: Heartbeats
    snapshots: Snapshots
    outbox: PeerOutbox
    connections: PeerConnections
    transfer: LeadershipTransfer
    balancer: LeaderBalancer
    delay_monitor: DelayMonitor
    scrubber: Scrubber


def build_peers(
    core: Core,
    storage: Storage,
    recovered: Recovered,
    *,
    serving: Callable[[], Serving],
    membership: Callable[[], Membership],
) -> Peers:
    """Build the transport, failure detection, replication and leadership transfer."""
    config = core.config
    env = core.env
    me = core.me.node
    driver = storage.driver
    replicas = core.replica_set.replicas
    times = core.telemetry.times
    peers = peers_in(core.first_map, me)
    headers = _build_headers(core, driver, recovered, membership)
    validator = PeerValidator(me, core.shard_map, replicas)

    def fetch_map(peer: NodeName, epoch: int) -> Awaitable[None]:
        return membership().controller.fetch(peer, epoch)

    transport = CheckedTransport(env.transport, headers, validator.check_response, fetch_map)
    deadlines = Deadlines(env.loop)
    liveness = _build_liveness(core, storage, headers, transport)
    heartbeats = Heartbeats(
        driver,
        replicas,
        peers,
        headers,
        transport,
        core.detector,
        config.failure_detection.heartbeat_interval_ms / 1000,
        config.heartbeat_timeout_s,
        storage.status.progress,
        storage.status.state,
        liveness.tick,
        core.identity.marks,
        _build_standing(core, driver, recovered),
        on_space_report=storage.space.peers.on_report,
        on_response=lambda peer, response: membership().controller.on_heartbeat_response(peer, response),
        precise_clock=env.precise_clock or driver.time,
    )
    snapshots = Snapshots(
        driver,
        replicas,
        core.replica_set.tables,
        env.disk,
        env.store,
        storage.sweeper,
        storage.flusher,
        env.store_worker,
        transport,
        _pacer(core, SNAPSHOT_SHARE),
        lambda peer: peer in liveness.failed_nodes(),
        storage.space,
        core.tracer,
        storage.prefetcher,
        lambda shard: membership().replica_manager.remove_replica(shard),
    )
    make_client = partial(
        PeerClient,
        driver=driver,
        replicas=replicas,
        transport=transport,
        append_timeout=max(APPEND_TIMEOUT_MIN, config.heartbeat_timeout_s),
        replicate_interval=config.eventual.replicate_interval_ms / 1000,
        times=times,
        on_peer_stored=lambda shard: serving().local.on_eventual_ack(shard),
        on_replicated=core.tracer.on_replicated,
    )
    outbox = PeerOutbox(make_client, peers, heartbeats, snapshots, storage.catch_up, env.loop)
    transfer = LeadershipTransfer(driver, replicas, core.detector, heartbeats, lambda: balancer.ranks())
    balancer: LeaderBalancer = LeaderBalancer(
        me=me,
        driver=driver,
        detector=core.detector,
        space=storage.space,
        transfer=transfer,
        cluster_map=lambda: membership().controller.map,
    )
    return Peers(
        headers=headers,
        validator=validator,
        transport=transport,
        deadlines=deadlines,
        relay=Relay(transport, headers, deadlines, env.loop, fetch_map, core.memory),
        liveness=liveness,
        status_publisher=StatusPublisher(driver, core.detector, liveness.gossip, storage.status),
        heartbeats=heartbeats,
        snapshots=snapshots,
        outbox=outbox,
        connections=PeerConnections(me, heartbeats, outbox, snapshots, times),
        transfer=transfer,
        balancer=balancer,
        delay_monitor=DelayMonitor(
            driver=driver, degradation=core.detector.degradation, heartbeats=heartbeats, cpu_time=env.cpu_time
        ),
        scrubber=Scrubber(
            me=me,
            bytes_per_s=config.storage.scrub_bytes_per_s,
            stored_shards=core.replica_set.stored,
            budget=env.io_budget,
            driver=driver,
            store=env.store,
            store_worker=env.store_worker,
            flusher=storage.flusher,
            transport=transport,
            snapshots=snapshots,
            transfer=transfer,
        ),
    )


def _build_standing(core: Core, driver: Driver, recovered: Recovered) -> StandingRecorder:
    return StandingRecorder(
        driver=driver,
        wal=core.wal,
        log_worker=core.env.log_worker,
        generation=core.first_map.history,
        incarnation=core.me.incarnation,
        accepted=recovered.standing.accepted,
    )


def _build_headers(
    core: Core, driver: Driver, recovered: Recovered, membership: Callable[[], Membership]
) -> PeerHeaders:
    def save_incarnations() -> None:
        driver.write_node_record(NodeRecord(PEERS_RECORD, incarnations.encode()))

    incarnations = IncarnationTracker(recovered.incarnations, save_incarnations)
    return PeerHeaders(
        me=core.me.node,
        cluster_id=core.config.cluster.id,
        uid=core.identity.uid,
        incarnation=core.me.incarnation,
        cluster_map=core.first_map,
        clock=core.clock.now,
        observe=core.clock.observe,
        incarnations=incarnations,
        check_incarnation=lambda peer, boot_id, address, is_response: (
            membership().addresses.check_incarnation(peer, boot_id, address, is_response)
        ),
    )


def _build_liveness(core: Core, storage: Storage, headers: PeerHeaders, transport: Transport) -> Liveness:
    config = core.config
    member = gossip_pb2.MemberRecord(
        name=core.me.node,
        incarnation=core.me.incarnation,
        state=message_pb2.NODE_STATE_RECOVERING,
    )
    peers = list(peers_in(core.first_map, core.me.node))
    return Liveness(
        storage.driver,
        core.replica_set.replicas,
        headers,
        transport,
        core.detector,
        Gossip(member, peers, GossipSettings(**config.gossip.model_dump()), core.env.rng),
        config.failure_detection.probe_timeout_ms / 1000,
        storage.event_log,
        core.tracer.on_leadership,
    )


@dataclass(frozen=True)
class Serving:
    """The subsystems that serve clients' requests."""

    proposer: Proposer
    local: LocalReplicas
    router: Router
    replaced_leaders: ReplacedLeaders
    contention: ContentionQueue
    activity: Activity
    two_phase: TwoPhaseCommit
    watches: WatchManager
    lessor: Lessor
    backup_participant: BackupParticipant
    backups: BackupCoordinator
    passwords: PasswordHasher
    instrumentation: RpcInstrumentation
    kv: KvService


def _build_routing(
    core: Core, storage: Storage, peers: Peers, push: Callable[[Shard, Txn], None]
) -> Services:
    me = core.me.node
    now = core.clock.now
    driver = storage.driver
    replicas = core.replica_set.serving
    detector = core.detector
    shard_map = core.shard_map
    proposer = Proposer(
        me,
        driver,
        now,
        shard_map,
        core.replica_set.stored,
        storage.space,
        core.memory,
        peers.heartbeats.is_rejected,
        core.env.store.corrupt_shards,
    )
    scheduler = storage.scheduler
    activity = Activity(driver.loop, core.env.rng)
    locks = LockWaitQueue(driver.loop, now, proposer.check_serving, push, scheduler, activity)
    responses = Responses(me, shard_map, now, driver.time, detector.degradation)
    read_indexes = ReadIndexes(me, replicas, driver, peers.relay, proposer)
    planner = Planner(me, shard_map, replicas, locks, detector.routable, driver.time)
    forwarder = Forwarder(me, shard_map, peers.relay, driver.time)
    local = LocalReplicas(
        me,
        driver,
        replicas,
        proposer,
        read_indexes,
        responses,
        locks,
        lambda peer: not detector.suspected(peer),
        lambda: detector.reachability.reached_only_by_others(driver.time()),
    )
    return Services(
        driver=driver,
        deadlines=peers.deadlines,
        shard_map=shard_map,
        planner=planner,
        proposer=proposer,
        read_indexes=read_indexes,
        forwarder=forwarder,
        responses=responses,
        locks=locks,
        contention=ContentionQueue(driver.loop, proposer.check_serving, activity),
        local=local,
        router=Router(me, shard_map, local, planner, forwarder, detector.routable),
        scheduler=scheduler,
        prefetcher=storage.prefetcher,
        activity=activity,
    )


def build_serving(
    core: Core,
    storage: Storage,
    peers: Peers,
    *,
    cluster_map: Callable[[], ClusterMap],
) -> Serving:
    """Build routing, transactions, watches, leases, backups and the KV service."""
    config = core.config
    env = core.env
    me = core.me.node
    now = core.clock.now
    driver = storage.driver
    replicas = core.replica_set.serving
    detector = core.detector
    transport = peers.transport
    recorder = core.telemetry.recorder
    services = _build_routing(core, storage, peers, lambda shard, txn: two_phase.pushes.push(shard, txn))
    proposer = services.proposer
    local = services.local
    router = services.router
    push_after = config.transactions.push_after_ms / 1000
    two_phase: TwoPhaseCommit = TwoPhaseCommit(me, services, peers.relay, now, push_after, env.rng, recorder)
    instrumentation = RpcInstrumentation(recorder, core.telemetry.tracing)
    watches = WatchManager(
        me,
        local,
        driver,
        replicas,
        core.shard_map,
        proposer,
        WatcherOpener(services),
        transport,
        recorder,
        min(config.watch.history_size_bytes, core.memory.events_bytes),
        env.rng,
        core.tracer.on_delivered,
        storage.prefetcher,
        services.scheduler,
        core.memory,
    )
    lessor = Lessor(driver, replicas, proposer, storage.space, env.monotonic or env.loop.time)
    leases = LeaseRouter(services, lessor, storage.space, config.clock.drift_max)
    admission = AdmissionController(me, core.memory)
    lease_handlers = LeaseHandlers(leases, core.shard_map, proposer, admission)
    keyspaces = KeyspaceOperations(
        services,
        Handlers(router, lease_handlers, watches, storage.space, services.scheduler),
        now,
        env.secrets,
        core.memory,
    )
    pacer = _pacer(core, BACKUP_SHARE)
    participant = BackupParticipant(
        me, driver, replicas, proposer, local.read_barrier, core.replica_set.tables, pacer, storage.prefetcher
    )
    return Serving(
        proposer=proposer,
        local=local,
        router=router,
        replaced_leaders=ReplacedLeaders(
            peers.relay, core.shard_map, replicas, detector.is_silent, detector.is_stopping
        ),
        contention=services.contention,
        activity=services.activity,
        two_phase=two_phase,
        watches=watches,
        lessor=lessor,
        backup_participant=participant,
        backups=BackupCoordinator(
            decision_of=two_phase.pushes.decision_of,
            me=me,
            cluster_id=config.cluster.id,
            cluster_map=cluster_map,
            participant=participant,
            proposer=proposer,
            detector=detector,
            transport=transport,
            loop=env.loop,
            hlc_now=now,
            wall_ms=env.wall_ms,
            secrets=env.secrets,
        ),
        passwords=PasswordHasher(env.loop, env.password_worker, env.secrets),
        instrumentation=instrumentation,
        kv=KvService(
            services,
            two_phase.coordinators,
            lease_handlers,
            instrumentation,
            admission,
            keyspaces.operation_for,
            DeletionLog(env.wall_ms),
        ),
    )


@dataclass(frozen=True)
class Membership:
    """The subsystems that maintain the cluster map and make this node follow it."""

    controller: ClusterMapController
    addresses: Addresses
    replica_manager: ReplicaManager
    mover: ReplicaMover
    split_restore: SplitRestoreDetector
    split_participant: SplitParticipant
    split_coordinator: SplitCoordinator


def build_membership(
    core: Core,
    storage: Storage,
    peers: Peers,
    serving: Serving,
    on_map: Callable[[ClusterMap], None],
    on_later_map: Callable[[ClusterMap], None],
) -> Membership:
    """Build the cluster map controller, which calls `on_map` with each newer map, and its followers."""
    env = core.env
    me = core.me.node
    driver = storage.driver
    transport = peers.transport
    heartbeats = peers.heartbeats
    send = send_in_task(me, lambda request, until: controller.on_change(request, until), transport, env.loop)
    leaders = LeaderClient(core.shard_map, serving.router.leader_of, send, env.loop, env.rng)
    controller: ClusterMapController = ClusterMapController(
        core.first_map,
        bootstrap_settings(core.config),
        driver=driver,
        services=serving.kv.services,
        proposer=serving.proposer,
        headers=peers.headers,
        transport=transport,
        detector=core.detector,
        leaders=leaders,
        wall_ms=env.wall_ms,
        refusing=lambda: heartbeats.rejecting_peers,
        prepare_version=partial(data_format.upgrade_to, env.disk),
        on_map=on_map,
        check_split=lambda shards: coordinator.check(shards),
        on_later_map=on_later_map,
        on_split=lambda: participant.on_committed(),
    )
    replica_manager = ReplicaManager(
        me=me,
        replica_set=core.replica_set,
        cluster_map=lambda: controller.map,
        shard_map=core.shard_map,
        driver=driver,
        flusher=storage.flusher,
        sweeper=storage.sweeper,
        space_budget=storage.space,
        store=env.store,
        store_worker=env.store_worker,
        transport=transport,
    )
    participant: SplitParticipant = SplitParticipant(
        me=me,
        controller=controller,
        replica_set=core.replica_set,
        replica_manager=replica_manager,
        router=serving.router,
        coordinators=serving.two_phase.coordinators,
        memory=core.memory,
        is_receiving_snapshot=peers.snapshots.is_receiving,
        storage=CopyStorage(
            driver=driver,
            disk=env.disk,
            store=env.store,
            worker=env.store_worker,
            flusher=storage.flusher,
            sweeper=storage.sweeper,
            space=storage.space,
            prefetcher=storage.prefetcher,
            pacer=_pacer(core, SPLIT_SHARE),
        ),
    )
    coordinator: SplitCoordinator = SplitCoordinator(me, driver, controller, participant, transport)
    return Membership(
        controller=controller,
        addresses=Addresses(
            me, core.identity.uid, core.config, env.loop, core.detector, transport, core.shard_map, controller
        ),
        replica_manager=replica_manager,
        split_participant=participant,
        split_coordinator=coordinator,
        mover=ReplicaMover(driver, core.replica_set, core.detector, controller),
        split_restore=SplitRestoreDetector(
            me, lambda: controller.map, transport, env.loop, serving.proposer.set_refusal, env.on_fatal
        ),
    )


def build_peer_handler(
    core: Core, storage: Storage, peers: Peers, serving: Serving, membership: Membership
) -> PeerHandler:
    """Build the handler that dispatches each peer request to the subsystem that serves it."""
    relayed = RelayedMethods(
        serving.kv,
        serving.two_phase.participants,
        lambda sender, request: handler.fast_handler.validate(sender, request),
    )
    handler: PeerHandler = PeerHandler(
        storage.driver,
        core.replica_set.replicas,
        peers.headers,
        peers.heartbeats,
        peers.liveness,
        peers.snapshots,
        core.telemetry.times,
        others={
            **serving.backup_participant.handlers,
            replication_pb2.RepairRequest: peers.scrubber.on_repair,
            members_pb2.JoinRequest: membership.controller.on_join,
            members_pb2.ChangeRequest: membership.controller.on_change,
            members_pb2.SplitStepRequest: membership.split_participant.on_step,
        },
        relayed=relayed.handlers(),
        check=peers.validator.check_request,
    )
    return handler


def _pacer(core: Core, share: float) -> Pacer:
    """Return a pacer that limits background work to `share` of the time while requests or WAL writes run."""
    times = core.telemetry.times
    recorder = core.telemetry.recorder
    return Pacer(times.clock, lambda: times.writes + recorder.ended, share, core.env.io_budget)
