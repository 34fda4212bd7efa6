"""Reads the changes of a keyspace's key range from a local replica, in whole revisions.

A `KeyspaceWatcher` is a member of the replica's `WatcherGroup`, which wakes it like a native watcher. It
reads the shard's event buffer while that reaches back far enough, and otherwise the stored history.

Invariant 33: a watcher returns every matching change up to its `revision` exactly once and in order, and
never splits a revision.

A revision may have any number of changes (invariant 36). The watcher waits until such a revision is complete,
reads it in parts, and returns the parts together.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from kvcommon.keyspaces import prefix_of
from kvnode.codec.messages import EtcdEvent, EtcdWatchResponse, KeyspaceChanges
from kvnode.errors import ErrorKind, KeyspaceError, KvnodeError
from kvnode.shard.event_buffer import ORDINAL_MAX, Position, position_after
from kvnode.shard.keyspace.commands import DELETE_EVENT
from kvnode.shard.keyspace.history import Keyspace
from kvnode.shard.keyspace.requests import bounds_of
from kvnode.shard.version import Version, decode_version
from kvnode.types import Seconds
from kvnode.watch.event_batch import EXAMINED_PER_BATCH_MAX, SKIP_US, VISIT_US, Budget, is_full
from kvnode.watch.filter import DELETE, PUT, Filter
from kvnode.watch.watcher import no_replica_error
from kvnode.watch.watcher_group import WatcherGroup

NO_POSITION: Final = -1
_HISTORY_WORK: Final = 2 * EXAMINED_PER_BATCH_MAX
"""The work of the history that is loaded for one batch, if its changes are small."""


def filter_of(keyspace: str, changes: KeyspaceChanges) -> Filter:
    """Return the filter for the changes of a key range."""
    start, end = bounds_of(prefix_of(keyspace), changes.key, changes.range_end)
    kinds = [
        kind for kind, is_left_out in ((PUT, changes.no_put), (DELETE, changes.no_delete)) if not is_left_out
    ]
    return Filter(start, end, frozenset(kinds), 0, changes.prev_kv, False, False, False, keyspace)


class Changes:
    """The matching events of whole revisions. Watchers that are at the same position share one object."""

    def __init__(self, changes: list[EtcdEvent]) -> None:
        self.changes = changes
        self.size_bytes = 0
        self.revision = 0
        """The revision up to which the events are complete."""
        self.position: Position = NO_POSITION
        self.is_partial = False
        """True if the events are only a part of the next revision."""
        self.ordinal = 0
        """For such a part of the history, the place at which the next part starts."""
        self.earlier: list[bytes] = []
        """The serialized parts of a large revision that precede `changes`."""
        self.earlier_count = 0
        self._data = b""

    def data(self) -> bytes:
        """Return the events as a serialized `EtcdWatchResponse`, to which other fields can be prepended."""
        if not len(self._data):
            self._data = b"".join([*self.earlier, EtcdWatchResponse(events=self.changes).encode()])
        return self._data


class _Parts:
    """The events that a watcher has read of a large revision."""

    def __init__(self, is_buffered: bool) -> None:
        self.is_buffered = is_buffered
        """True if they come from the event buffer, and False if they come from the history."""
        self.ordinal = 0
        """The place in the history at which the next part starts."""
        self.size_bytes = 0
        self._data: list[bytes] = []
        self._count = 0
        self._last: list[EtcdEvent] = []

    def add(self, part: Changes) -> None:
        if part.changes:
            self._data.append(part.data())
            self._count += len(part.changes)
            self._last = part.changes
            self.size_bytes += len(part.data())

    def joined(self) -> Changes:
        batch = Changes(self._last)
        batch.earlier = self._data[:-1]
        batch.earlier_count = self._count - len(self._last)
        return batch


class KeyspaceWatcher:
    """The position of one etcd watch in a local replica."""

    def __init__(
        self,
        watchers: WatcherGroup,
        keyspace: Keyspace,
        watch_filter: Filter,
        start_revision: int,
        wake: Callable[[], None],
        flow: str,
    ) -> None:
        """Join the watcher group, which may raise `Overloaded`. `wake` is called when there is work."""
        self._watchers = watchers
        self._replica = watchers.replica
        self._name = keyspace.info.name
        self._created = keyspace.info.created
        self._state = keyspace.info.state
        self._filter = watch_filter
        self._flow = flow
        self.wake = wake
        self.staleness_max: Seconds = math.inf
        self.compacted = keyspace.info.compacted
        """The keyspace's oldest available revision, as of the last `read`."""
        self._error: KvnodeError | None = None
        self._revision = max(0, start_revision - 1)
        self._position: Position = NO_POSITION
        """The place in the event buffer that corresponds to `_revision`, if it is known."""
        self._parts: _Parts | None = None
        self._group = watchers.join(self, watch_filter, flow)
        if start_revision < self.compacted:
            self._error = keyspace.compacted_error(start_revision)
        elif self._revision >= keyspace.info.revision and not self._awaits_deletion(keyspace):
            self._group.synced[self] = None

    @property
    def revision(self) -> int:
        """The revision up to which all events have been read. It may be a future one that was asked for."""
        if self in self._group.synced:
            return max(self._revision, self._watchers.revision_of(self._name, self._created))
        return self._revision

    # ---- the interface for `WatcherGroup` ------------------------------------------------------------------

    def notify(self, since: Position) -> None:
        """Leave the synced state, because there may be matching events after `since`."""
        before = self._watchers.revision_of(self._name, self._created)
        self._position = since if self._revision <= before else NO_POSITION
        self._revision = max(self._revision, before)
        self.wake()

    def notify_pending(self) -> None:
        """Do nothing, because etcd's API shows no tentative values."""

    def end(self, error: KvnodeError) -> None:
        """Make the next `read` raise `error`."""
        self._error = error
        self._drop_parts()
        self.wake()

    # ---- reading -------------------------------------------------------------------------------------------

    @property
    def is_readable(self) -> bool:
        """True if `read` has work to do."""
        watchers = self._watchers
        is_idle = self in self._group.synced or self in watchers.paused or self in watchers.held
        return self._error is not None or not (is_idle or watchers.is_waiting_for_disk(self))

    @property
    def is_within_revision(self) -> bool:
        """True if the watcher has read a part of a large revision."""
        return self._parts is not None

    @property
    def has_backlog(self) -> bool:
        """True if `read` has work to do now, or once its rows are loaded."""
        return self.is_readable or self._watchers.is_waiting_for_disk(self)

    def is_before_large_revision(self, changes: int = 0) -> bool:
        """Return True if the next revision has more than `changes` changes, by default those of a batch."""
        keyspace = self._current_keyspace()
        if self._replica.installing or self.revision >= keyspace.info.revision:
            return False
        return keyspace.change(self.revision + 1, changes or EXAMINED_PER_BATCH_MAX) is not None

    def give_up(self, revision: int) -> KeyspaceError:
        """Return the error for a revision that no attempt could deliver. It makes the client list again."""
        self.compacted = revision + 1
        return KeyspaceError(
            f"revision {revision} of keyspace {self._name} is too large for this watch; list the keys again",
            kind=ErrorKind.COMPACTED,
        )

    def read(self, budget: Budget) -> Changes | None:
        """Return the next events, or None if none are ready. Raise `KvnodeError` if the watch must end."""
        keyspace = self._current_keyspace()
        if self in self._group.synced:
            return None
        if self._replica.installing:  # The rows are not one consistent state meanwhile.
            self._watchers.paused[self] = None
            return None
        if self._awaits_deletion(keyspace):
            self._watchers.held[self] = None
            return None
        is_buffered = self._may_read_buffer(keyspace)
        if self._parts is not None and self._parts.is_buffered != is_buffered:
            self._drop_parts()
            self._position = NO_POSITION  # It lies within the revision, after the events that were dropped.
        ordinal = 0 if self._parts is None else self._parts.ordinal
        if is_buffered:
            cache: dict[Any, Any] = self._watchers.batch_cache
            key = (self._group, self._position)
            if key not in cache:
                cache[key] = self._read_buffer(keyspace, budget)
            batch: Changes = cache[key]
        elif self._watchers.waits_for_disk(
            self, keyspace.history_span(self._revision + 1, _HISTORY_WORK, ordinal), budget
        ):
            return None
        else:
            batch = self._read_history(keyspace, ordinal, budget)
        self._position = batch.position
        if batch.is_partial:
            self._hold(batch, is_buffered)
            return None
        self._revision = max(self._revision, batch.revision)
        is_synced = self._revision >= keyspace.info.revision or self._position >= self._group.last
        if is_synced and not self._awaits_deletion(keyspace):
            self._group.synced[self] = None
        if self._parts is not None:
            parts = self._parts
            self._drop_parts()
            parts.add(batch)
            batch = parts.joined()
        return batch if batch.changes else None

    def _awaits_deletion(self, keyspace: Keyspace) -> bool:
        """Return True if the next revision is unfinished. A synced watcher would miss its earlier steps."""
        return keyspace.deletion is not None and self._revision == keyspace.info.revision

    def _may_match(self, keyspace: Keyspace, revision: int) -> bool:
        """Return False if the revision is a large deletion of other keys, and need not be read."""
        first, after = keyspace.stepped_keys
        end = self._filter.end
        return revision != keyspace.stepped[0] or (
            self._filter.start < after and (end is None or first < end)
        )

    def _may_read_buffer(self, keyspace: Keyspace) -> bool:
        """Return True if the buffer has the next events, and no revision of several entries follows them."""
        stepped = keyspace.stepped[0] if keyspace.deletion is None else keyspace.info.revision + 1
        has_position = self._position != NO_POSITION and self._watchers.events.reaches(self._position)
        return has_position and self._revision + 1 >= stepped

    def _hold(self, part: Changes, is_buffered: bool) -> None:
        """Keep a part of a large revision. All watchers of the replica share a limit on that memory."""
        parts = self._parts or _Parts(is_buffered)
        self._parts = parts
        parts.add(part)
        parts.ordinal = part.ordinal
        if parts.size_bytes > self._watchers.memory.keyspace_response_bytes:
            raise self.give_up(self._revision + 1)
        self._watchers.hold_parts(self, self._flow, parts.size_bytes)

    def _drop_parts(self) -> None:
        if self._parts is not None:
            self._watchers.release_parts(self)
            self._parts = None

    def _current_keyspace(self) -> Keyspace:
        replica = self._replica
        if self._error is not None:
            raise self._error
        if replica.waiters.is_closed or replica.machine.rows.corruption is not None:
            raise no_replica_error(replica.me.node, replica.shard)
        if self._watchers.applied != replica.applied:
            self._watchers.advance()
        keyspace = replica.machine.keyspaces.get(self._name, self._state)
        if keyspace.info.created != self._created:
            raise KeyspaceError(
                f"keyspace {self._name} was dropped and created again", kind=ErrorKind.MISSING
            )
        self.compacted = keyspace.info.compacted
        return keyspace

    def _read_buffer(self, keyspace: Keyspace, budget: Budget) -> Changes:
        events = self._watchers.events
        batch = Changes([])
        first = events.after(self._position)
        for at in range(first, len(events.keys)):
            position = events.positions[at]
            if position > self._group.last:
                break
            if at - first >= EXAMINED_PER_BATCH_MAX and position & ORDINAL_MAX == 1:
                batch.position = events.positions[at - 1]
                batch.is_partial = position <= position_after(keyspace.stepped[1])
                if not batch.is_partial:  # The last part of a large revision may have no matching event.
                    batch.revision = max(batch.revision, keyspace.stepped[0])
                return batch
            budget.left_us -= SKIP_US
            if not self._filter.has(events.keys[at]):
                continue
            event = events.event(at)
            budget.left_us -= VISIT_US
            new = decode_version(event.row)
            if not new.keyspace_revision:  # The write was superseded, or has deleted a missing key.
                continue
            if new.keyspace_revision > batch.revision and is_full(len(batch.changes), batch.size_bytes):
                batch.revision = new.keyspace_revision - 1
                batch.position = events.positions[at - 1]
                return batch
            batch.revision = new.keyspace_revision
            self._add(batch, keyspace, event.key, new, event.old)
        batch.revision = keyspace.info.revision
        batch.position = position_after(self._watchers.applied)
        return batch

    def _read_history(self, keyspace: Keyspace, ordinal: int, budget: Budget) -> Changes:
        info = keyspace.info
        batch = Changes([])
        batch.revision = self._revision
        if self._revision < info.revision and self._revision + 1 < info.compacted:
            raise keyspace.compacted_error(self._revision + 1)
        examined = 0
        while (
            batch.revision < info.revision
            and examined < EXAMINED_PER_BATCH_MAX
            and not is_full(len(batch.changes), batch.size_bytes)
        ):
            revision = batch.revision + 1
            count = len(batch.changes)
            may_match = self._may_match(keyspace, revision)
            while may_match and (change := keyspace.change(revision, ordinal)) is not None:
                if examined >= EXAMINED_PER_BATCH_MAX:
                    batch.is_partial = batch.revision == self._revision
                    batch.ordinal = ordinal
                    if not batch.is_partial:  # The revision starts a batch of its own.
                        del batch.changes[count:]
                    budget.left_us -= VISIT_US * examined
                    return batch
                ordinal += 1
                examined += 1 + (change.size_bytes >> 14)
                if self._filter.has(change.key):
                    self._add(batch, keyspace, change.key, change.new(), change.old())
            examined += 1
            batch.revision = revision
            ordinal = 0
        budget.left_us -= VISIT_US * examined
        return batch

    def _add(self, batch: Changes, keyspace: Keyspace, key: bytes, new: Version, old: Version | None) -> None:
        if (DELETE if new.value is None else PUT) not in self._filter.kinds:
            return
        event = EtcdEvent(type=DELETE_EVENT if new.value is None else 0, kv=keyspace.key_value(key, new))
        batch.size_bytes += len(key) + len(new.value or b"")
        if self._filter.previous and old is not None:
            event.prev_kv = keyspace.key_value(key, old)
            batch.size_bytes += len(key) + len(old.value or b"")
        batch.changes.append(event)

    def close(self) -> None:
        """Leave the watcher group."""
        self._drop_parts()
        self._watchers.leave(self, self._group)
