"""Functions that read the values of the metrics from a node's subsystems.

`kvnode.server` binds each function to its arguments. They run on the event loop, so they see a consistent
state and must be quick: they only copy values, and `registry` formats them on another thread.
"""

from __future__ import annotations

import asyncio
import platform
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from kvapi.v1 import kv_pb2, message_pb2
from kvcommon.histogram import Histogram, merged
from kvnode import __version__, limits
from kvnode.backup.participant import BackupParticipant
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.config.settings import Config
from kvnode.memory_budget import MemoryBudget
from kvnode.metrics import definitions as families
from kvnode.metrics.definitions import Family
from kvnode.observability.gc_pauses import GcPauses
from kvnode.observability.loop_lag import LoopLag
from kvnode.observability.recorder import Recorder
from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.scrubber import Scrubber
from kvnode.peer.snapshots import Snapshots
from kvnode.protocol.clock import HybridLogicalClock, physical_ms
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.failure_detection.degradation import Cause, delay_in
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.routing.router import Router
from kvnode.runtime.catch_up import CatchUp
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.node_status import NodeStatus
from kvnode.runtime.tombstone_retention import TombstoneRetention
from kvnode.scheduling.scheduler import Scheduler
from kvnode.security.authenticator import Authenticator
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.space.log_budget import pending_totals
from kvnode.storage.disk import Disk
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.pushes import Pushes
from kvnode.types import NodeName, Origin, Shard
from kvnode.watch.manager import WatchManager

CONSISTENCIES = {
    number: name.removeprefix("CONSISTENCY_").lower() for name, number in kv_pb2.Consistency.items()
}
STATES = {
    number: name.removeprefix("NODE_STATE_") for name, number in message_pb2.NodeState.items() if number
}


class Sample(NamedTuple):
    """One labelled value of a metric family. A histogram value is a copy of the live histogram."""

    family: Family
    labels: tuple[str, ...]
    value: float | Histogram


Collector = Callable[[], Iterator[Sample]]
Replicas = Mapping[Shard, Replica]


class WireServer(Protocol):
    """The counters of a gRPC server. Only kvwire's server provides them."""

    connections_opened: int
    refusals: dict[str, int]

    @property
    def in_flight(self) -> int:
        """The number of calls that have not ended."""

    @property
    def calls(self) -> int:
        """The total number of calls."""

    @property
    def connections(self) -> int:
        """The number of open connections."""

    @property
    def buffered_bytes(self) -> int:
        """The bytes buffered for all connections."""


def collect_node(me: Origin, config: Config, status: NodeStatus) -> Iterator[Sample]:
    """Yield the node's build, identity and state."""
    yield Sample(families.BUILD, (__version__, platform.python_version(), config.node.transport), 1)
    yield Sample(families.NODE, (me.node, config.cluster.id), 1)
    yield Sample(families.INCARNATION, (), me.incarnation)
    state = status.state()
    for number, name in STATES.items():
        yield Sample(families.STATE, (name,), state == number)


def collect_requests(in_flight: Callable[[], int], recorder: Recorder) -> Iterator[Sample]:
    """Yield the outcomes and durations of requests."""
    yield Sample(families.IN_FLIGHT, (), in_flight())
    outcomes = Counter[tuple[str, str, str]]()
    for (operation, number, outcome), count in recorder.outcomes.items():
        outcomes[operation, _consistency(number), outcome] += count
    for labels, count in outcomes.items():
        yield Sample(families.REQUESTS, labels, count)
    durations: dict[tuple[str, str, str], Histogram] = {}
    for (operation, number, stage), histogram in recorder.latency.items():
        labels = (operation, _consistency(number), stage)
        durations[labels] = (
            merged((durations[labels], histogram)) if labels in durations else histogram.copy()
        )
    for labels, histogram in durations.items():
        if labels[2]:
            yield Sample(families.STAGE_DURATION, labels, histogram)
        else:
            yield Sample(families.REQUEST_DURATION, labels[:2], histogram)


def _consistency(number: int) -> str:
    """Return the name of a consistency, treating an unknown number from a client as unspecified."""
    return CONSISTENCIES.get(number, CONSISTENCIES[0])


