"""The shards that this node holds: made at the start, or when the cluster's map says so, and given up when it says so.

Owns the replicas, their tables, and what is left of those that were given up. Never decides who holds a shard, nor who votes in
it.

What outlives a replica (docs/protocols/members.md):
- Term and vote stay for ever: the shard may come back within the same term.
- So does the place where its log ended. A replica that comes back empty votes as if it had that log still; else a candidate
  that was cut off since before the shard moved could win with its vote, and lose what the others have committed (invariant 5).
- Eventual writes that were acknowledged here are held by somebody who stays before anything is deleted (invariant 11).
- Their numbers are not given again in this life (invariant 9).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence

import structlog

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.config.settings import Config
from kvnode.errors import KvnodeError, NoLeader
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in, replicas_of
from kvnode.protocol.raft.core import RaftSettings
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import FULL_RETRY_INTERVAL, Flusher
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.proposal_bytes import ProposalBytes
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.wal_replay import FORMER_RECORD, Recovered, ShardRecovery, encode_floors
from kvnode.runtime.worker import Worker
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.replica import Replica
from kvnode.shard.state import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.memtable import Table
from kvnode.storage.records import NodeRecord
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import HardState, Hlc, Index, NodeName, Origin, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

NOTHING = b"\xff"
"""No row begins with it: `Store.replace` keeps none."""
HAND_ON_PAUSE: Seconds = 0.1
HAND_ON_TIMEOUT: Seconds = 2.0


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
        self._map = shard_map
        self.replicas: dict[Shard, Replica] = {}
        self.stored: dict[Shard, Replica] = {}
        """Those whose rows are on this disk, and are flushed: also one that was given up, and still has something to do."""
        self.tables: dict[Shard, Table] = {}
        self.serving: dict[Shard, Replica] = {}
        """Those that clients' requests may use: a new one gets its data first."""
        self.proposal_bytes = ProposalBytes()
        self.floors: dict[Shard, tuple[Term, Index]] = dict(recovered.floors)
        """The end of the log of each replica that was removed from this node."""
        self.hard_states = {shard: found.hard_state for shard, found in recovered.shards.items()}
        """The term and vote with which a shard that returns to this node resumes."""

    # ---- the start --------------------------------------------------------------------------------------------------

    def open_recovered(self, cluster_map: ClusterMap, recovered: Recovered, wal: Wal) -> None:
        """Open the replicas that the map assigns to this node, and those whose removal was interrupted."""
        marks = []
        for shard, placement in enumerate(cluster_map.shards):
            found = recovered.shard(shard)
            if self._me.node in replicas_of(placement) or self._has_remains(shard, found):
                self.open(shard, placement.now.voters, found)
                if mark := found.missing_mark(shard, self.replicas[shard].raft.log):
                    marks.append(mark)
        wal.write_at_start(marks)
        for replica in self.replicas.values():
            self.serve_if_due(replica)

    def open(self, shard: Shard, voters: Sequence[NodeName], found: ShardRecovery) -> None:
        """A replica as the disk has it. Raises `Corrupt`."""
        now = self._loop.time()
        position = StateMachine.position(self._store.get(shard, META))
        log = found.log(shard, position.index, position.term, self._config.replication.entries_retained)
        table = self.tables[shard] = Table(shard, self._store)
        election = self._config.election
        eventual = self._config.eventual
        settings = RaftSettings(
            election_timeout_min=election.timeout_ms_min / 1000,
            election_timeout_max=election.timeout_ms_max / 1000,
            rebalance_after=election.rebalance_after_ms / 1000,
            leader_lease=election.leader_lease,
            clock_drift_max=self._config.clock.drift_max,
        )
        replica = self.replicas[shard] = self.stored[shard] = Replica(
            shard=shard,
            me=self._me,
            voters=voters,
            table=table,
            log=log,
            hard_state=found.hard_state,
            settings=settings,
            handoff_after=eventual.handoff_after_ms / 1000,
            gather_for=eventual.replicate_interval_ms / 1000,
            rng=self._rng,
            clock=self._clock,
            now=now,
            floor=self.floors.get(shard, (0, 0)),
        )
        replica.on_configured = self.serve_if_due
        replica.restore_local_rows(self._store.scan(shard, LOCAL, bytes([LOCAL[0] + 1])), now)
        replica.restore_held(found.eventual, now)

    def _has_remains(self, shard: Shard, found: ShardRecovery) -> bool:
        """Whether the disk still has something of a shard: this node was giving it up when it stopped, and must go on."""
        return (
            bool(found.eventual or any(entry.index for entry in found.entries))
            or self._store.get(shard, META) is not None
        )

    # ---- while it runs ----------------------------------------------------------------------------------------------

    def serve_if_due(self, replica: Replica) -> None:
        """Clients may use a replica once it votes: by then it has its data. One that only follows may be used once the
        cluster's map says that it holds the shard."""
        me = self._me.node
        shard = replica.shard
        if shard not in self.serving and (me in replica.raft.voters or me in self._map.replicas[shard]):
            self.serving[shard] = replica
            self.proposal_bytes.track(replica)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is held here any more, nor to be handed on."""
        return not self.stored


class ReplicaManager(Subsystem):
    """Adds and removes this node's replicas so that they match the cluster map."""

    def __init__(
        self,
        *,
        me: NodeName,
        replica_set: ReplicaSet,
        cluster_map: Callable[[], ClusterMap],
        shard_map: ShardMap,
        driver: Driver,
        flusher: Flusher,
        store: Store,
        store_worker: Worker,
        transport: Transport,
    ) -> None:
        self._me = me
        self._set = replica_set
        self._replicas = replica_set.replicas
        self._cluster_map = cluster_map
        self._map = shard_map
        self._driver = driver
        self._loop = driver.loop
        self._flusher = flusher
        self._store = store
        self._store_worker = store_worker
        self._transport = transport
        self._numbered: dict[Shard, int] = {}
        self._tasks = BackgroundTasks(driver.loop, driver.fatal)

    def start(self) -> None:
        """Wake the recovered replicas, and resume the removals that a restart has interrupted."""
        for shard in self._replicas:
            self._driver.wake(shard)
        self._reconcile()

    def every_second(self) -> None:
        """Retry adding shards that returned before their former replica was deleted."""
        self._reconcile()

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Add and remove replicas, and pass the new members to the others."""
        self._reconcile()
        peers = peers_in(cluster_map, self._me)
        for replica in self._replicas.values():
            replica.holder.set_peers(peers)
            self._set.serve_if_due(replica)

    async def stop(self) -> None:
        """Cancel the removals in progress. The next start resumes them."""
        await self._tasks.stop()

    def _reconcile(self) -> None:
        for shard, placement in enumerate(self._cluster_map().shards):
            is_assigned = self._me in replicas_of(placement)
            if is_assigned and shard not in self._replicas:
                self.take(shard, placement.now.voters)
            elif not is_assigned and shard in self._replicas:
                self.give_up(shard)

    def take(self, shard: Shard, voters: Sequence[NodeName]) -> bool:
        """Add an empty replica for the leader to fill. Return False if the former one still exists."""
        if shard in self._set.stored:
            return False
        promised = self._set.hard_states.get(shard, HardState())
        self._set.open(shard, voters, ShardRecovery(hard_state=promised._replace(commit=0)))
        self._replicas[shard].holder.numbered = self._numbered.get(shard, 0)
        logger.info("holds a shard from now on", shard=shard)
        self._driver.wake(shard)
        return True

    def give_up(self, shard: Shard) -> None:
        """The shard has moved away: nothing is served here any more, and its rows go."""
        replica = self._replicas[shard]
        why = NoLeader(f"shard {shard} has moved away from {self._me}; try again", shard=shard)
        self._set.serving.pop(shard, None)
        replica.end_waits(why, is_last_word=True)
        replica.waits.close(why)
        self._driver.forget(shard)
        del self._replicas[shard]
        self._numbered[shard] = replica.holder.numbered
        self._tasks.start(self._delete(replica), f"give up shard {shard}")

    async def _delete(self, replica: Replica) -> None:
        await self._hand_on(replica)
        shard = replica.shard
        raft = replica.raft
        async with self._flusher.lock:  # (A snapshot that is being installed leaves its mark first.)
            self._set.hard_states[shard] = HardState(raft.term, raft.vote)
            self._set.floors[shard] = max(raft.floor, (raft.log.last_term, raft.log.last_index))
            self._driver.write_hard_state(shard, raft.term, raft.vote)
            self._driver.write_node_record(NodeRecord(FORMER_RECORD, encode_floors(self._set.floors)))
            log_is_void = self._driver.write_snapshot_mark(shard, 0, 0)
        # Before the rows go: what is left of the log must not be taken for the shard's past. On a full disk the mark waits for
        # room, which a flush makes: so not under the lock.
        await log_is_void
        while not await self._delete_rows(shard):
            self._driver.on_space_wanted()
            await asyncio.sleep(FULL_RETRY_INTERVAL)
        logger.info("has given a shard away", shard=shard)

    async def _delete_rows(self, shard: Shard) -> bool:
        """Delete the shard's rows. Return False if the store has no space for that transaction."""
        async with self._flusher.lock:
            are_rows_left = False
            try:
                await self._store_worker.submit(self._store.replace, shard, NOTHING, ())
            except OutOfSpace:
                are_rows_left = True
            finally:  # They go also if the node stops meanwhile: its last flush must not write a position without rows.
                if not are_rows_left:
                    del self._set.tables[shard], self._set.stored[shard]
        return not are_rows_left

    async def _hand_on(self, replica: Replica) -> None:
        """Until one of those who hold the shard has every eventual write without a place in the log that is held here."""
        holder = replica.holder
        while holder.size:
            # (It may move on meanwhile.)
            holders = [name for name in self._map.replicas[replica.shard] if name != self._me]
            if any(holder.is_covered_by(peer) for peer in holders):
                return
            for peer in holders:
                # (As if they had waited for long: nobody else may come by for them.)
                late = self._loop.time() + 2 * holder.handoff_after
                room = limits.EVENTUAL_BATCH_WRITES_MAX
                size = limits.EVENTUAL_BATCH_SIZE_BYTES_MAX
                request = replication_pb2.ReplicateEventualRequest(
                    batches=holder.batches_for(peer, "", room, size, late)
                )
                try:
                    response = await self._transport.call(peer, request, HAND_ON_TIMEOUT)
                except (PeerUnreachable, KvnodeError):
                    continue
                for held in response.held:
                    holder.on_peer_holds(peer, Origin(held.node, held.incarnation), held.held)
            await asyncio.sleep(HAND_ON_PAUSE)
