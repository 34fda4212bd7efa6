"""Decides when the leaders on this node propose garbage collection, and which followers it waits for."""

from __future__ import annotations

from contextlib import suppress

from kvapi.v1.message_pb2 import NODE_STATE_FAILED
from kvnode import limits
from kvnode.errors import DamagedRow
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.runtime.driver import Driver
from kvnode.runtime.space import Space


def collect(driver: Driver, detector: FailureDetector, space: Space, *, is_due: bool) -> None:
    """Propose collection in all shards if it `is_due`, else only where more tombstones wait than one entry takes."""
    count_max = space.rows_per_shard_max(limits.COLLECT_TOMBSTONES_MAX)
    for shard, replica in driver.replicas.items():
        if replica.is_leader and (is_due or replica.machine.tombstones > count_max):
            if space.is_flush_behind():
                return
            followers = replica.raft.progress
            live = [
                name
                for name in followers
                if detector.state(name) != NODE_STATE_FAILED and not space.blocks_collection(name)
            ]
            with suppress(DamagedRow):  # Until it is repaired.
                replica.maybe_collect(
                    live, driver.time(), count_max, waits_for_pending=not space.is_full_of_tombstones
                )
            driver.wake(shard)
