"""Indexes the watchers of one replica by filter, so that an event wakes only those that it may match.

Watchers with equal filters form a `FilterGroup`. A watcher that has read all its events is *synced*. It has
no position of its own and moves with the replica, so a quiet watch never falls out of the event buffer.

Invariant: no event after `group.last` and up to `applied` matches the group's filter.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvnode import limits
from kvnode.errors import KvnodeError, Overloaded
from kvnode.memory_budget import MemoryBudget
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.runtime.prefetch import Prefetch, Prefetcher
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.shard.event_buffer import Position, last_complete_index, position_after
from kvnode.shard.replica import Replica
from kvnode.types import Hlc, Index, Origin, Seconds, Span
from kvnode.watch.event_batch import SKIP_US, Budget, EventBatch
from kvnode.watch.filter import Filter

if TYPE_CHECKING:
    from kvnode.watch.watcher import Watcher

EVENTS_TRIED_MAX: Final = 4
"""The most events that are tested against a filter before waking its group.

With more candidates, the group is woken untested and examines them later, within the time budget.
"""
LOCK_CHECK_SKIPS_MAX: Final = 4_096
"""Finding the writers of an interval takes at most as long as skipping this many events."""


class Member(Protocol):
    """A native `Watcher`, or a watcher of etcd's API."""

    staleness_max: Seconds

    @property
    def wake(self) -> Callable[[], None]:
        """Tells the watcher's stream that there is work."""

    def notify(self, since: Position) -> None:
        """Leave the synced state, because there may be matching events after `since`."""

    def notify_pending(self) -> None:
        """Handle new pending eventual writes."""

    def end(self, error: KvnodeError) -> None:
        """End the watch with an error."""


class FilterGroup:
    """The watchers that share a filter."""

    __slots__ = ("filter", "first_vote", "flow", "last", "members", "synced")

    def __init__(self, watch_filter: Filter, last: Position, flow: str) -> None:
        self.filter = watch_filter
        self.last = last
        self.first_vote: tuple[Index, Index] = (0, 0)
        """An applied index, and the result of `WatcherGroup.first_vote` at that index."""
        self.flow = flow
        """The flow whose watch created the group, and against whose limit it counts."""
        self.members: dict[Member, None] = {}
        self.synced: dict[Member, None] = {}

    def notify(self, since: Position, last: Position) -> None:
        """Wake the synced watchers, because events after `since` and up to `last` may match."""
        self.last = last
        if self.synced:
            idle = self.synced
            self.synced = {}
            for watcher in idle:
                watcher.notify(since)


Cursor = tuple[Position, Position]
"""The events that a native watcher has read: all that were applied up to the first position, and those of the
transactions that voted up to the second. The second is 0 if it would add no events.
"""
BatchCache = dict[tuple[FilterGroup | None, Cursor], tuple[EventBatch, Cursor]]
"""Encoded batches and their ends, by group and start. None stands for progress notifications."""


