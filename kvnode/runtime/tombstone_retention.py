"""Limits the age and the size of each shard's archived tombstones, and warns before a limit takes effect."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from kvnode.protocol.failure_detection import FailureDetector
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.types import Index, NodeName, Seconds, Shard

if TYPE_CHECKING:
    from kvnode.config.settings import Eventual

logger = structlog.get_logger(__name__)

WARNING_RATIO: Final = 0.5
"""The part of either limit at which the log warns."""
_SAMPLES: Final = 256
"""The number of times that a replica's position is recorded during one retention period."""


class Usage(NamedTuple):
    """Shows how close a shard is to forgetting a deletion that a member may need."""

    ratio: float = 0.0
    """The used part of the retention time or of the space, whichever is larger. 1 means exhausted."""
    awaited: tuple[NodeName, ...] = ()
    """The members for which the shard remembers deletions."""


class _ShardState:
    def __init__(self, quarantined_total: int) -> None:
        self.samples: deque[tuple[Seconds, Index]] = deque(maxlen=_SAMPLES + 2)
        """The applied index at earlier monotonic times. A restart can only lengthen the retention."""
        self.usage = Usage()
        self.logged_ratio = 0.0
        self.quarantined_total = quarantined_total


class TombstoneRetention:
    """Decides up to which index the shards that this node leads forget their tombstones."""

    def __init__(
        self, settings: Eventual, replicas: Mapping[Shard, Replica], detector: FailureDetector, space: Space
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._detector = detector
        self._space = space
        self._shards: dict[Shard, _ShardState] = {}

    def usage(self, replica: Replica) -> Usage:
        """Return the shard's usage as of the last second. Only its leader knows it."""
        return self._state(replica).usage if replica.is_leader else Usage()

    def _state(self, replica: Replica) -> _ShardState:
        if replica.shard not in self._shards:
            self._shards[replica.shard] = _ShardState(replica.machine.eventual.quarantine.total)
        return self._shards[replica.shard]

    def observe(self, replica: Replica, now: Seconds) -> None:
        """Record the position of a leader or a follower, and log the writes that it has quarantined."""
        state = self._state(replica)
        if not state.samples or now >= state.samples[-1][0] + self._settings.tombstone_retention_s / _SAMPLES:
            state.samples.append((now, replica.applied))
        quarantine = replica.machine.eventual.quarantine
        if quarantine.total > state.quarantined_total and quarantine.count:
            logger.error(
                "eventual writes were quarantined",
                shard=replica.shard,
                count=quarantine.count,
                advice="they are older than the remembered deletions; run kvctl quarantine export",
            )
        state.quarantined_total = quarantine.total

    def forgettable(self, replica: Replica, count_max: int, now: Seconds) -> tuple[Index, Index]:
        """Return the fields `forget` and `forced` of a leader's `CollectCommand`, and update the `usage`.

        Raises:
            CorruptRow: The archive's index is corrupt.
        """
        state = self._state(replica)
        archive = replica.machine.rows.archive
        others = self._detector.peers_storing(replica.shard) + self._detector.peers_unreported()
        floors = replica.floors(others)
        floor = min(floors.values())
        oldest = archive.end_of_oldest(1, replica.applied)
        ratio = 0.0
        forced = archive.forced
        if oldest > floor:
            retention = self._settings.tombstone_retention_s
            size_bytes_max = self._size_bytes_max(replica)
            age = next((now - at for at, index in state.samples if index >= oldest), 0.0)
            ratio = max(age / retention, archive.size_bytes / size_bytes_max)
            if age >= retention:
                expired = max(index for at, index in state.samples if now - at >= retention)
                forced = max(forced, archive.end_of_oldest(count_max, expired))
            if archive.size_bytes > size_bytes_max:
                excess = archive.count - archive.count * size_bytes_max // archive.size_bytes
                forced = max(forced, archive.end_of_oldest(min(excess, count_max), replica.applied))
        awaited = tuple(sorted(name for name, index in floors.items() if index < max(oldest, forced)))
        if not awaited:
            forced = 0
        self._report(replica.shard, state, Usage(1.0 if forced > floor else ratio, awaited))
        return max(floor, forced), forced

    def _size_bytes_max(self, replica: Replica) -> int:
        share_bytes = self._settings.tombstone_size_bytes_max // len(self._replicas)
        return max(1, min(share_bytes, self._space.archive_bytes_max(replica)))

    def _report(self, shard: Shard, state: _ShardState, usage: Usage) -> None:
        state.usage = usage
        if usage.ratio >= 1 > state.logged_ratio:
            logger.error(
                "deletions that absent members have not seen are being forgotten",
                shard=shard,
                members=list(usage.awaited),
                advice="their eventual writes of missing keys will be quarantined; reconnect or remove them",
            )
        elif usage.ratio >= WARNING_RATIO > state.logged_ratio:
            logger.warning(
                "the memory of deletions for absent members is half used",
                shard=shard,
                members=list(usage.awaited),
                advice="reconnect or remove them, or raise eventual.tombstone_retention_s and "
                "eventual.tombstone_size_bytes_max",
            )
        state.logged_ratio = max(state.logged_ratio, usage.ratio) if usage.awaited else 0.0
