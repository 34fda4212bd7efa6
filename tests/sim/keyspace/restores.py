"""Compares a restored keyspace with the history of the cluster that was lost (invariant 25)."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvapi.v1 import etcd_pb2 as pb
from kvcommon.backup_format import BackupFile
from kvcommon.keyspaces import prefix_of
from tests.sim.history import Violation

from .calls import Call
from .model import KEYSPACE, KeyspaceHistory, show

NO_REVISION_AGAIN = "a restored keyspace issues no revision again"
ALL_COMPACTED = "a restored keyspace counts all earlier revisions as compacted"
KEYS_KEPT = "a restored keyspace has the keys of one revision"


class LostKeyspace(NamedTuple):
    """The history and the calls of a keyspace in a lost cluster."""

    history: KeyspaceHistory
    calls: Sequence[Call]
    numbers: Iterator[int]


class Restore:
    """The keyspace in a backup, and the history that it was taken from."""

    def __init__(self, lost: KeyspaceHistory, backup: bytes) -> None:
        self.lost = lost
        chunks = list(BackupFile(io.BytesIO(backup)))
        saved = [keyspace for chunk in chunks for keyspace in chunk.keyspaces]
        self.leases = [lease.id for keyspace in saved for lease in keyspace.leases]
        self._revision = saved[0].info.revision
        prefix = prefix_of(KEYSPACE)
        self._unapplied = {
            key.removeprefix(prefix)
            for chunk in chunks
            for key, revision in zip(
                chunk.keys, chunk.keyspace_revisions or [0] * len(chunk.keys), strict=True
            )
            if key.startswith(prefix) and not revision
        }
        """The keys of transactions that were committed, but that the keyspace's shard had not applied."""

    def check(self, revision: int, compacted: int, keys: Sequence[pb.EtcdKeyValue]) -> Iterator[Violation]:
        """Yield what is wrong with the state in which the restored keyspace starts."""
        lost = self.lost
        issued = [revision, *(kv.mod_revision for kv in keys if kv.key in self._unapplied)]
        if min(issued) <= lost.revision:
            yield Violation(NO_REVISION_AGAIN, f"it has {issued}, but the lost one reached {lost.revision}")
        if compacted != revision:
            yield Violation(ALL_COMPACTED, f"it starts at {revision}, and is compacted up to {compacted}")
        found = [kv for kv in keys if kv.key not in self._unapplied]
        # A backup counts the revision of an unfinished deletion, which may then find no key.
        if self._revision in lost.empty_deletions and found == self._keys_at(self._revision - 1):
            return
        if found != (expected := self._keys_at(self._revision)):
            yield Violation(KEYS_KEPT, f"it has {show(*found)}, but {self._revision} had {show(*expected)}")

    def _keys_at(self, revision: int) -> list[pb.EtcdKeyValue]:
        return [kv for key, kv in sorted(self.lost.state(revision).items()) if key not in self._unapplied]