def collect_queues(
    hosted: Replicas,
    locks: LockWaitQueue,
    router: Router,
    coordinators: Coordinators,
    space: Space,
    memory: MemoryBudget,
) -> Iterator[Sample]:
    """Yield the length of each bounded queue, and how full it is."""
    replicas = list(hosted.values())
    yield from _queue(
        "proposals", [len(replica.proposals) for replica in replicas], limits.PROPOSALS_PER_SHARD_MAX
    )
    yield from _queue("reads", [len(replica.raft.reads) for replica in replicas], limits.READS_PER_SHARD_MAX)
    yield from _queue("locks", [locks.waiting(shard) for shard in hosted], limits.LOCK_WAITERS_PER_SHARD_MAX)
    count, size_bytes = pending_totals(replicas)
    yield from _queue("eventual", [count], limits.PENDING_EVENTUAL_MAX)
    yield Sample(families.QUEUE_FILL, ("eventual_bytes",), memory.pending_bytes_fill(count, size_bytes))
    yield from _queue("forwards", [router.forwards_in_flight], limits.FORWARDS_IN_FLIGHT_MAX)
    yield from _queue("leader", [router.leader_waits], limits.FORWARDS_IN_FLIGHT_MAX)
    yield from _queue("transactions", [coordinators.in_flight], limits.TRANSACTIONS_COORDINATED_MAX)
    proposed = space.log.proposed_bytes()
    yield Sample(families.PROPOSED_BYTES, (), proposed)
    yield Sample(families.QUEUE_FILL, ("proposed_bytes",), proposed / space.layout.proposed_bytes)


def collect_scheduler(scheduler: Scheduler, fill: Callable[[], float]) -> Iterator[Sample]:
    """Yield the lengths of the scheduler's queues, and how full the limit on requests in flight is."""
    yield Sample(families.QUEUE_LENGTH, ("requests",), scheduler.turns.length)
    yield Sample(families.QUEUE_LENGTH, ("writes",), scheduler.writes.length)
    yield Sample(families.QUEUE_FILL, ("requests",), fill())


def _queue(name: str, lengths: Sequence[int], limit: int) -> Iterator[Sample]:
    yield Sample(families.QUEUE_LENGTH, (name,), sum(lengths))
    yield Sample(families.QUEUE_FILL, (name,), max(lengths, default=0) / limit)


def collect_grpc(server: WireServer) -> Iterator[Sample]:
    """Yield the connections and calls of the gRPC server."""
    yield Sample(families.CONNECTIONS, (), server.connections)
    yield Sample(families.CONNECTIONS_OPENED, (), server.connections_opened)
    yield Sample(families.CALLS_IN_FLIGHT, (), server.in_flight)
    yield Sample(families.CALLS, (), server.calls)
    for limit, count in server.refusals.items():
        yield Sample(families.GRPC_REJECTED, (limit,), count)
    yield Sample(families.BUFFERED, (), server.buffered_bytes)


def collect_wal(driver: Driver, times: WalTimings) -> Iterator[Sample]:
    """Yield the sizes and durations of WAL writes."""
    yield Sample(families.WAL_BATCHES, (), driver.batches_written)
    yield Sample(families.WAL_WAIT, (), driver.disk_wait)
    yield Sample(families.WAL_RECORDS, (), times.batch_sizes.sum_us)
    yield Sample(families.WAL_BATCH_RECORDS, (), times.batch_sizes.copy())
    yield Sample(families.WAL_WRITE, (), times.write_durations.copy())
    yield Sample(families.WAL_FSYNC, (), times.fsync_durations.copy())


