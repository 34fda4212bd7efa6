"""Compares the keys of a backup with those of the running cluster, and decides what a restore changes.

Invariant 44: a key is planned only if nothing shows that it was written after the accident. Without an end of
the accident, that leaves the keys that are missing.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kvapi.v1.backup_pb2 import BackupChunk
from kvapi.v1.keyspaces_pb2 import KeyspaceInfo
from kvclient import VALUE_SIZE_BYTES_MAX
from kvcommon.backup_merge import Row, rows_of
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import split_key
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import HLC_COUNTER_BITS
from kvctl.formats.jsonl import is_coordination_key
from kvctl.recovery.plan_file import TTL_ENDED, Change, State

CHANGED_SINCE = "it has changed since"
DELETED_NEAR_END = "it may have been deleted after --until"
CREATED_SINCE = "it is not in the backup, and --delete is not given"


class _Side(NamedTuple):
    """A key in the backup or in the cluster. All fields are None if it does not exist there."""

    value: bytes | None
    expires_ms: int | None
    is_leased: bool | None
    revision: int | None
    written_ms: int | None


class Comparison:
    """The keys with a prefix in a backup and in the cluster. Add the sides first, and then call `changes`."""

    def __init__(self, database: sqlite3.Connection, prefix: bytes, namespace: bytes = b"") -> None:
        self.counts = Counter[str]()
        """The number of keys that are "equal", and of those that are "newer" than the backup."""
        self._database = database
        self._prefix = prefix
        self._namespace = namespace
        """The start of the prefix. The key that equals it lies outside the namespace."""
        self._keyspaces: dict[str, dict[str, KeyspaceInfo]] = {}
        self._has_later_cut = False
        for table in ("old", "live"):
            database.execute(f"CREATE TABLE {table} (key PRIMARY KEY, {', '.join(_Side._fields)})")
        database.execute("CREATE TABLE later (key PRIMARY KEY, revision)")
        database.execute("CREATE TABLE earlier (key PRIMARY KEY)")

    def add_backup(self, chunks: Iterable[BackupChunk], taken_ms: int) -> None:
        """Add the state to restore."""
        self._add("old", chunks, taken_ms)

    def add_cluster(self, chunks: Iterable[BackupChunk], taken_ms: int) -> None:
        """Add the present state, in place of what an earlier attempt has added."""
        self._database.execute("DELETE FROM live")
        self._add("live", chunks, taken_ms)

    def add_earlier_cut(self, chunks: Iterable[BackupChunk] | None) -> None:
        """Add the last state before the end of the accident. None stands for the state to restore.

        A delete has no timestamp, so only the keys that this state lacks are known to be deleted by then.
        """
        if chunks is None:
            self._database.execute("INSERT INTO earlier SELECT key FROM old")
        for chunk in chunks or ():
            rows = ((row.key,) for row in self._selected(chunk))
            self._database.executemany("INSERT INTO earlier VALUES (?)", rows)

    def add_later_cut(self, chunks: Iterable[BackupChunk]) -> None:
        """Add a state from after the accident. A key that now differs from it has changed since."""
        self._has_later_cut = True
        for chunk in chunks:
            rows = ((row.key, row.revision) for row in self._selected(chunk))
            self._database.executemany("INSERT INTO later VALUES (?, ?)", rows)

    def add_later_delta(self, chunks: Iterable[BackupChunk], overlaps: bool) -> None:
        """Add changes after that state. They reveal the keys that were written and deleted again.

        A delta `overlaps` if it begins before the state, so that it repeats changes. A put shows that by its
        revision. A delete cannot, but a key that exists in the state is known to have changed anyway.
        """
        mark = "REPLACE INTO later SELECT ?1, -1 WHERE ?2 IS NOT (SELECT revision FROM later WHERE key = ?1)"
        for chunk in chunks:
            self._database.executemany(mark, ((row.key, row.revision) for row in self._selected(chunk)))
            deleted = () if overlaps else chunk.deleted_keys
            self._database.executemany(mark, ((key, 0) for key in deleted if key.startswith(self._prefix)))

    @property
    def live_keyspaces(self) -> list[str]:
        """The cluster's keyspaces that the prefix concerns."""
        return sorted(self._keyspaces["live"])

    def has_keyspace(self, name: str) -> bool:
        """Return True if the backup or the cluster has this keyspace."""
        return any(name in names for names in self._keyspaces.values())

    def _selected(self, chunk: BackupChunk) -> Iterator[Row]:
        rows = rows_of(chunk)
        return (row for row in rows if row.key.startswith(self._prefix) and row.key != self._namespace)

    def _add(self, table: str, chunks: Iterable[BackupChunk], taken_ms: int) -> None:
        keyspaces = self._keyspaces[table] = {}
        for chunk in chunks:
            keyspaces.update((keyspace.info.name, keyspace.info) for keyspace in chunk.keyspaces)
            rows = (
                (
                    row.key,
                    row.value,
                    row.ttl_ms and taken_ms + row.ttl_ms,
                    bool(row.lease),
                    row.revision,
                    row.hlc >> HLC_COUNTER_BITS,
                )
                for row in self._selected(chunk)
            )
            self._database.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?, ?)", rows)

    def changes(self, shards: int, now_ms: int, until_ms: int | None, may_delete: bool) -> Iterator[Change]:
        """Yield the keys that differ, in order. Raise `CliError` if one belongs to a dropped keyspace.

        Args:
            shards: The cluster's number of shards.
            now_ms: The present time. A key whose TTL has ended by then is not restored.
            until_ms: The end of the accident, or None to restore only the missing keys.
            may_delete: Whether keys that the accident has created are deleted.
        """
        columns = ", ".join(f"{table}.{name}" for table in ("old", "live") for name in _Side._fields)
        size = len(_Side._fields)
        for key, is_in_earlier_cut, later_revision, *sides in self._database.execute(
            f"SELECT key, key IN earlier, later.revision, {columns} "
            "FROM (SELECT key FROM old UNION SELECT key FROM live) "
            "LEFT JOIN old USING (key) LEFT JOIN live USING (key) LEFT JOIN later USING (key) ORDER BY key"
        ):
            old = _Side(*sides[:size])
            live = _Side(*sides[size:])
            if may_delete and live.value is not None and 0 < (old.expires_ms or 0) <= now_ms:
                old = old._replace(value=None, expires_ms=None)
            if until_ms is None:
                has_changed = live.value is not None
            else:
                has_changed = (live.written_ms or 0) > until_ms or (
                    self._has_later_cut and later_revision != live.revision
                )
            if old.value == live.value and _has_same_lifetime(old, live):
                self.counts["equal"] += 1
            elif old.value is None and has_changed:
                self.counts["newer"] += 1
            else:
                reason = _obstacle(key, old, live, now_ms, may_delete) or CHANGED_SINCE * has_changed
                reason = reason or DELETED_NEAR_END * (is_in_earlier_cut and live.value is None)
                if not reason:
                    self._check_keyspace(key)
                yield Change(
                    key,
                    shard_of(key, shards),
                    live.value,
                    live.expires_ms or 0,
                    old.value,
                    old.expires_ms or 0,
                    live.revision or 0,
                    State.KEPT if reason else State.PLANNED,
                    reason,
                )

    def _check_keyspace(self, key: bytes) -> None:
        name, _ = split_key(key) or ("", b"")
        if name in self._keyspaces["old"] and name not in self._keyspaces["live"]:
            raise CliError(
                ExitCode.REFUSED,
                "KEYSPACE_ERROR",
                f"the keyspace {name} has been dropped, and could not be created over restored keys",
                f"run {_create_command(self._keyspaces['old'][name])}, and make the plan again; then restart "
                "the keyspace's clients, because its revisions begin again",
            )


