"""A snapshot of one shard's keys at an applied index, which can be read while the shard keeps running."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from operator import itemgetter

from kvapi.v1.backup_pb2 import BackupChunk, BackupKeyspace, BackupLease
from kvapi.v1.backup_peer_pb2 import CommittedTransaction, SnapshotVote
from kvapi.v1.keyspaces_pb2 import KeyspaceInfo
from kvapi.v1.two_phase_commit_pb2 import TransactionId
from kvcommon.backup_format import optional_columns
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.shard.evaluate import effects_of
from kvnode.shard.keyspace.history import ACTIVE, DROPPING, Keyspace
from kvnode.shard.keyspace.leases import split_lease_name
from kvnode.shard.keyspace.requests import KeyRanges
from kvnode.shard.row_layout import DATA
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.shard.version import Version, decode_version
from kvnode.storage.memtable import Table
from kvnode.storage.store import successor
from kvnode.types import Span, Txn

SLICE_ROWS = 64
SLICE_LEASES = 256
SLICE_SIZE_BYTES = 64 * 1024
"""The limit on the data that is read in one event loop iteration."""


def name_of(txn: Txn) -> TransactionId:
    """Return the message that identifies a transaction."""
    return TransactionId(start=txn.start, id=txn.id)


def commit_of(txn: Txn, end: TxnOutcome) -> CommittedTransaction:
    """Return the message that describes a committed transaction."""
    return CommittedTransaction(
        transaction=name_of(txn), succeeded=end.succeeded, committed_at=end.committed_at
    )


def commits_of(state: StateMachine, unresolved: set[Txn]) -> list[CommittedTransaction]:
    """Return the commits that this shard has applied and that other shards still lack (invariant 10)."""
    tables = (state.transactions.unresolved_commits, state.transactions.early_commits)
    return [commit_of(txn, table[txn]) for table in tables for txn in sorted(table.keys() & unresolved)]


def votes_of(state: StateMachine) -> list[SnapshotVote]:
    """Return the votes of this shard for transactions that it has not resolved."""
    return [
        SnapshotVote(
            transaction=name_of(txn),
            anchor=vote.command.anchor,
            participants=len(vote.command.participants),
            matched=vote.matched,
        )
        for txn, vote in state.transactions.prepared.items()
    ]


def append_slice(chunk: BackupChunk, part: BackupChunk) -> None:
    """Append the keys of `part` to `chunk`, keeping the optional columns aligned with the keys."""
    for column, added in zip(optional_columns(chunk), optional_columns(part), strict=True):
        if added and not column:
            column.extend([0] * len(chunk.keys))
        elif column and not added:
            column.extend([0] * len(part.keys))
    chunk.MergeFrom(part)


class ShardSnapshot:
    """A point-in-time view of the keys of a shard that start with a prefix, and of their keyspaces.

    A keyspace that is being dropped is left out with its remaining keys, because the drop was acknowledged.
    An unfinished deletion counts as finished, because it can no longer fail (invariant 36).
    """

    def __init__(self, state: StateMachine, table: Table, prefix: bytes = b"") -> None:
        """Capture the current state of `state` and its `table`. Raises `CorruptRow`."""
        self._prefix = prefix
        self._lease_time_ms = state.expiry.lease_time_ms
        self._leases = dict(state.expiry.leases.active)
        self._lease_names = dict(state.expiry.names.by_lease)
        keyspaces = state.keyspaces.by_name.values()
        self._keyspaces = {
            keyspace.prefix: _saved_info(keyspace)
            for keyspace in keyspaces
            if keyspace.info.state != DROPPING
            and (keyspace.prefix.startswith(prefix) or prefix.startswith(keyspace.prefix))
        }
        self._removed_ranges = KeyRanges()
        self._removed_leases: dict[int, Interval] = {}
        self._removal_bounds = KeyRanges()
        """These ranges contain every removed key."""
        for keyspace in keyspaces:
            self._add_removed_keys(keyspace)
        self._position = DATA + prefix
        self._end = successor(self._position) or b""
        self._view = table.view()
        self._tree = table.newest_tree()
        self.missing = 0 if prefix else state.rows.keys
        """The number of keys not read yet. If it is not 0 at the end, the store has lost rows."""
        self._staged = {
            (txn, succeeded): (vote.index, effects_of(branch, state.rows, {}))
            for txn, vote in state.transactions.prepared.items()
            for succeeded, branch in ((True, vote.part.then), (False, vote.part.otherwise))
            if vote.matched or not succeeded
        }

    def _add_removed_keys(self, keyspace: Keyspace) -> None:
        deletion = keyspace.deletion
        if keyspace.info.state == DROPPING:
            self._removed_ranges.add(keyspace.prefix + b"\0", keyspace.end)
            self._removal_bounds.add(keyspace.prefix + b"\0", keyspace.end)
        elif deletion is not None and deletion.lease:
            self._removal_bounds.add(deletion.start, deletion.end)
            self._removed_leases[deletion.lease] = Interval(deletion.start, deletion.end)
        elif deletion is not None:
            for left in deletion.ranges:
                self._removed_ranges.add(left.start, left.end)
                self._removal_bounds.add(left.start, left.end)

    def next_rows(self, slices: int, size_bytes: int) -> Span:
        """Return the stored rows of the next slices, up to about `size_bytes`."""
        rows_max = slices * SLICE_ROWS
        span = Span(self._position, self._end, rows_max, rows_max + (size_bytes + SLICE_SIZE_BYTES >> 10))
        span.tree = self._tree
        return span

    def slices(self, commits: Iterable[CommittedTransaction]) -> Iterator[BackupChunk]:
        """Yield the keyspaces, and then the keys in order, with the transactions in `commits` applied.

        A snapshot can be read only once.
        """
        yield from self._keyspace_slices()
        keys: list[bytes] = []
        versions: list[Version] = []
        size = 0
        for count, (key, version) in enumerate(self._versions_with_commits(commits), 1):
            size += len(key) + len(version.value or b"")
            if version.value is not None and self._is_removed(key[1:], version):
                self._count(1)
            elif version.value is not None:
                self._count(1)
                keys.append(key[1:])
                versions.append(version)
            if count % SLICE_ROWS == 0 or size >= SLICE_SIZE_BYTES:
                self._position = key + b"\0"
                yield self._chunk(keys, versions)
                keys = []
                versions = []
                size = 0
        yield self._chunk(keys, versions)

    def _keyspace_slices(self) -> Iterator[BackupChunk]:
        found = {prefix: BackupKeyspace(info=info) for prefix, info in self._keyspaces.items()}
        for count, (lease, name) in enumerate(self._lease_names.items(), 1):
            prefix, etcd_id = split_lease_name(name)
            if prefix in self._keyspaces:
                if prefix not in found:
                    found[prefix] = BackupKeyspace(info=self._keyspaces[prefix])
                found[prefix].leases.append(
                    BackupLease(id=etcd_id, lease=lease, ttl_ms=self._lease_ttl_ms(lease))
                )
            if count % SLICE_LEASES == 0:
                yield BackupChunk(keyspaces=found.values())
                found = {}
        if found:
            yield BackupChunk(keyspaces=found.values())

    def _is_removed(self, key: bytes, version: Version) -> bool:
        within = self._removed_leases.get(version.lease)
        return self._removed_ranges.holds(key) or (within is not None and within.holds(key))

    def _staged_versions(self, commits: Iterable[CommittedTransaction]) -> dict[bytes, Version]:
        """Return the rows that the commits write, and add the keys that they create to `missing`."""
        written: dict[bytes, Version] = {}
        for commit in commits:
            txn = Txn(commit.transaction.start, commit.transaction.id)
            index, effects = self._staged.get((txn, commit.succeeded), (0, []))
            for effect in effects:
                if effect.key.startswith(self._prefix):
                    written[DATA + effect.key] = effect.staged_version(index, commit.committed_at)
                    self._count(
                        (effect.old is not None and effect.old.value is not None) - (effect.value is not None)
                    )
        return written

    def _versions_with_commits(
        self, commits: Iterable[CommittedTransaction]
    ) -> Iterable[tuple[bytes, Version]]:
        written = self._staged_versions(commits)
        if not written:
            return self._stored_versions(written)
        return heapq.merge(
            sorted(written.items(), key=itemgetter(0)), self._stored_versions(written), key=itemgetter(0)
        )

    def _stored_versions(self, replaced: dict[bytes, Version]) -> Iterator[tuple[bytes, Version]]:
        for key, row in self._view.scan(DATA + self._prefix, self._end):
            if key not in replaced:
                yield key, decode_version(row)

    def _count(self, keys: int) -> None:
        if not self._prefix:
            self.missing -= keys

    def _chunk(self, keys: list[bytes], versions: list[Version]) -> BackupChunk:
        if not keys:
            return BackupChunk()
        return BackupChunk(
            keys=keys,
            values=[version.value or b"" for version in versions],
            revisions=[version.revision for version in versions],
            create_revisions=[version.create_revision for version in versions],
            versions=[version.version for version in versions],
            hlcs=[version.hlc for version in versions],
            ttls_ms=[self._ttl_ms(version) for version in versions],
            leases=_unless_zeros([version.lease for version in versions]),
            keyspace_revisions=_unless_zeros([version.keyspace_revision for version in versions]),
            keyspace_create_revisions=_unless_zeros(
                [version.keyspace_create_revision for version in versions]
            ),
        )

    def _ttl_ms(self, version: Version) -> int:
        """Return the remaining TTL. A leased key gets the lease's full TTL, which its holder may rely on."""
        if version.lease:
            return self._lease_ttl_ms(version.lease)
        return max(1, version.expires - 1 - self._lease_time_ms) if version.expires else 0

    def _lease_ttl_ms(self, lease: int) -> int:
        return self._leases[lease].ttl_ms if lease in self._leases else 1


def _unless_zeros(column: list[int]) -> list[int]:
    return column if any(column) else []


def _saved_info(keyspace: Keyspace) -> KeyspaceInfo:
    info = KeyspaceInfo.FromString(keyspace.info.encode())
    return KeyspaceInfo(
        name=info.name,
        state=info.state,
        retention=info.retention,
        created=info.created,
        revision=info.revision + (keyspace.deletion is not None and info.state == ACTIVE),
        compacted=info.compacted,
        request_limits=info.request_limits,
        promoted_revision=info.promoted_revision,
    )
