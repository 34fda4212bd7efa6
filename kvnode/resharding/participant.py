"""One member's part in a split: it copies its replicas, votes, and switches to the new shards.

Invariant 42:
- A node votes only under a frozen map that is on its disk, and only with replicas that have applied and
  flushed their whole logs and hold no lock and no pending eventual write.
- A node adopts a map with more shards only after it has switched to them. Its data cannot have changed since
  its vote, so it makes a lost copy again from its own rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import structlog

from kvapi.v1 import cluster_pb2, members_pb2
from kvcommon.futures import shield
from kvcommon.key_text import quote_key
from kvnode.errors import CorruptRow, StaleDataDir
from kvnode.membership.controller import ClusterMapController
from kvnode.membership.replica_manager import ReplicaManager, ReplicaSet
from kvnode.memory_budget import MemoryBudget
from kvnode.protocol.placement import split
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.resharding.copy import CopyLost, CopyStorage, SplitCopy
from kvnode.routing.router import Router
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.wal_replay import SPLIT_MAP_ROW
from kvnode.shard.keyspace.history import ACTIVE
from kvnode.shard.replica import Replica
from kvnode.space.capacity import mib
from kvnode.storage.disk import OutOfSpace, retry_if_full
from kvnode.transactions.coordinators import Coordinators
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

POLL_INTERVAL: Seconds = 0.002
RETRY_INTERVAL: Seconds = 1.0
"""The pause before a lost copy is made again."""
SPACE_MARGIN = 1.1
"""The size of a copy relative to its replicas, which allows for the rows that every child gets."""


@dataclass(eq=False, repr=False, kw_only=True)
class SplitParticipant(Subsystem):
    """Follows the split in the cluster map, and takes the steps that the coordinator asks for."""

    me: NodeName
    controller: ClusterMapController
    replica_set: ReplicaSet
    replica_manager: ReplicaManager
    router: Router
    coordinators: Coordinators
    memory: MemoryBudget
    is_receiving_snapshot: Callable[[], bool]
    storage: CopyStorage

    def __post_init__(self) -> None:
        self._loop = self.storage.driver.loop
        self._replicas = self.replica_set.replicas
        self._map = self.router.map
        self._tasks = BackgroundTasks(self._loop, self.storage.driver.fatal)
        self._flushes = BackgroundTasks(self._loop, self.storage.driver.fatal)
        self._copy: SplitCopy | None = None
        self._copying: asyncio.Task[None] | None = None
        self._switching: asyncio.Task[None] | None = None
        self._retry_at: Seconds = 0.0
        self._error = ""
        """The reason for which this node cannot finish the present split."""
        self._drain_timer: asyncio.TimerHandle | None = None

    async def stop(self) -> None:
        """Abandon the copy, but let a switch of the store finish, because the last flush depends on it."""
        if self._switching is not None and self._map.is_switching:
            await asyncio.wait((self._switching,))
        await self._tasks.stop()
        if self._copy is not None:
            self._copy.detach()
        await self._flushes.finish()

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Start or discard the copy, and release the requests that a handover has held back."""
        if not cluster_map.HasField("split"):
            self._error = ""
        if cluster_map.split.is_frozen:
            logger.info("writes wait for the handover of a split")
        if self._copy is not None:
            self._copy.is_urgent = cluster_map.split.is_frozen
        self._end_drain()
        self.tick()

    # ---- the copy ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Keep one intact copy for the split in the map, or none if there is no split."""
        shards = self.controller.map.split.shards
        copy = self._copy
        if self._map.is_switching or (copy is None and not shards):
            return
        if copy is not None and copy.shards != shards:
            self._discard()
        elif copy is not None:
            try:
                copy.check()
                if self.storage.space.wants_inactive_bytes and not self._map.is_frozen:
                    raise OutOfSpace("clients' writes need the space of the copy")
            except (CopyLost, OutOfSpace) as error:
                self._on_failed(error)
        if self._copy is None and shards and self._loop.time() >= self._retry_at and not self._blocker():
            self._copy = SplitCopy(self.storage, self._replicas, self._map.shards, shards)
            self._copy.is_urgent = self._map.is_frozen
            self._copying = self._tasks.start(self._run(self._copy), "copy the shards")

    async def _run(self, copy: SplitCopy) -> None:
        began = self._loop.time()
        logger.info("copying the shards for a split", shards=copy.shards)
        try:
            await copy.run()
        except (CopyLost, OutOfSpace, CorruptRow) as error:
            self._copying = None
            self._on_failed(error)
        else:
            logger.info("the shards are copied", seconds=round(self._loop.time() - began, 3))

    def _on_failed(self, error: Exception) -> None:
        if self.controller.later_map is None:
            logger.warning("the copy for a split was discarded", reason=str(error))
        else:
            logger.error(
                "this node cannot switch to the new shards; free space on it, or replace it if it is corrupt",
                reason=str(error),
            )
        if isinstance(error, OutOfSpace):
            self._error = (
                f"{self.me} has run out of space for its copy ({error}): give it more, or delete keys"
            )
        self._retry_at = self._loop.time() + RETRY_INTERVAL
        self._discard()

    def _discard(self) -> None:
        if self._copying is not None:
            self._copying.cancel()
        if self._copy is not None:
            self._copy.discard()
        self._copy = None
        self._copying = None

    def _blocker(self) -> str:
        """Describe what keeps the copy from starting, or return an empty string."""
        if any(shard.HasField("next") for shard in self.controller.map.shards):
            return "replicas are still moving"
        if self.replica_set.stored != self._replicas:
            return "a removed replica is still handing off its writes"
        if self.is_receiving_snapshot() or any(each.is_damaged for each in self._replicas.values()):
            return "a replica needs a snapshot"
        return ""

    # ---- the steps -----------------------------------------------------------------------------------------

    async def on_step(self, request: members_pb2.SplitStepRequest) -> members_pb2.SplitStepResponse:
        """Take a step within its time, and report this node's state."""
        response = members_pb2.SplitStepResponse(progress=self._progress(request.shards))
        progress = response.progress
        copy = self._copy
        if request.step == members_pb2.SPLIT_STEP_UNSPECIFIED or progress.waits_for or progress.error:
            return response
        # A flush is valid under any map. Otherwise frequent changes of the map would starve the split.
        is_flush = request.step == members_pb2.SPLIT_STEP_FLUSH
        if copy is None or not (is_flush or request.epoch == self.controller.map.epoch):
            progress.waits_for = "it has another cluster map"
            return response
        within = min(request.within_ms / 1000, 60.0)
        until = self._loop.time() + within
        try:
            if is_flush:
                await self._flush(copy)
            elif request.step == members_pb2.SPLIT_STEP_DRAIN:
                self._begin_drain(2 * within)
                progress.waits_for = await self._until_none(self._unfinished_work, until)
            else:
                progress.waits_for = await self._vote(copy, request.epoch, until, response)
        except (CopyLost, OutOfSpace) as error:
            progress.waits_for = str(error)
        return response

    def _progress(self, shards: int) -> cluster_pb2.SplitProgress:
        space = self.storage.space
        copy = self._copy
        progress = cluster_pb2.SplitProgress(
            node=self.me,
            keys=sum(replica.machine.rows.keys for replica in self._replicas.values()),
            needed_bytes=int(space.measured.used_bytes * SPACE_MARGIN) if self._replicas else 0,
            free_bytes=max(0, space.headroom_bytes),
        )
        progress.error = self._error or self._obstacle(shards)
        if copy is None:
            progress.waits_for = self._blocker() or "its copy has not started"
            if not progress.error and progress.needed_bytes > progress.free_bytes:
                progress.error = (
                    f"{self.me} needs {mib(progress.needed_bytes)} for a copy of its data, but has only "
                    f"{mib(progress.free_bytes)} free: give it more space, or delete keys"
                )
        elif copy.is_complete:
            progress.copied_keys = progress.keys
        else:
            progress.copied_keys = min(copy.read_keys, progress.keys)
            progress.waits_for = "it is copying"
        return progress

    def _obstacle(self, shards: int) -> str:
        """Describe why this node's replicas cannot be split into that many shards, or return ""."""
        machines = [replica.machine for replica in self._replicas.values()]
        for machine in machines:
            for name, keyspace in machine.keyspaces.by_name.items():
                if keyspace.info.state != ACTIVE:
                    return f"the keyspace {name} is being migrated, imported or dropped: finish that first"
        if self._copy is not None and (key := self._copy.stray_key()) is not None:
            return (
                f"the key {quote_key(key)} has the lease of a keyspace, but would end up in another shard: "
                "write it with a lease of its own"
            )
        leases = sum(len(machine.expiry.leases.active) for machine in machines) * shards // self._map.shards
        if leases > self.memory.leases_max:
            return (
                f"every new shard gets a copy of its parent's leases, which makes {leases} on {self.me}, but "
                f"only {self.memory.leases_max} fit into node.memory_bytes: raise it, or choose fewer shards"
            )
        return ""

    async def _flush(self, copy: SplitCopy) -> None:
        was_urgent = copy.is_urgent
        copy.is_urgent = True
        try:
            # The coordinator may cancel its call, but a flush must finish.
            flush = self._flushes.start(self.storage.flusher.flush(), "flush for a split")
            if flush is None or not await shield(flush):
                raise OutOfSpace(f"{self.me} cannot flush")
        finally:
            copy.is_urgent = was_urgent or self._map.is_frozen
        await copy.divide_events()
        copy.check()

    def _begin_drain(self, duration: Seconds) -> None:
        if self._drain_timer is not None:
            self._drain_timer.cancel()
        self._drain_timer = self._loop.call_later(duration, self._end_drain)
        self._map.is_draining = True
        self.storage.driver.send_eventual_now()

    def _end_drain(self) -> None:
        if self._drain_timer is not None:
            self._drain_timer.cancel()
            self._drain_timer = None
        self._map.is_draining = False
        self.router.on_handover_changed()

    async def _until_none(self, obstacle: Callable[[], str], until: Seconds) -> str:
        """Wait until `obstacle` returns an empty string or the time has come. Return its last result."""
        while (found := obstacle()) and self._loop.time() < until:  # noqa: ASYNC110 - It has many causes.
            await asyncio.sleep(POLL_INTERVAL)
        return found

    def _unfinished_work(self) -> str:
        """Describe the work that must not cross a split, or return an empty string."""
        if self.coordinators.in_flight:
            return "it is coordinating transactions"
        for shard, replica in self._replicas.items():
            if replica.pending_writes.size or replica.machine.eventual.blocked:
                return f"shard {shard} has pending eventual writes"
            if replica.machine.transactions.locks:
                return f"shard {shard} has a transaction or a large deletion in progress"
        return ""

    def _unsettled(self) -> str:
        for shard, replica in self._replicas.items():
            if replica.applied < replica.raft.log.last_index or not replica.applied:
                return f"shard {shard} has entries that are not applied"
        return self._unfinished_work()

    async def _vote(
        self, copy: SplitCopy, epoch: int, until: Seconds, response: members_pb2.SplitStepResponse
    ) -> str:
        """Add this node's votes to the response, or return the reason why it cannot vote."""
        if not self._map.is_frozen:
            return "its cluster map is not frozen"
        await self.controller.until_stored()
        while not (obstacle := await self._until_none(self._unsettled, until)):
            if all(each.flushed == each.applied for each in self._replicas.values()):
                break
            await self._flush(copy)
        if obstacle:
            return obstacle
        votes = [_vote_of(replica) for replica in self._replicas.values()]
        await copy.stage()  # Another flush may still be writing to the copy.
        if epoch != self.controller.map.epoch or votes != [
            _vote_of(each) for each in self._replicas.values()
        ]:
            return "its logs have changed"
        copy.check_counts()
        if (
            obstacle := self._unsettled()
            or self._blocker()
            or self._misplaced()
            or self._obstacle(copy.shards)
        ):
            return obstacle
        response.votes.extend(votes)
        return ""

    def _misplaced(self) -> str:
        """Describe a replica whose configuration is not the one in the map, or return an empty string."""
        for shard, replica in self._replicas.items():
            logged = replica.raft.configuration
            placed = self.controller.map.shards[shard].now
            if logged.outgoing or (logged.voters, logged.learners) != (
                tuple(placed.voters),
                tuple(placed.followers),
            ):
                return f"shard {shard} is changing its replicas"
        return ""

    # ---- the switch ----------------------------------------------------------------------------------------

    def on_committed(self) -> None:
        """Start to switch to the shards of the controller's `later_map`, unless that is in progress."""
        if self._switching is None or self._switching.done():
            self._switching = self._tasks.start(self._switch_when_copied(), "switch to the new shards")

    async def _switch_when_copied(self) -> None:
        while (later := self.controller.later_map) is not None:
            own = self.controller.map
            finished = later.splits[len(own.splits)]
            if not own.split.is_frozen or finished.epoch != own.epoch + 1:
                raise StaleDataDir(
                    f"the data directory of {self.me} is from before a split in which the node has taken "
                    f"part, so it is an outdated copy. Empty it, and run: kvctl node replace {self.me}",
                    node=self.me,
                )
            copy = self._copy
            with suppress(CopyLost, OutOfSpace):
                if copy is not None and copy.is_complete:
                    await self._switch(copy, split.committed(own, finished.first_index, finished.first_term))
                    continue
            self.tick()
            await asyncio.sleep(10 * POLL_INTERVAL)

    async def _switch(self, copy: SplitCopy, committed: ClusterMap) -> None:
        storage = self.storage
        async with storage.flusher.lock:
            await copy.stage()
            copy.check_counts()
            parents = list(self._replicas.values())
            rows = copy.last_rows(committed)
            self._map.is_switching = True
            for parent in parents:
                parent.installing = True
            try:
                if rows:
                    node_rows = [(SPLIT_MAP_ROW, committed.SerializeToString())]
                    switch = partial(storage.store.switch_all, rows, node_rows)
                    await storage.worker.submit(retry_if_full, storage.disk, switch)
            except OutOfSpace as error:
                for parent in parents:
                    parent.installing = False
                self._on_failed(error)
                raise
            finally:
                self._map.is_switching = False
            copy.detach()
            self._copy = None
            self.replica_manager.replace_by_children(committed, copy.events())
            self.controller.complete_split(committed)
        logger.info("switched to the new shards", shards=len(committed.shards))


def _vote_of(replica: Replica) -> members_pb2.SplitVote:
    log = replica.raft.log
    return members_pb2.SplitVote(
        shard=replica.shard,
        index=log.last_index,
        term=log.last_term,
        state_hash=replica.machine.state_hash,
        is_leader=replica.is_leader and replica.raft.term == log.last_term,
    )