def _create_command(info: KeyspaceInfo) -> str:
    retention = info.retention
    options = {
        "history-age": retention.age_ms and f"{retention.age_ms}ms",
        "history-revisions": retention.revisions,
        "history-size-mib": retention.size_bytes_max >> 20,
        "max-txn-ops": info.request_limits.txn_operations_max,
        "max-request-bytes": info.request_limits.request_size_bytes_max,
    }
    given = (f"--{name} {value}" for name, value in options.items() if value)
    return " ".join(["kvctl etcd create", info.name, *given])


def _has_same_lifetime(old: _Side, live: _Side) -> bool:
    """Return True unless a later write may have changed when the key expires."""
    return old.revision == live.revision or not (old.expires_ms or live.expires_ms)


def _obstacle(key: bytes, old: _Side, live: _Side, now_ms: int, may_delete: bool) -> str:
    """Return the reason why the key cannot be restored, or an empty string."""
    if old.is_leased or live.is_leased or is_coordination_key(key):
        return "it belongs to a lease, a lock or a barrier"
    if old.expires_ms and old.expires_ms <= now_ms:
        return TTL_ENDED
    if max(len(old.value or b""), len(live.value or b"")) > VALUE_SIZE_BYTES_MAX:
        return "its value is so large that only etcd's API can write it"
    return CREATED_SINCE if old.value is None and not may_delete else ""
