"""Mutants of keyspaces: their revisions and history, etcd's requests, leases, locks and watches."""

from __future__ import annotations

from .mutant import Change, Mutant

HISTORY = "kvnode.shard.keyspace.history"
VIEW = "kvnode.shard.keyspace.view"
OPERATIONS = "kvnode.etcd.operations"
WATCH = "kvnode.etcd.watch"
WATCHER = "kvnode.etcd.watcher"


def _mutant(name: str, description: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, description, ("keyspaces",), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "empty-write-takes-a-revision",
        "A request that changes no key raises the keyspace's revision.",
        "kvnode.shard.keyspace.commands",
        "        written: dict[bytes, None] = {}\n",
        "        written: dict[bytes, None] = {}\n        keyspace.info.revision += not evaluation.writes\n",
    ),
    _mutant(
        "eventual-writes-bypass-history",
        "An eventual write changes a key of a keyspace without a revision.",
        "kvnode.shard.state_machine",
        "if keyspace is None or not (existed or value is not None):",
        "if keyspace is None or node or not (existed or value is not None):",
    ),
    _mutant(
        "keyspace-counter-not-flushed",
        "A keyspace's row is written only once, so a restart or a snapshot takes its revision back.",
        HISTORY,
        "if self._table.get(KEYSPACE + name.encode()) != row:",
        "if self._table.get(KEYSPACE + name.encode()) is None:",
    ),
    _mutant(
        "compaction-deletes-its-revision",
        "A compaction also deletes the changes of its own revision, which a watch may still ask for (etcd "
        "issue 18089).",
        HISTORY,
        "info.compacted = max(info.compacted, info.oldest_revision + 1)",
        "info.compacted = max(info.compacted, info.oldest_revision)",
    ),
    _mutant(
        "past-range-takes-last-change",
        "A range at a past revision undoes only the latest change of each key.",
        VIEW,
        "if self.next <= key < self.end and key not in self._replaced:",
        "if self.next <= key < self.end:",
    ),
    _mutant(
        "slices-see-later-writes",
        "A range that takes several slices shows the writes that were applied between them.",
        VIEW,
        "if self._seen == current:",
        "if self._seen == current or (self.cost and self._seen == self._revision):",
    ),
    _mutant(
        "etcd-range-skips-read-index",
        "A linearizable range is served from the local replica without a read index.",
        "kvnode.etcd.dispatch",
        "return not request.range.serializable",
        "return False",
    ),
    _mutant(
        "etcd-retry-gets-new-id",
        "A node retries an etcd write with a new request id, although it may have been executed.",
        OPERATIONS,
        "if is_expired:  #",
        "if True:  #",
    ),
    _mutant(
        "etcd-lease-ends-in-batches",
        "The keys of a keyspace's lease are deleted in batches, like those of a native lease.",
        "kvnode.shard.expiry",
        "count_max = limits.KEYSPACE_WRITE_ROWS_MAX",
        "count_max = limits.EXPIRE_MAX",
    ),
    _mutant(
        "etcd-lock-ignores-the-queue",
        "A lock is granted after the first wakeup, although an earlier candidate may remain.",
        "kvnode.etcd.locks",
        "while (found := await _range(session, earlier)).kvs:",
        "if (found := await _range(session, earlier)).kvs:",
    ),
    _mutant(
        "etcd-watch-splits-revision",
        "A full response ends in the middle of a revision.",
        WATCHER,
        "if new.keyspace_revision > batch.revision and is_full(len(batch.changes), batch.size_bytes):\n"
        "                batch.revision = new.keyspace_revision - 1\n",
        "if is_full(len(batch.changes), batch.size_bytes):\n",
    ),
    _mutant(
        "etcd-watch-repeats-a-revision",
        "A watch from the past starts one revision too early.",
        WATCHER,
        "self._revision = max(0, start_revision - 1)",
        "self._revision = max(0, start_revision - 2)",
    ),
    _mutant(
        "etcd-watch-skips-compacted",
        "A watch that has fallen behind a compaction continues without the deleted events.",
        WATCHER,
        "if self._revision < info.revision and self._revision + 1 < info.compacted:",
        "if False:",
    ),
    _mutant(
        "etcd-progress-overtakes-events",
        "A progress request is answered at once, whatever the watches have left to send (etcd issue 15220).",
        WATCH,
        "revision = min(complete, default=self._reached)",
        "revision = self._reached",
    ),
    _mutant(
        "etcd-header-overtakes-events",
        "A watch that is catching up reports the keyspace's newest revision in its headers.",
        WATCH,
        "        revision = self._complete(watch)\n",
        "        revision = max(self._complete(watch), self._reached)\n",
    ),
)