class WatcherGroup:
    """All watchers of one replica."""

    def __init__(self, replica: Replica, prefetcher: Prefetcher, memory: MemoryBudget) -> None:
        self.memory = memory
        self.replica = replica
        self._prefetcher = prefetcher
        self._prefetches: dict[Member, Prefetch] = {}
        self.events = replica.machine.events
        self.applied: Index = replica.applied
        self.batch_cache: BatchCache = {}
        """The recently encoded batches, which watchers at the same position share."""
        self.resyncs = 0
        self.scanning: dict[Watcher, None] = {}
        """The watchers that are scanning, or catching up after a scan. Their events are evicted last."""
        self.paused: dict[Member, None] = {}
        """The watchers that wait for the end of a snapshot's installation. The next tick wakes them."""
        self.held: dict[Member, None] = {}
        """The watchers whose next event follows the vote of a transaction that is not resolved yet, or
        belongs to an unfinished deletion.
        """
        self._parts: dict[Member, tuple[str, int]] = {}
        """The flow and the held bytes of each watcher that is within a large revision, oldest first."""
        self._parts_size_bytes = 0
        self._releases = replica.machine.transactions.releases
        self._keyspaces: dict[tuple[str, Hlc], tuple[int, int]] = {}
        """The state and the revision as of `applied` of each keyspace, by name and creation time."""
        self.fresh_at: Seconds = -math.inf
        """The last time at which the replica was known to be up to date with its leader."""
        self._groups: dict[bytes, dict[Filter, FilterGroup]] = {}
        """The filter groups, by the common prefix of their key range."""
        self._group_counts: dict[bytes, SharedLimit] = {}
        self._prefix_lengths = Counter[int]()
        self._tentative = 0
        self._pending_seen: dict[Origin, int] = {}

    def join(self, watcher: Member, watch_filter: Filter, flow: str) -> FilterGroup:
        """Add a watcher and return its group. Raise `Overloaded` if too many filters share its prefix."""
        self.advance()
        prefix = watch_filter.common_prefix
        same_prefix = self._groups.setdefault(prefix, {})
        if watch_filter not in same_prefix:
            if not same_prefix:
                what = "distinct watch filters share this key prefix"
                self._group_counts[prefix] = SharedLimit(what, shard=self.replica.shard)
            self._group_counts[prefix].acquire(flow, limits.WATCH_FILTERS_PER_PREFIX_MAX)
            same_prefix[watch_filter] = FilterGroup(watch_filter, position_after(self.applied), flow)
            self._prefix_lengths[len(prefix)] += 1
            self._tentative += watch_filter.tentative
        group = same_prefix[watch_filter]
        group.members[watcher] = None
        self.events.is_watched = True
        return group

    def waits_for_disk(self, watcher: Member, span: Span, budget: Budget) -> bool:
        """Return False if the watcher may read the span now. Otherwise wake it when the rows are loaded."""
        if not self._prefetcher.is_cold:
            return False
        budget.left_us -= SKIP_US * span.rows_max
        if watcher not in self._prefetches:
            self._prefetches[watcher] = Prefetch(self._prefetcher, watcher.wake)
        return not self._prefetches[watcher].is_ready({self.replica.shard: [span]})

    def is_waiting_for_disk(self, watcher: Member) -> bool:
        """Return True while the rows of `waits_for_disk` are being loaded."""
        return watcher in self._prefetches and self._prefetches[watcher].is_running

    def hold_parts(self, watcher: Member, flow: str, size_bytes: int) -> None:
        """Record the size of the events that a watcher of etcd's API holds until it has read a revision.

        Above the limit, the newest watchers of the flow that holds the most are ended. The oldest ones
        therefore finish, and one flow's stalled streams do not end the watches of another.
        """
        self._parts_size_bytes += size_bytes - self._parts.get(watcher, (flow, 0))[1]
        self._parts[watcher] = (flow, size_bytes)
        size_max = self.memory.keyspace_response_bytes
        if self._parts_size_bytes <= size_max:
            return
        by_flow: dict[str, int] = {}
        for owner, held_bytes in self._parts.values():
            by_flow[owner] = by_flow.get(owner, 0) + held_bytes
        most = max(by_flow.values())
        for holder, (owner, held_bytes) in list(self._parts.items())[::-1]:
            if self._parts_size_bytes > size_max and held_bytes and by_flow[owner] == most:
                holder.end(Overloaded(f"the watches of a large revision exceed {size_max} bytes; try again"))

    def release_parts(self, watcher: Member) -> None:
        """Undo `hold_parts`. A watcher must also call this when it is ended."""
        self._parts_size_bytes -= self._parts.pop(watcher, ("", 0))[1]

    def leave(self, watcher: Member, group: FilterGroup) -> None:
        """Remove a watcher, and its group if that becomes empty."""
        if watcher in self._prefetches:
            self._prefetches.pop(watcher).cancel()
        tables: tuple[dict[Any, None], ...] = (
            group.members,
            group.synced,
            self.scanning,
            self.paused,
            self.held,
        )
        for table in tables:
            table.pop(watcher, None)
        if not group.members:
            prefix = group.filter.common_prefix
            del self._groups[prefix][group.filter]
            self._group_counts[prefix].release(group.flow)
            if not self._groups[prefix]:
                del self._groups[prefix]
                del self._group_counts[prefix]
            self._prefix_lengths -= Counter([len(prefix)])
            self._tentative -= group.filter.tentative
            self.events.is_watched = bool(self._groups)

    def watchers(self) -> list[Member]:
        """Return all watchers."""
        return [watcher for group in self._all() for watcher in group.members]

    def staleness(self, now: Seconds) -> Seconds:
        """Return how far the replica may lag. Unlike the replica's own value, this survives elections."""
        known = self.replica.staleness(now)
        if known is not None:
            self.fresh_at = max(self.fresh_at, now - known)
        return max(0.0, now - self.fresh_at)

    def advance(self) -> None:
        """Wake the watchers that may match the events and pending writes since the last call."""
        since = position_after(self.applied)
        self.applied = self.replica.applied
        if not self.events.reaches(since):  # A snapshot was installed, so any key may have changed.
            for group in self._all():
                group.notify(since, position_after(self.applied))
        elif self._groups and since < position_after(self.applied):
            self._notify_applied(since)
        if self._releases != self.replica.machine.transactions.releases:
            self._releases = self.replica.machine.transactions.releases
            held = self.held
            self.held = {}
            for watcher in held:
                watcher.wake()
        if self._tentative:
            self._notify_pending()
        if self._keyspaces or self.replica.machine.keyspaces.by_name:
            self._advance_keyspaces(since)

    def first_vote(self, group: FilterGroup, budget: Budget) -> Index:
        """Return the index of the first unresolved vote that may write one of the group's keys, or 0."""
        transactions = self.replica.machine.transactions
        if not transactions.prepared:
            return 0
        if group.first_vote[0] != self.replica.applied:
            budget.left_us -= SKIP_US * min(transactions.locks.write_locks, LOCK_CHECK_SKIPS_MAX)
            vote = transactions.first_vote_within(Interval(group.filter.start, group.filter.end))
            group.first_vote = (self.replica.applied, vote)
        return group.first_vote[1]

    def revision_of(self, keyspace: str, created: Hlc) -> int:
        """Return the revision up to which a keyspace's synced watchers are complete, or 0 if it is gone.

        While `advance` notifies watchers, this is still the revision before the new events.
        """
        return self._keyspaces.get((keyspace, created), (0, 0))[1]

    def _advance_keyspaces(self, since: Position) -> None:
        infos = [keyspace.info for keyspace in self.replica.machine.keyspaces.by_name.values()]
        current = {(info.name, info.created): (info.state, info.revision) for info in infos}
        for identity, (state, _) in self._keyspaces.items():
            if current.get(identity, (0, 0))[0] != state:  # A dropped keyspace may have had no keys.
                for group in self._all():
                    if group.filter.keyspace == identity[0]:
                        group.notify(since, position_after(self.applied))
        self._keyspaces = current

    def _notify_applied(self, since: Position) -> None:
        keys = self.events.keys
        positions = self.events.positions
        by_prefix: dict[bytes, list[int]] = {}
        for at in range(self.events.after(since), len(keys)):
            for prefix in self._prefixes_of(keys[at]):
                by_prefix.setdefault(prefix, []).append(at)
        for prefix, candidates in by_prefix.items():
            for group in self._groups[prefix].values():
                if len(candidates) > EVENTS_TRIED_MAX or any(
                    group.filter.has(keys[offset]) for offset in candidates
                ):
                    group.notify(
                        position_after(last_complete_index(positions[candidates[0]])),
                        positions[candidates[-1]],
                    )

    def _notify_pending(self) -> None:
        pending = self.replica.pending_writes
        keys = [write.key for write in pending.visible_after(self._pending_seen)]
        self._pending_seen = {origin: pending.visible_sequence(origin) for origin in pending.positions()}
        prefixes = {prefix: None for key in keys for prefix in self._prefixes_of(key)}
        for group in (
            group for prefix in prefixes for group in self._groups[prefix].values() if group.filter.tentative
        ):
            for watcher in group.members:
                watcher.notify_pending()

    def _prefixes_of(self, key: bytes) -> list[bytes]:
        """Return the groups' prefixes that match the key, with one lookup for each length in use."""
        return [
            key[:length]
            for length in self._prefix_lengths
            if length <= len(key) and key[:length] in self._groups
        ]

    def _all(self) -> Iterator[FilterGroup]:
        return (group for same_prefix in self._groups.values() for group in same_prefix.values())
