"""Derives the state and the progress that a node reports about itself."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kvapi.v1.failure_detection_pb2 import Progress
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_INACTIVE, NODE_STATE_RECOVERING, NodeState
from kvnode.protocol.failure_detection.degradation import Degradation
from kvnode.runtime.driver import Driver
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.storage.store import Store
from kvnode.types import Shard


@dataclass(eq=False, repr=False)
class NodeStatus:
    """The node's own view of its health, which heartbeats, gossip and the status API report."""

    _serving: Mapping[Shard, Replica]
    _stored: Mapping[Shard, Replica]
    _is_rebuilding: Callable[[], bool]
    _store: Store
    _driver: Driver
    _space: Space
    _ticks: Callable[[], int]
    _degradation: Degradation

    def __post_init__(self) -> None:
        self._has_caught_up = False
        self.is_stopping = False

    def mark_stopping(self) -> None:
        """Report INACTIVE from now on."""
        self.is_stopping = True

    def state(self) -> NodeState:
        """Return INACTIVE while stopping, ACTIVE if the node can serve all its shards, or RECOVERING."""
        if self.is_stopping:
            return NODE_STATE_INACTIVE
        # A node without disk space still serves reads, but clients and leaderships should go elsewhere.
        return (
            NODE_STATE_ACTIVE if self._has_data() and not self._is_out_of_space() else NODE_STATE_RECOVERING
        )

    def lacks_only_space(self) -> bool:
        """Return True if the node has no disk space, and would be ACTIVE otherwise."""
        return not self.is_stopping and self._has_data() and self._is_out_of_space()

    def _has_data(self) -> bool:
        if self._is_rebuilding():
            return False
        serving = self._serving.values()
        corrupt_shards = self._store.corrupt_shards
        for replica in serving:
            if replica.installing or replica.shard in corrupt_shards:
                return False
        if not self._has_caught_up:
            self._has_caught_up = all(replica.caught_up for replica in serving)
        return self._has_caught_up

    def _is_out_of_space(self) -> bool:
        return self._driver.out_of_space or self._space.report.is_stuck

    def progress(self) -> Progress:
        """Return the counters from which peers can tell that the event loop and the disk make progress."""
        return Progress(
            event_loop=self._ticks(),
            disk=self._driver.batches_written,
            disk_wait_ms=int(self._driver.disk_wait * 1000),
            space=self._space.report,
            delays=self._degradation.report,
            stored_shards=list(self._stored),
        )
