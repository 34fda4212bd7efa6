"""A snapshot of one shard's keys at an applied index, which can be read while the shard keeps running."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from operator import itemgetter

from kvapi.v1.backup_pb2 import BackupChunk
from kvapi.v1.backup_peer_pb2 import CommittedTransaction, SnapshotVote
from kvapi.v1.two_phase_commit_pb2 import TransactionId
from kvnode.shard.evaluate import Write, effects_of
from kvnode.shard.row_layout import DATA
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.shard.version import Version, decode_version, encode_version
from kvnode.storage.memtable import Table
from kvnode.storage.store import Row, successor
from kvnode.types import Txn

SLICE_ROWS = 64
SLICE_SIZE_BYTES = 64 * 1024
"""The limit on the data that is read in one event loop iteration."""


def commit_of(txn: Txn, end: TxnOutcome) -> CommittedTransaction:
    """Return the message that describes a committed transaction."""
    name = TransactionId(start=txn.start, id=txn.id)
    return CommittedTransaction(transaction=name, succeeded=end.succeeded, committed_at=end.committed_at)


def commits_of(state: StateMachine) -> list[CommittedTransaction]:
    """Return the commits that this shard anchors and that a participant may still lack (invariant 10)."""
    return [commit_of(txn, end) for txn, end in state.transactions.unresolved_commits.items()]


def votes_of(state: StateMachine) -> list[SnapshotVote]:
    """Return the votes of this shard for transactions that it has not resolved."""
    return [
        SnapshotVote(
            transaction=TransactionId(start=txn.start, id=txn.id),
            anchor=vote.command.anchor,
            participants=len(vote.command.participants),
            matched=vote.matched,
        )
        for txn, vote in state.transactions.prepared.items()
    ]


def append_slice(chunk: BackupChunk, part: BackupChunk) -> None:
    """Append the keys of `part` to `chunk`, keeping the optional lease column aligned with the keys."""
    if part.leases and not chunk.leases:
        chunk.leases.extend([0] * len(chunk.keys))
    chunk.MergeFrom(part)
    if chunk.leases and not part.leases:
        chunk.leases.extend([0] * len(part.keys))


class ShardSnapshot:
    """A point-in-time view of the keys of a shard that start with a prefix."""

    def __init__(self, state: StateMachine, table: Table, prefix: bytes = b"") -> None:
        """Capture the current state of `state` and its `table`. Raises `CorruptRow`."""
        self._prefix = prefix
        self._lease_time_ms = state.expiry.lease_time_ms
        self._leases = dict(state.expiry.leases.active)
        self._rows = table.view(DATA + prefix, successor(DATA + prefix) or b"")
        self.missing = 0 if prefix else state.keys
        """The number of keys not read yet. If it is not 0 at the end, the store has lost rows."""
        self._staged = {
            (txn, succeeded): (vote.index, effects_of(branch, state, {}))
            for txn, vote in state.transactions.prepared.items()
            for succeeded, branch in ((True, vote.part.then), (False, vote.part.otherwise))
            if vote.matched or not succeeded
        }

    def slices(self, commits: Iterable[CommittedTransaction]) -> Iterator[BackupChunk]:
        """Yield the keys in order, with the writes of the prepared transactions in `commits` applied.

        A snapshot can be read only once.
        """
        keys: list[bytes] = []
        versions: list[Version] = []
        size = 0
        for count, (key, row) in enumerate(self._rows_with_commits(commits), 1):
            version = decode_version(row)
            size += len(key) + len(row)
            if version.value is not None:
                keys.append(key[1:])
                versions.append(version)
            if count % SLICE_ROWS == 0 or size >= SLICE_SIZE_BYTES:
                yield self._chunk(keys, versions)
                keys = []
                versions = []
                size = 0
        yield self._chunk(keys, versions)

    def _rows_with_commits(self, commits: Iterable[CommittedTransaction]) -> Iterable[Row]:
        written: dict[bytes, bytes] = {}
        for commit in commits:
            txn = Txn(commit.transaction.start, commit.transaction.id)
            index, effects = self._staged.get((txn, commit.succeeded), (0, []))
            for effect in effects:
                if effect.key.startswith(self._prefix):
                    written[DATA + effect.key] = _row(effect, index, commit.committed_at)
                    self._count(
                        (effect.old is not None and effect.old.value is not None) - (effect.value is not None)
                    )
        if not written:
            return self._rows
        return heapq.merge(
            sorted(written.items()), (row for row in self._rows if row[0] not in written), key=itemgetter(0)
        )

    def _count(self, keys: int) -> None:
        if not self._prefix:
            self.missing -= keys

    def _chunk(self, keys: list[bytes], versions: list[Version]) -> BackupChunk:
        if not keys:
            return BackupChunk()
        self._count(len(keys))
        leases = [version.lease for version in versions]
        return BackupChunk(
            keys=keys,
            values=[version.value or b"" for version in versions],
            revisions=[version.revision for version in versions],
            create_revisions=[version.create_revision for version in versions],
            versions=[version.version for version in versions],
            hlcs=[version.hlc for version in versions],
            ttls_ms=[self._ttl_ms(version) for version in versions],
            leases=leases if any(leases) else [],
        )

    def _ttl_ms(self, version: Version) -> int:
        """Return the remaining TTL. A leased key gets the lease's full TTL, which its holder may rely on."""
        if version.lease:
            return self._leases[version.lease].ttl_ms if version.lease in self._leases else 1
        return max(1, version.expires - 1 - self._lease_time_ms) if version.expires else 0


def _row(effect: Write, revision: int, hlc: int) -> bytes:
    old = effect.old
    expires, lease = effect.lifetime
    created, version = (
        (old.create_revision, old.version + 1) if old and old.value is not None else (revision, 1)
    )
    hlc = max(hlc, old.hlc + 1 if old else 0)
    return encode_version(revision, created, version, hlc, revision, "", 0, effect.value, expires, lease)