def collect_shards(driver: Driver, snapshots: Snapshots) -> Iterator[Sample]:
    """Yield the Raft state of each replica, and the numbers of snapshots."""
    now = driver.time()
    for shard, replica in driver.replicas.items():
        raft = replica.raft
        machine = replica.machine
        labels = (str(shard),)
        yield Sample(families.SHARD_LEADER, labels, replica.is_leader)
        yield Sample(families.SHARD_LEADER_KNOWN, labels, bool(raft.leader))
        yield Sample(families.SHARD_TERM, labels, raft.term)
        yield Sample(families.ELECTIONS_STARTED, labels, raft.campaigns)
        yield Sample(families.ELECTIONS_WON, labels, raft.wins)
        yield Sample(families.COMMIT_INDEX, labels, raft.commit)
        yield Sample(families.APPLY_LAG, labels, raft.commit - machine.applied)
        staleness = replica.staleness(now)
        if staleness is not None:
            yield Sample(families.STALENESS, labels, staleness)
        for peer in raft.progress:
            yield Sample(families.REPLICATION_LAG, (*labels, peer), raft.lag(peer))
        yield Sample(families.SUPERSEDED, labels, machine.eventual.superseded.total)
        yield Sample(families.SHARD_KEYS, labels, machine.rows.keys)
    yield Sample(families.SNAPSHOTS_SENT, ("ok",), snapshots.sent)
    yield Sample(families.SNAPSHOTS_SENT, ("failed",), snapshots.not_sent)
    yield Sample(families.SNAPSHOTS_INSTALLED, ("ok",), snapshots.installed)
    yield Sample(families.SNAPSHOTS_INSTALLED, ("failed",), snapshots.not_installed)


def collect_catch_up(catch_up: CatchUp) -> Iterator[Sample]:
    """Yield what the WAL retains and has supplied for lagging followers."""
    yield Sample(families.CATCH_UP_ENTRIES, (), catch_up.entries_read)
    yield Sample(families.WAL_RETAINED, (), catch_up.retained_bytes)


def collect_peers(detector: FailureDetector, loop: asyncio.AbstractEventLoop) -> Iterator[Sample]:
    """Yield the failure detector's view of this node and of each peer."""
    now = loop.time()
    degradation = detector.degradation
    for cause in Cause:
        yield Sample(families.DEGRADED, (cause.value,), degradation.cause is cause)
        yield Sample(families.DELAY, (cause.value,), delay_in(degradation.report, cause))
    for peer in detector.snapshot(now):
        for number, name in STATES.items():
            yield Sample(families.PEER_STATE, (peer.node, name), peer.state == number)
        yield Sample(families.PEER_PHI, (peer.node,), peer.phi)
        yield Sample(families.PEER_SUSPECTED, (peer.node,), peer.suspected)
        if peer.last_heard is not None:
            yield Sample(families.PEER_LAST_HEARD, (peer.node,), max(0.0, now - peer.last_heard))


def collect_clock(clock: HybridLogicalClock, wall_ms: Callable[[], int]) -> Iterator[Sample]:
    """Yield the clock skew that the node has seen."""
    yield Sample(families.CLOCK_AHEAD, (), max(0, physical_ms(clock.last) - wall_ms()) / 1000)
    yield Sample(families.CLOCK_SKEW_MAX, (), clock.ahead_ms_max / 1000)
    yield Sample(families.CLOCK_REJECTED, (), clock.refusals)


def collect_transactions(replicas: Replicas, pushes: Pushes) -> Iterator[Sample]:
    """Yield the prepared transactions and locks of the shards that the node leads."""
    led = {shard: replica.machine.transactions for shard, replica in replicas.items() if replica.is_leader}
    ages = (
        pushes.known_for(shard, txn) for shard, transactions in led.items() for txn in transactions.prepared
    )
    yield Sample(families.PREPARED, (), sum(len(transactions.prepared) for transactions in led.values()))
    yield Sample(families.OLDEST_TRANSACTION, (), max(ages, default=0.0))
    yield Sample(families.TXN_LOCKS, (), sum(transactions.locks.count for transactions in led.values()))


def collect_watches(watches: WatchManager) -> Iterator[Sample]:
    """Yield the numbers of watches and events, and the delivery delays."""
    yield Sample(families.WATCHES, (), watches.count)
    yield Sample(families.WATCH_STREAMS, (), len(watches.streams))
    yield Sample(families.WATCH_EVENTS, (), watches.events_sent)
    yield Sample(families.WATCH_DELAY, (), watches.delays.copy())
    yield Sample(families.WATCH_RESYNCS, (), watches.resyncs)
    for reason, count in {"COMPACTED": 0, **watches.ended}.items():
        yield Sample(families.WATCH_ENDS, (reason,), count)
    yield Sample(families.WATCH_HISTORY, (), watches.history_size_bytes)


