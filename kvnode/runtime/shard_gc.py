"""Schedules the garbage collection of tombstones, watermarks, history and responses in the shards led here.

`kvnode.shard.gc` decides what can be collected. This module decides when, and which followers count as live.
"""

from __future__ import annotations

from contextlib import suppress

from kvapi.v1.message_pb2 import NODE_STATE_FAILED
from kvnode import limits
from kvnode.errors import CorruptRow
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import TICKS_PER_SECOND, Subsystem
from kvnode.runtime.space import Space
from kvnode.shard.keyspace.change_index import limit_memory
from kvnode.shard.replica import Replica
from kvnode.types import Shard


class ShardGc(Subsystem):
    """Proposes garbage collection in the shards that this node leads."""

    def __init__(self, driver: Driver, detector: FailureDetector, space: Space) -> None:
        self._driver = driver
        self._detector = detector
        self._space = space
        self._ticks = 0
        self._collecting: dict[Shard, None] = {}

    def tick(self) -> None:
        """Propose garbage collection once a second.

        A shard that has more tombstones than one log entry can remove gets a proposal on every tick. So do
        all shards while deletes are waiting for space.
        """
        driver = self._driver
        space = self._space
        self._ticks += 1
        self._trim_indexes()
        is_due = self._ticks % TICKS_PER_SECOND == 0 or space.wants_gc
        count_max = space.rows_per_shard_max(limits.GC_TOMBSTONES_MAX)
        for shard, replica in driver.replicas.items():
            if is_due and replica.is_leader and space.has_too_many_responses(replica):
                replica.discard_responses()
                driver.wake(shard)
            if replica.is_leader and replica.machine.keyspaces.by_name and not space.is_flush_behind():
                self._collect_history(replica, count_max, is_due)
            if replica.is_leader and (is_due or replica.machine.tombstones > count_max):
                if space.is_flush_behind():
                    return
                live = [
                    name
                    for name in replica.raft.progress
                    if self._detector.state(name) != NODE_STATE_FAILED and not space.blocks_gc(name)
                ]
                with suppress(CorruptRow):  # Skip the shard until it is repaired.
                    replica.maybe_collect(live, count_max, waits_for_pending=not space.is_full_of_tombstones)
                driver.wake(shard)

    def _trim_indexes(self) -> None:
        """Limit the memory of the keyspaces' indexes, on followers too."""
        indexes = []
        for replica in self._driver.replicas.values():
            for keyspace in replica.machine.keyspaces.by_name.values():
                keyspace.index.discard_before(keyspace.info.compacted)
                indexes.append(keyspace.index)
        limit_memory(indexes)

    def _collect_history(self, replica: Replica, count_max: int, is_due: bool) -> None:
        """Collect once a second, and on every tick for as long as something is left."""
        shard = replica.shard
        if not is_due and shard not in self._collecting:
            return
        self._collecting.pop(shard, None)
        with suppress(CorruptRow):  # Skip the shard until it is repaired.
            if replica.maybe_collect_history(count_max, not self._space.majority_has_room(replica)):
                self._collecting[shard] = None
                self._driver.wake(shard)
