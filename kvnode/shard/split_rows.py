"""Decides which children of a split get each row of their parent, and builds the rows that differ.

Invariant: a child's rows are a function of its parent's replicated state, so all its replicas begin equal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from kvapi.v1 import members_pb2
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import KEY_PREFIX
from kvnode import rules
from kvnode.protocol.raft.configuration import Configuration
from kvnode.shard.expiry import EXPIRING, LEASE_TIME_FIELDS, LEASE_TIME_ROW, LEASED, LEASES
from kvnode.shard.leases import LEASE_NAME, shared_row
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.placement import CLUSTER_MAP, CONFIGURATION
from kvnode.shard.row_layout import (
    CHANGE,
    CLIENT,
    DATA,
    DELETION,
    ENDED,
    KEYSPACE,
    META,
    PREPARED,
    QUARANTINED,
    RESPONSE,
    SUPERSEDED,
    WAITING,
)
from kvnode.shard.row_validation import META_FIELDS
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import is_tombstone
from kvnode.types import Shard

Change = tuple[bytes, bytes | None]

_REBUILT: Final = (META, LEASE_TIME_ROW, CONFIGURATION, CLUSTER_MAP, LOCAL, CLIENT, RESPONSE)
_KEPT_BY_PARENT: Final = (ENDED, SUPERSEDED, QUARANTINED, PREPARED, WAITING, DELETION)
"""Other nodes and operators ask for these rows by shard number. The last three are gone before a handover."""


def key_of_row(row_key: bytes) -> bytes | None:
    """Return a key whose shard owns the row, or None if the row does not belong to one key or keyspace."""
    kind = row_key[:1]
    if kind in (DATA, LEASE_NAME):
        return row_key[1:]
    if kind in (EXPIRING, LEASED):
        return row_key[9:]
    if kind == CHANGE:
        return KEY_PREFIX + row_key[1:]
    return KEY_PREFIX + row_key[1:] + b"}" if kind == KEYSPACE else None


class RowRouter:
    """Sorts the changes of one parent into those of its children, and tracks their tombstones."""

    def __init__(
        self, parent: Shard, shards_before: int, shards_after: int, lease_names: Mapping[int, bytes]
    ) -> None:
        """Create the router. `lease_names` has the current name of each lease of a keyspace."""
        self._lease_names = lease_names
        self._parent = parent
        self._shards_before = shards_before
        self._shards_after = shards_after
        self.children = list(range(parent, shards_after, shards_before))
        self.tombstones: dict[Shard, set[bytes]] = {child: set() for child in self.children}
        """The rows of each child that are versions of deleted keys."""
        self.stray_keys: dict[bytes, bytes] = {}
        """The keys that the split would separate from the keyspace that renews their lease, by their row."""

    def route(self, changes: Iterable[Change], routed: dict[Shard, list[Change]]) -> None:
        """Append each change to the lists of the children that get its row.

        Every child gets the rows that name no key: the leases, and the indexes and the archive of
        tombstones, in which an entry for a key of another shard has no effect.
        """
        for child in self.children:
            routed.setdefault(child, [])
        for row_key, row in changes:
            kind = row_key[:1]
            key = key_of_row(row_key)
            if key is not None:
                owner = shard_of(key, self._shards_after)
                routed[owner].append((row_key, row))
                if kind == DATA and row is not None and is_tombstone(row):
                    self.tombstones[owner].add(row_key)
                elif kind == DATA:
                    self.tombstones[owner].discard(row_key)
                elif kind == LEASED:
                    self._on_leased(row_key, row is not None, owner)
            elif kind in _KEPT_BY_PARENT:
                routed[self._parent].append((row_key, row))
            elif kind not in _REBUILT:
                copied = shared_row(row, self._shards_before) if kind == LEASES and row is not None else row
                for child in self.children:
                    routed[child].append((row_key, copied))

    def _on_leased(self, row_key: bytes, exists: bool, owner: Shard) -> None:
        name = self._lease_names.get(int.from_bytes(row_key[1:9], "big"))
        if exists and name is not None and shard_of(name, self._shards_after) != owner:
            self.stray_keys[row_key] = row_key[9:]
        else:
            self.stray_keys.pop(row_key, None)


def inherited_sessions(parent: StateMachine, shards_after: int) -> list[Change]:
    """Return the client sessions that every child gets, because a result does not name its keys.

    Only the most recent ones are copied, so that neither the memory nor the pause grows with the number of
    children. A retry of an older request is rejected, as after any eviction (invariant 12).
    """
    return parent.clients.newest_rows(rules.SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX // shards_after)


def first_rows(
    parent: StateMachine, child: Shard, committed: members_pb2.ClusterMap, keys: int, expiring: int
) -> list[Change]:
    """Return the rows that complete a child with this many live and expiring keys.

    The child continues its parent's watermarks, because the stored versions name eventual writes by them.
    """
    split = committed.splits[-1]
    has_parents_number = child < split.shards_before
    meta = META_FIELDS.pack(
        split.first_index,
        split.first_term,
        split.first_index ^ child << 48,
        parent.rows.gc_threshold,
        parent.eventual.superseded.total if has_parents_number else 0,
        keys,
        parent.rows.tombstones,
    )
    expired = parent.expiry.expired_total if has_parents_number else 0
    replicas = committed.shards[child].now
    configuration = Configuration(tuple(replicas.voters), (), tuple(replicas.followers))
    rows: list[Change] = [
        (LEASE_TIME_ROW, LEASE_TIME_FIELDS.pack(parent.expiry.lease_time_ms, expiring, expired)),
        (META, meta + parent.eventual.sequenced.encode()),
        (CONFIGURATION, configuration.to_command().SerializeToString()),
    ]
    if child == 0:
        rows.append((CLUSTER_MAP, committed.SerializeToString()))
    return rows