def collect_expiry(replicas: Replicas) -> Iterator[Sample]:
    """Yield the numbers of leases, expiring keys and tombstones."""
    led = [replica.machine.expiry for replica in replicas.values() if replica.is_leader]
    yield Sample(families.LEASES, (), sum(len(expiry.leases.active) for expiry in led))
    yield Sample(families.EXPIRING, (), sum(expiry.keys for expiry in led))
    for shard, replica in replicas.items():
        yield Sample(families.EXPIRED, (str(shard),), replica.machine.expiry.expired_total)
    yield Sample(
        families.TOMBSTONES, (), sum(replica.machine.rows.tombstones for replica in replicas.values())
    )


def collect_retention(replicas: Replicas, retention: TombstoneRetention) -> Iterator[Sample]:
    """Yield what the shards remember for absent members, and the writes that have outlived it."""
    archives = [replica.machine.rows.archive for replica in replicas.values()]
    yield Sample(families.ARCHIVED, (), sum(archive.count for archive in archives))
    yield Sample(families.ARCHIVED_SIZE, (), sum(archive.size_bytes for archive in archives))
    for shard, replica in replicas.items():
        yield Sample(families.RETENTION_USED, (str(shard),), retention.usage(replica).ratio)
        yield Sample(families.QUARANTINED, (str(shard),), replica.machine.eventual.quarantine.count)


def collect_security(authenticator: Authenticator) -> Iterator[Sample]:
    """Yield the remaining lifetimes of certificates, and the audit counters."""
    now = time.time()
    for labels, expiry in authenticator.expiries(now).items():
        yield Sample(families.CERTIFICATE_EXPIRES, labels, expiry.expires_at - now)
        yield Sample(families.CERTIFICATE_WARNING, labels, expiry.warning_s)
    yield Sample(families.PLAINTEXT_CALLS, (), authenticator.plaintext_calls)
    for event, count in authenticator.audit.counts.items():
        yield Sample(families.AUDIT, (event,), count)
        yield Sample(families.AUDIT_DROPPED, (event,), authenticator.audit.dropped[event])


def collect_storage(
    me: NodeName,
    disk: Disk,
    wal: Wal,
    store: Store,
    tables: Mapping[Shard, Table],
    driver: Driver,
    space: Space,
    flusher: Flusher,
) -> Iterator[Sample]:
    """Yield the use of disk space and memtables, and the durations of flushes."""
    yield Sample(families.WAL_SIZE, (), wal.size_bytes)
    yield Sample(families.STORE_SIZE, (), store.size_bytes)
    yield Sample(families.STORE_USED, (), space.measured.used_bytes)
    yield Sample(families.STORE_LIMIT, (), space.measured.capacity.limit_bytes)
    yield Sample(families.STORE_FULL, (), not space.has_disk_space(me))
    yield Sample(families.DISK_FREE, (), disk.free_bytes())
    yield Sample(families.OUT_OF_SPACE, (), driver.out_of_space)
    yield Sample(families.MEMTABLE_SIZE, (), sum(table.size_bytes for table in tables.values()))
    yield Sample(families.FLUSH, (), flusher.durations.copy())


def collect_scrubber(scrubber: Scrubber) -> Iterator[Sample]:
    """Yield the progress of scrubbing, and the numbers of corrupt and repaired shards."""
    yield Sample(families.SCRUBBED, (), scrubber.scrubbed_bytes)
    yield Sample(families.CORRUPT_SHARDS, (), len(scrubber.corrupt_shards))
    yield Sample(families.REPAIRS, (), scrubber.repaired)


def collect_backups(
    participant: BackupParticipant, cluster_map: Callable[[], ClusterMap]
) -> Iterator[Sample]:
    """Yield the number of backups that read from this node, and the times of the last backup and cut."""
    yield Sample(families.BACKUPS_IN_PROGRESS, (), len(participant))
    yield Sample(families.LAST_BACKUP, (), cluster_map().last_backup_s)
    yield Sample(families.LAST_CUT, (), cluster_map().last_cut_s)


def collect_process(loop_lag: LoopLag, gc_pauses: GcPauses) -> Iterator[Sample]:
    """Yield the delays of the event loop and the pauses of Python's garbage collector."""
    yield Sample(families.LOOP_LAG, (), loop_lag.lags.copy())
    yield Sample(families.LOOP_LAG_RECENT, (), loop_lag.recent_max)
    yield Sample(families.GC_PAUSE, (), gc_pauses.pauses.copy())
