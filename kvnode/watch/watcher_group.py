"""Who watches one replica, by what they want: an event wakes those that it concerns, and costs the others nothing.

Cursors with equal filters are a *group*. One that has been told everything is *idle*: it has no position of its own, but is
wherever the replica is, so a quiet watch never falls out of the history.

Invariant: of what is applied up to `applied`, a group wants nothing behind its `last`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvnode import limits
from kvnode.shard.event_buffer import Position, behind, complete
from kvnode.shard.replica import Replica
from kvnode.types import Index, Origin, Seconds
from kvnode.watch.event_batch import EventBatch
from kvnode.watch.filter import Filter

if TYPE_CHECKING:
    from kvnode.watch.watcher import Watcher

EVENTS_TRIED_MAX: Final = 4
"""With more near it at once a group is woken in any case: it looks through them in its own turn, which has a budget."""


class FilterGroup:
    """The cursors of one filter."""

    __slots__ = ("filter", "idle", "last", "members", "user")

    def __init__(self, wanted: Filter, last: Position, user: str) -> None:
        self.filter = wanted
        self.last = last
        self.user = user
        """The group counts for the user whose watch created it."""
        self.members: dict[Watcher, None] = {}
        self.idle: dict[Watcher, None] = {}

    def on_news(self, since: Position, last: Position) -> None:
        """There is something for it behind `since`, up to `last`."""
        self.last = last
        if self.idle:
            idle = self.idle
            self.idle = {}
            for cursor in idle:
                cursor.on_news(since)


Pages = dict[tuple[FilterGroup | None, Position], tuple[EventBatch, Position]]
"""By group (None: a mark) and position, each with the position behind it."""


class WatcherGroup:
    """Of one replica."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.events = replica.machine.events
        self.applied: Index = replica.applied
        self.pages: Pages = {}
        """What was encoded of late."""
        self.resyncs = 0
        self.scanning: dict[Watcher, None] = {}
        """Who reads rows, or what has happened since: the history is kept for them."""
        self.fresh_at: Seconds = -math.inf
        """When the replica was last known to have what its leader had."""
        self._groups: dict[bytes, dict[Filter, FilterGroup]] = {}
        """By their filters' stems."""
        self._group_counts: dict[bytes, limits.SharedLimit] = {}
        self._stem_lengths = Counter[int]()
        self._tentative = 0
        self._held: dict[Origin, int] = {}

    def join(self, cursor: Watcher, wanted: Filter, user: str) -> FilterGroup:
        """Raises `Overloaded`."""
        self.advance()
        stem = wanted.stem
        alike = self._groups.setdefault(stem, {})
        if wanted not in alike:
            if not alike:
                what = "different watches begin with the same bytes"
                self._group_counts[stem] = limits.SharedLimit(what, shard=self.replica.shard)
            self._group_counts[stem].acquire(user, limits.WATCH_FILTERS_ALIKE_MAX)
            alike[wanted] = FilterGroup(wanted, behind(self.applied), user)
            self._stem_lengths[len(stem)] += 1
            self._tentative += wanted.tentative
        group = alike[wanted]
        group.members[cursor] = None
        self.events.is_watched = True
        return group

    def leave(self, cursor: Watcher, group: FilterGroup) -> None:
        """The reverse."""
        for among in (group.members, group.idle, self.scanning):
            among.pop(cursor, None)
        if not group.members:
            stem = group.filter.stem
            del self._groups[stem][group.filter]
            self._group_counts[stem].release(group.user)
            if not self._groups[stem]:
                del self._groups[stem]
                del self._group_counts[stem]
            self._stem_lengths -= Counter([len(stem)])
            self._tentative -= group.filter.tentative
            self.events.is_watched = bool(self._groups)

    def cursors(self) -> list[Watcher]:
        """All."""
        return [cursor for group in self._all() for cursor in group.members]

    def staleness(self, now: Seconds) -> Seconds:
        """How far the replica may be behind; unlike the replica it remembers that through an election."""
        known = self.replica.staleness(now)
        if known is not None:
            self.fresh_at = max(self.fresh_at, now - known)
        return max(0.0, now - self.fresh_at)

    def advance(self) -> None:
        """Wakes those that are concerned by what the replica has applied, or come to hold, since the last time."""
        since = behind(self.applied)
        self.applied = self.replica.applied
        if not self.events.reaches(since):  # A snapshot was installed: anything may have changed.
            for group in self._all():
                group.on_news(since, behind(self.applied))
        elif self._groups and since < behind(self.applied):
            self._announce(since)
        if self._tentative:
            self._announce_held()

    def _announce(self, since: Position) -> None:
        keys = self.events.keys
        positions = self.events.positions
        by_stem: dict[bytes, list[int]] = {}
        for at in range(self.events.after(since), len(keys)):
            for stem in self._stems_of(keys[at]):
                by_stem.setdefault(stem, []).append(at)
        for stem, near in by_stem.items():
            for group in self._groups[stem].values():
                if len(near) > EVENTS_TRIED_MAX or any(group.filter.has(keys[one]) for one in near):
                    group.on_news(behind(complete(positions[near[0]])), positions[near[-1]])

    def _announce_held(self) -> None:
        holder = self.replica.holder
        keys = [write.key for write in holder.shown_after(self._held)]
        self._held = {origin: holder.shown(origin) for origin in holder.positions()}
        stems = {stem: None for key in keys for stem in self._stems_of(key)}
        for group in (
            group for stem in stems for group in self._groups[stem].values() if group.filter.tentative
        ):
            for cursor in group.members:
                cursor.on_held()

    def _stems_of(self, key: bytes) -> list[bytes]:
        """Those that the key begins with: a look for each length that is in use."""
        return [
            key[:length]
            for length in self._stem_lengths
            if length <= len(key) and key[:length] in self._groups
        ]

    def _all(self) -> Iterator[FilterGroup]:
        return (group for alike in self._groups.values() for group in alike.values())
