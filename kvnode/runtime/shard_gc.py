"""Schedules the garbage collection of tombstones, watermarks, history and responses in the shards led here.

`kvnode.shard.gc` decides what can be collected. This module decides when.
It also proposes the steps of the keyspaces' unfinished deletions, and keeps what the replicas remember of
past requests within the node's memory.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial

from kvnode import limits
from kvnode.errors import CorruptRow
from kvnode.memory_budget import AMPLE_BYTES, MemoryBudget, fair_share
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import TICKS_PER_SECOND, Subsystem
from kvnode.runtime.prefetch import Prefetch, Prefetcher
from kvnode.runtime.tombstone_retention import TombstoneRetention
from kvnode.shard.budget import delete_space
from kvnode.shard.keyspace.change_index import limit_memory
from kvnode.shard.keyspace.deletion import verify_next_step
from kvnode.shard.replica import Replica
from kvnode.shard.row_spans import rows_of_step
from kvnode.space.accounting import Space
from kvnode.types import Shard


class StepWaiter:
    """The `Waiter` of the steps of deletions. After an error, the next tick tries again."""

    def __init__(self, on_applied: Callable[[], None]) -> None:
        self._on_applied = on_applied

    def done(self) -> bool:
        """Return False, because the result is always needed."""
        return False

    def set_result(self, _: object, /) -> None:
        """Continue, because a step has been applied."""
        self._on_applied()

    def set_exception(self, _: object, /) -> None:
        """Ignore the error."""


class ShardGc(Subsystem):
    """Proposes garbage collection in the shards that this node leads."""

    ticks_while_idle = False

    def __init__(
        self,
        driver: Driver,
        retention: TombstoneRetention,
        space: Space,
        memory: MemoryBudget,
        prefetcher: Prefetcher,
        corrupt_shards: Container[Shard],
        ticks: Callable[[], int],
    ) -> None:
        self._driver = driver
        self._retention = retention
        self._space = space
        self._memory = memory
        self._prefetcher = prefetcher
        self._corrupt_shards = corrupt_shards
        self._prefetches: dict[Shard, Prefetch] = {}
        self._ticks = ticks
        self._collecting: dict[Shard, None] = {}
        self._forgetting: dict[Shard, bool] = {}
        """True for the shards whose last proposal removes archived tombstones. More may be due."""

    def tick(self) -> None:
        """Propose garbage collection once a second.

        A shard that has more tombstones than one log entry can remove gets a proposal on every tick. So do
        all shards while deletes are waiting for space.
        """
        driver = self._driver
        space = self._space
        self._trim_indexes()
        self._shrink_past_requests()
        is_due = self._ticks() % TICKS_PER_SECOND == 0 or space.wants_gc
        count_max = space.rows_per_shard_max(limits.GC_TOMBSTONES_MAX)
        for shard, replica in driver.replicas.items():
            may_retry = is_due or shard not in self._corrupt_shards
            if may_retry and replica.is_leader and replica.machine.keyspaces.by_name:
                self._continue_deletions(shard)
        for shard, replica in driver.replicas.items():
            if is_due and replica.is_leader and space.has_too_many_responses(replica):
                replica.discard_responses()
                driver.wake(shard)
            if replica.is_leader and replica.machine.keyspaces.by_name and not space.is_flush_behind():
                self._collect_history(replica, count_max, is_due)
            has_backlog = replica.machine.rows.tombstones > count_max or self._forgetting.get(shard)
            if replica.is_leader and (is_due or has_backlog):
                if space.is_flush_behind():
                    return
                with suppress(CorruptRow):  # Skip the shard until it is repaired.
                    self._collect_tombstones(replica, count_max)
                driver.wake(shard)

    def every_second(self) -> None:
        """Let the retention observe all replicas, because any of them may become the leader."""
        for replica in self._driver.replicas.values():
            self._retention.observe(replica, self._driver.time())

    def _collect_tombstones(self, replica: Replica, count_max: int) -> None:
        forget, forced = self._retention.forgettable(replica, count_max, self._driver.time())
        self._forgetting[replica.shard] = replica.machine.rows.archive.end_of_oldest(1, forget) > 0
        if not replica.maybe_collect(forget, count_max, forced):
            for name in self._retention.usage(replica).awaited:
                leader.poll(replica.raft, name)

    def _continue_deletions(self, shard: Shard) -> None:
        """Propose the next steps. Each step that is applied calls this again, without waiting for a tick."""
        driver = self._driver
        replica = driver.replicas.get(shard)
        if replica is None or driver.out_of_space or self._space.is_flush_behind():
            return
        due = replica.deletions_due()
        if not due or self._deletion_needs_gc(replica):
            return
        # The only intact copy of a shard could not apply a step with a corrupt row, nor any later entry.
        verifies = shard in self._corrupt_shards or len(replica.raft.voters) == 1
        if verifies and self._waits_for_disk(replica, list(due)):
            return
        for name, deletion in due.items():
            with suppress(CorruptRow):
                if verifies:
                    verify_next_step(replica.machine.rows, deletion)
                replica.propose_step(name, StepWaiter(partial(self._continue_deletions, shard)))
                driver.wake(shard)

    def _waits_for_disk(self, replica: Replica, keyspaces: list[str]) -> bool:
        """Return False if the rows of the next steps may be read now. Otherwise load them, and continue."""
        if not self._prefetcher.is_cold:
            return False
        shard = replica.shard
        if shard not in self._prefetches:
            self._prefetches[shard] = Prefetch(self._prefetcher, partial(self._continue_deletions, shard))
        rows = [row for name in keyspaces for row in rows_of_step(replica.machine, name)]
        return not self._prefetches[shard].is_ready({shard: rows})

    def _deletion_needs_gc(self, replica: Replica) -> bool:
        """Return True if a deletion must wait, because more tombstones would use up the reserve."""
        machine = replica.machine
        for keyspace in machine.keyspaces.by_name.values():
            if (deletion := keyspace.deletion) is not None:
                next_key = deletion.ranges[deletion.finished_ranges].start
                if self._space.needs_gc_for(machine.rows.tombstones * delete_space(next_key, True)):
                    return True
        return False

    def _trim_indexes(self) -> None:
        """Limit the memory of the keyspaces' indexes, on followers too."""
        indexes = []
        for replica in self._driver.replicas.values():
            for keyspace in replica.machine.keyspaces.by_name.values():
                keyspace.index.discard_before(keyspace.info.compacted)
                indexes.append(keyspace.index)
        limit_memory(indexes, self._memory.keyspace_indexes_bytes)

    def _shrink_past_requests(self) -> None:
        """Shrink the replicas that remember the most. Replicated state shrinks only through a log entry."""
        memory = self._memory
        replicas = self._driver.replicas.values()
        machines = [replica.machine for replica in replicas]
        sessions = fair_share([each.clients.memory_bytes for each in machines], memory.client_sessions_bytes)
        outcomes = fair_share([each.transactions.outcomes_bytes for each in machines], memory.outcomes_bytes)
        recent = fair_share([each.eventual.recent_bytes for each in machines], memory.outcomes_bytes)
        if min(sessions, outcomes, recent) == AMPLE_BYTES:
            return
        for replica in replicas:
            replica.machine.eventual.shrink_recent(recent)
            if not self._driver.out_of_space and replica.maybe_shrink(sessions, outcomes):
                self._driver.wake(replica.shard)

    def _collect_history(self, replica: Replica, count_max: int, is_due: bool) -> None:
        """Collect once a second, and on every tick for as long as something is left."""
        shard = replica.shard
        if not is_due and shard not in self._collecting:
            return
        self._collecting.pop(shard, None)
        with suppress(CorruptRow):  # Skip the shard until it is repaired.
            if replica.maybe_collect_history(count_max, not self._space.majority_has_disk_space(replica)):
                self._collecting[shard] = None
                self._driver.wake(shard)
