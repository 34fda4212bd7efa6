"""Opens, adds and removes this node's replicas so that they match the cluster map.

Some state must outlive a removed replica (docs/protocols/members.md):

- The term and vote are kept forever, because the shard may return within the same term.
- The last log position is also kept, and a replica that returns empty votes as if it still had that log.
  Otherwise a candidate that has been partitioned since before the move could win with this vote and lose
  committed entries (invariant 5).
- Pending eventual writes are kept until a remaining replica has applied them (invariant 11). A pending copy
  on a peer is not enough, because a replica that returned without them would report them as sequenced.
- Their sequence numbers are not reused within the same incarnation (invariant 9).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import structlog

from kvapi.v1 import replication_pb2
from kvnode import limits, rules
from kvnode.config.settings import Config
from kvnode.errors import CorruptRow, KvnodeError, NoLeader, split_in_progress
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in, replicas_of
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.decoded import DecodedCommands
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import FULL_RETRY_INTERVAL, Flusher
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.sweeper import Sweeper
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.wal_replay import FORMER_RECORD, Recovered, ShardRecovery, encode_floors
from kvnode.runtime.worker import Worker
from kvnode.shard.budget import WorkMeter, read_cost
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import META, after_prefix
from kvnode.shard.space_budget import SpaceBudget
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.memtable import Table
from kvnode.storage.records import NodeRecord
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import HardState, Hlc, Index, NodeName, Origin, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

HANDOFF_RETRY_INTERVAL: Seconds = 0.1
HANDOFF_TIMEOUT: Seconds = 2.0
HANDOFF_WITH_DATA_MAX: Seconds = 2.0
"""After this time, a removed replica frees its log and its keys, although its handoff continues."""


class ReplicaSet:
    """The replicas that this node hosts. Other subsystems share its dictionaries, and only read them."""

    def __init__(
        self,
        me: Origin,
        config: Config,
        store: Store,
        clock: Callable[[], Hlc],
        rng: random.Random,
        loop: asyncio.AbstractEventLoop,
        recovered: Recovered,
        shard_map: ShardMap,
    ) -> None:
        self._me = me
        self._config = config
        self._store = store
        self._clock = clock
        self._rng = rng
        self._loop = loop
        self._decoded = DecodedCommands()
        self.meter = WorkMeter()
        self._map = shard_map
        self.replicas: dict[Shard, Replica] = {}
        self.stored: dict[Shard, Replica] = {}
        """The replicas whose rows are on disk and get flushed, including those that are being removed."""
        self.tables: dict[Shard, Table] = {}
        self.serving: dict[Shard, Replica] = {}
        """The replicas that may serve client requests. A new replica must receive its data first."""
        self.floors: dict[Shard, tuple[Term, Index]] = dict(recovered.floors)
        """The end of the log of each replica that was removed from this node."""
        self.hard_states = {shard: recovery.hard_state for shard, recovery in recovered.shards.items()}
        """The term and vote with which a shard that returns to this node resumes."""

    def open_recovered(self, cluster_map: ClusterMap, recovered: Recovered, wal: Wal) -> None:
        """Open the replicas that the map assigns to this node, and those whose removal was interrupted."""
        marks = []
        for shard, placement in enumerate(cluster_map.shards):
            recovery = recovered.shard(shard)
            if self._me.node in replicas_of(placement) or self._has_leftover_data(shard, recovery):
                self.open(shard, placement.now.voters, recovery)
                if mark := recovery.missing_mark(shard, self.replicas[shard].raft.log):
                    marks.append(mark)
        wal.write(marks)
        for replica in self.replicas.values():
            self.maybe_serve(replica)

    def open(
        self, shard: Shard, voters: Sequence[NodeName], recovery: ShardRecovery, former: Replica | None = None
    ) -> None:
        """Open a replica from its recovered state, with the pending writes of `former`. Raises `Corrupt`."""
        now = self._loop.time()
        position = StateMachine.position(self._store.get(shard, META))
        log = recovery.log(shard, position.index, position.term, self._config.replication.entries_retained)
        table = self.tables[shard] = Table(shard, self._store)
        election = self._config.election
        eventual = self._config.eventual
        settings = RaftSettings(
            election_timeout_min=election.timeout_ms_min / 1000,
            election_timeout_max=election.timeout_ms_max / 1000,
            rebalance_after=election.rebalance_after_ms / 1000,
            leader_lease=election.leader_lease,
            clock_drift_max=self._config.clock.drift_max,
            reads_wal=self._config.replication.wal_retention_bytes > 0,
        )
        replica = self.replicas[shard] = self.stored[shard] = Replica(
            shard=shard,
            me=self._me,
            voters=voters,
            table=table,
            log=log,
            hard_state=recovery.hard_state,
            settings=settings,
            handoff_after=eventual.handoff_after_ms / 1000,
            gather_for=eventual.replicate_interval_ms / 1000,
            rng=self._rng,
            clock=self._clock,
            now=now,
            on_configured=self.maybe_serve,
            floor=self.floors.get(shard, (0, 0)),
            meter=self.meter,
            monotonic=self._loop.time,
            decoded=self._decoded,
        )
        if former is None:
            replica.restore_local_rows(self._store.scan(shard, LOCAL, after_prefix(LOCAL)), now)
        else:
            replica.take_over_pending(former)
        replica.restore_pending(recovery.eventual, now)
        replica.raft.is_frozen = self._map.is_frozen

    def _has_leftover_data(self, shard: Shard, recovery: ShardRecovery) -> bool:
        """Return True if the disk still has data of the shard, as it does after an interrupted removal."""
        return (
            bool(recovery.eventual or any(entry.index for entry in recovery.entries))
            or self._store.get(shard, META) is not None
            or any(self._store.scan(shard, LOCAL, after_prefix(LOCAL)))
        )

    def maybe_serve(self, replica: Replica) -> None:
        """Let a replica serve clients once it has its data.

        That is the case when it becomes a voter or, for a non-voter, when the cluster map lists it. A replica
        that replaces a discarded one must also have caught up with that one.
        """
        me = self._me.node
        shard = replica.shard
        if shard not in self.serving and (me in replica.raft.voters or me in self._map.replicas[shard]):
            if (replica.machine.applied_term, replica.applied) >= replica.raft.floor:
                self.serving[shard] = replica

    def is_rebuilding(self) -> bool:
        """Return True if the node has discarded a replica that clients expect, and has not replaced it."""
        return any(
            shard not in self.serving and self._me.node in self._map.replicas[shard]
            for shard in (*self.floors, *self.stored)
        )

    @property
    def is_empty(self) -> bool:
        """True if no replica is left, including replicas that are still handing off writes."""
        return not self.stored


@dataclass(eq=False, repr=False, kw_only=True)
class ReplicaManager(Subsystem):
    """Adds and removes this node's replicas so that they match the cluster map."""

    me: NodeName
    replica_set: ReplicaSet
    cluster_map: Callable[[], ClusterMap]
    shard_map: ShardMap
    driver: Driver
    flusher: Flusher
    sweeper: Sweeper
    space_budget: SpaceBudget
    store: Store
    store_worker: Worker
    transport: Transport

    def __post_init__(self) -> None:
        self._replicas = self.replica_set.replicas
        self._loop = self.driver.loop
        self._last_sequences: dict[Shard, int] = {}
        self._tasks = BackgroundTasks(self.driver.loop, self.driver.fatal)

    def start(self) -> None:
        """Wake the recovered replicas, and resume the removals that a restart has interrupted."""
        for shard in self._replicas:
            self.driver.wake(shard)
        self._reconcile()

    def every_second(self) -> None:
        """Add the shards whose former replica is deleted by now, and serve those that have caught up."""
        self._reconcile()
        for replica in self._replicas.values():
            self.replica_set.maybe_serve(replica)

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Add and remove replicas, and pass the new members to the others."""
        self._reconcile()
        peers = peers_in(cluster_map, self.me)
        for replica in self._replicas.values():
            replica.pending_writes.set_peers(peers)
            if replica.raft.is_frozen != cluster_map.split.is_frozen:
                replica.raft.is_frozen = cluster_map.split.is_frozen
                self.driver.wake(replica.shard)
            self.replica_set.maybe_serve(replica)

    async def stop(self) -> None:
        """Cancel the removals in progress. The next start resumes them."""
        await self._tasks.stop()

    def _reconcile(self) -> None:
        for shard, placement in enumerate(self.cluster_map().shards):
            is_assigned = self.me in replicas_of(placement)
            if is_assigned and shard not in self._replicas:
                self.add_replica(shard, placement.now.voters)
            elif not is_assigned and shard in self._replicas:
                self.remove_replica(shard)

    def add_replica(self, shard: Shard, voters: Sequence[NodeName], former: Replica | None = None) -> bool:
        """Add an empty replica for the leader to fill. Return False if the former one still exists.

        `former` is a deleted replica whose pending eventual writes the new one takes over.
        """
        if shard in self.replica_set.stored:
            return False
        hard_state = self.replica_set.hard_states.get(shard, HardState())
        self.replica_set.open(shard, voters, ShardRecovery(hard_state=hard_state._replace(commit=0)), former)
        replica = self._replicas[shard]
        replica.space_budget = self.space_budget
        replica.pending_writes.numbered = self._last_sequences.get(shard, 0)
        logger.info("replica added", shard=shard)
        self.driver.wake(shard)
        return True

    def replace_by_children(self, committed: ClusterMap, events: Mapping[Shard, EventBuffer]) -> None:
        """Close all replicas, and open the shards of `events`, to which the store has just switched.

        The caller must adopt `committed`, the map of that split, before anything else runs.
        """
        replica_set = self.replica_set
        first_term = committed.splits[-1].first_term
        error = split_in_progress()
        replica_set.serving.clear()
        earlier = {shard: HardState(each.raft.term, each.raft.vote) for shard, each in self._replicas.items()}
        for shard, parent in list(self._replicas.items()):
            parent.fail_waiters(error, is_last_word=True)
            parent.waiters.close(error)
            self.driver.forget(shard)
        for shard, inherited in events.items():
            # An old shard may have held an election since its vote, and a term never decreases.
            before = earlier.get(shard, HardState())
            state = before if before.term >= first_term else HardState(first_term)
            self.driver.write_hard_state(shard, state.term, state.vote)
            replica_set.open(shard, committed.shards[shard].now.voters, ShardRecovery(hard_state=state))
            child = self._replicas[shard]
            child.space_budget = self.space_budget
            child.raft.is_frozen = False
            child.raft.on_disk_full(self.driver.out_of_space)
            child.inherit(inherited, before.term < first_term, self._loop.time())
            self.sweeper.sweep(shard)
            self.driver.wake(shard)

    def remove_replica(self, shard: Shard) -> None:
        """Stop serving a shard, and delete its replica in the background.

        An empty replica follows if the cluster map assigns the shard to this node.
        """
        replica = self._replicas[shard]
        error = NoLeader(
            f"shard {shard} has moved away from {self.me}, or is being rebuilt; try again", shard=shard
        )
        self.replica_set.serving.pop(shard, None)
        replica.fail_waiters(error, is_last_word=True)
        replica.waiters.close(error)
        self.driver.forget(shard)
        del self._replicas[shard]
        self._last_sequences[shard] = replica.pending_writes.numbered
        self._tasks.start(self._delete(replica), f"remove shard {shard}")

    async def _delete(self, replica: Replica) -> None:
        keeps_pending = not await self._hand_off_pending(replica)
        shard = replica.shard
        raft = replica.raft
        # The lock makes a snapshot that is being installed write its WAL record first.
        async with self.flusher.lock:
            self.replica_set.hard_states[shard] = HardState(raft.term, raft.vote)
            self.replica_set.floors[shard] = max(raft.floor, (raft.log.last_term, raft.log.last_index))
            self.driver.write_hard_state(shard, raft.term, raft.vote)
            self.driver.write_node_record(NodeRecord(FORMER_RECORD, encode_floors(self.replica_set.floors)))
            log_discarded = self.driver.write_snapshot_mark(shard, 0, 0)
        # The WAL record must be durable before the rows are deleted, or recovery would mistake the rest of
        # the log for the shard's history. On a full disk the record waits for a flush to free space, so wait
        # outside the lock.
        await log_discarded
        await self.sweeper.clear(shard)
        if shard in self.store.corrupt_shards:
            logger.error("a removed replica has a corrupt row: check the disk", shard=shard)
        while not await self._delete_rows(shard, keeps_pending):
            self.driver.on_space_wanted()
            await asyncio.sleep(FULL_RETRY_INTERVAL)
        logger.info("replica removed", shard=shard)
        if keeps_pending:
            # An empty replica takes over the writes. Unless the shard has returned, it is removed in turn.
            self.add_replica(shard, self.cluster_map().shards[shard].now.voters, replica)
            self._reconcile()
            self.driver.send_eventual_now()

    async def _delete_rows(self, shard: Shard, keeps_local: bool) -> bool:
        """Switch the shard to its empty side. Return False if the store has no space for that."""
        async with self.flusher.lock:
            are_rows_left = False
            try:
                local_copy = self.replica_set.stored[shard].local_copy()
                await self.store_worker.submit(self.store.switch, shard, keeps_local, local_copy)
            except OutOfSpace:
                are_rows_left = True
            finally:
                # This also runs if the node stops meanwhile: the rows are deleted anyway, and the final flush
                # must not write an applied index without them.
                if not are_rows_left:
                    del self.replica_set.tables[shard], self.replica_set.stored[shard]
                    self.sweeper.sweep(shard)
        return not are_rows_left

    async def _hand_off_pending(self, replica: Replica) -> bool:
        """Send the pending eventual writes to the remaining replicas. Return True once all are sequenced.

        Sequencing may need this node's space, or its vote if the shard has returned. In those cases, and if
        a row is corrupt, flush the writes to the local rows and return False, so that the rest of the replica
        can be deleted.
        """
        shard = replica.shard
        unsequenced = {write.origin: write.sequence for write in replica.pending_writes.writes()}
        until = self._loop.time() + HANDOFF_WITH_DATA_MAX
        while unsequenced:
            has_returned = self.me in replicas_of(self.cluster_map().shards[shard])
            must_free_space = replica.raft.log.last_index > 0 and self._loop.time() >= until
            is_corrupt = shard in self.store.corrupt_shards
            if (has_returned or must_free_space or is_corrupt) and await self._flush_pending(replica):
                return False
            # Look the replicas up each time, because the shard may move again.
            for peer in self.shard_map.replicas[shard]:
                if peer != self.me and unsequenced:
                    await self._send_pending(replica, peer, unsequenced)
            await asyncio.sleep(HANDOFF_RETRY_INTERVAL)
        return True

    async def _flush_pending(self, replica: Replica) -> bool:
        """Flush the pending writes and verify their rows. Without space, pause and return False."""
        if not await self.flusher.flush():
            await asyncio.sleep(FULL_RETRY_INTERVAL)
            return False
        try:
            start = LOCAL
            while start:
                start = self._verify_local_rows(replica.shard, start)
                await asyncio.sleep(0)
        except CorruptRow:
            replica.on_corrupt()
            await self.flusher.flush()  # If this fails or leaves a corrupt key, the switch repairs the rows.
        return True

    def _verify_local_rows(self, shard: Shard, start: bytes) -> bytes:
        """Read one step's rows. Return the next step's start, or b"" at the end. Raises `CorruptRow`."""
        work = 0
        for key, row in self.store.scan(shard, start, after_prefix(LOCAL)):
            work += read_cost(key, len(row))
            if work >= rules.APPLY_WORK_MAX:
                return key + b"\0"
        return b""

    async def _send_pending(self, replica: Replica, peer: NodeName, unsequenced: dict[Origin, int]) -> None:
        """Send one request, and remove each origin whose last write the peer has applied."""
        pending = replica.pending_writes
        # Treat all writes as overdue for handoff, because no other node may be left to send them.
        request = replication_pb2.ReplicateEventualRequest(
            batches=pending.batches_for(
                peer,
                "",
                limits.EVENTUAL_BATCH_WRITES_MAX,
                limits.EVENTUAL_BATCH_SIZE_BYTES_MAX,
                self._loop.time(),
                is_urgent=True,
            )
        )
        for origin in unsequenced:  # An empty batch asks for the peer's position.
            request.batches.add(shard=replica.shard, node=origin.node, incarnation=origin.incarnation)
        try:
            response = await self.transport.call(peer, request, HANDOFF_TIMEOUT)
        except PeerUnreachable, KvnodeError:
            return
        for held in response.held:
            origin = Origin(held.node, held.incarnation)
            pending.on_peer_holds(peer, origin, held.held)
            if origin in unsequenced and held.sequenced >= unsequenced[origin]:
                del unsequenced[origin]
