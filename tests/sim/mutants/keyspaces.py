"""Mutants of keyspaces: their revisions and history, etcd's requests, leases, locks and watches.

The later ones concern permissions, drops, restores and full disks, which have their own scenarios.
"""

from __future__ import annotations

from .mutant import Change, Mutant

HISTORY = "kvnode.shard.keyspace.history"
VIEW = "kvnode.shard.keyspace.view"
COMMANDS = "kvnode.shard.keyspace.commands"
POLICY = "kvnode.api.auth.policy"
RESTORE = "kvnode.backup.restore"
OPERATIONS = "kvnode.etcd.operations"
WATCH = "kvnode.etcd.watch"
WATCHER = "kvnode.etcd.watcher"


def _mutant(
    name: str, description: str, module: str, old: str, new: str, scenario: str = "keyspaces"
) -> Mutant:
    return Mutant(name, description, (scenario,), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "empty-write-takes-a-revision",
        "A request that changes no key raises the keyspace's revision.",
        COMMANDS,
        "        written: dict[bytes, None] = {}\n",
        "        written: dict[bytes, None] = {}\n        keyspace.info.revision += not evaluation.writes\n",
    ),
    _mutant(
        "eventual-writes-bypass-history",
        "An eventual write changes a key of a keyspace without a revision.",
        "kvnode.shard.row_writer",
        "if keyspace is None or not (existed or value is not None):",
        "if keyspace is None or node or not (existed or value is not None):",
    ),
    _mutant(
        "keyspace-counter-not-flushed",
        "A keyspace's row is written only once, so a restart or a snapshot takes its revision back.",
        HISTORY,
        "if row != keyspace.stored_row:",
        "if not keyspace.stored_row:",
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
        "kvnode.shard.keyspace.change_index",
        "changed = _first_after(since, records, low, last)",
        "changed = _first_after(since, records, last, last)",
    ),
    _mutant(
        "slices-see-later-writes",
        "A range ignores the history, so it shows the writes that were applied between its slices.",
        VIEW,
        "return not self._is_applying and self._seen < self._keyspace.info.revision",
        "return False",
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
        "    def command(self) -> Command:",
        "    def advance(self) -> None:\n"
        "        if self._own_id is not None and self.retries is not None:\n"
        "            self._writes.end(self._own_id)\n"
        "            self._own_id = self._write.request = self._writes.begin(self._own_id.owner)\n"
        "        super().advance()\n\n"
        "    def command(self) -> Command:",
    ),
    _mutant(
        "etcd-lease-ends-in-batches",
        "The keys of a keyspace's lease are deleted in batches, like those of a native lease.",
        "kvnode.shard.expiry",
        "        if name is not None:\n",
        "        if False:\n",
    ),
    _mutant(
        "reads-see-unfinished-deletion",
        "A serializable or a running read shows the keys that a deletion in steps has left so far.",
        "kvnode.shard.keyspace.deletion",
        "if start < deletion.end and (end is None or deletion.start < end):",
        "if False:",
    ),
    _mutant(
        "restart-unlocks-unfinished-deletion",
        "After a restart or a snapshot, other writes join the revision of a deletion in steps.",
        "kvnode.shard.state_machine",
        "            if keyspace.deletion is not None:\n",
        "            if False:\n",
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
    _mutant(
        "etcd-put-needs-only-read",
        "An etcd put is authorized against the prefixes that the user may read.",
        POLICY,
        "for key in footprint.puts:\n        _write(",
        "for key in footprint.puts:\n        _read(",
        "keyspace-access",
    ),
    _mutant(
        "etcd-range-authorized-by-its-start",
        "Only the first key of a range is authorized.",
        POLICY,
        'if not covers(prefixes, start, end):\n                raise denied(caller, f"{action}',
        "if not any(start.startswith(own) or own.startswith(start) for own in prefixes):\n"
        '                raise denied(caller, f"{action}',
        "keyspace-access",
    ),
    _mutant(
        "etcd-watch-not-authorized",
        "Any user may watch any key of a keyspace.",
        WATCH,
        "authorizer.authorize(caller, request)",
        "pass",
        "keyspace-access",
    ),
    Mutant(
        "etcd-watch-outlives-its-token",
        "A running etcd watch continues after its user has lost the permission.",
        ("keyspace-access",),
        (Change(WATCH, "with call:", "if call:"), Change(WATCH, "authorization.check_if_outdated()", "pass")),
    ),
    _mutant(
        "etcd-leases-have-no-owner",
        "A user with a part of a keyspace may revoke another user's lease, and so delete its keys.",
        POLICY,
        "request.own_leases_only = not prefix.startswith(permissions.write)",
        "request.own_leases_only = False",
        "keyspace-access",
    ),
    _mutant(
        "interrupted-etcd-write-called-denied",
        "An etcd write is reported as denied if its user loses permission while it is in the log.",
        "kvnode.api.methods",
        "return is_logged(request) or request.lease_keep_alive is not None",
        "return False",
        "keyspace-access",
    ),
    _mutant(
        "drop-keeps-history",
        "A drop leaves the stored changes behind, where the next keyspace of that name finds them.",
        COMMANDS,
        "if keyspace.info.state != DROPPING or keyspace.has_expendable(self._now, True):",
        "if keyspace.info.state != DROPPING:",
        "keyspace-drops",
    ),
    _mutant(
        "drop-keeps-leases",
        "A drop leaves the keyspace's leases behind.",
        COMMANDS,
        " and self._drop_leases(keyspace, count_max):",
        ":",
        "keyspace-drops",
    ),
    _mutant(
        "dropped-keyspace-serves-reads",
        "A keyspace serves reads while it is being dropped.",
        OPERATIONS,
        "FOLLOWING if request.importing else ACTIVE",
        "FOLLOWING if request.importing else 0",
        "keyspace-drops",
    ),
    _mutant(
        "cluster-id-survives-a-drop",
        "A keyspace that is created again has the old cluster id, although its revisions start again.",
        HISTORY,
        "(self.prefix, self.info.created, generation)",
        "(self.prefix, 0, generation)",
        "keyspace-drops",
    ),
    _mutant(
        "restored-keyspace-continues-at-the-backup",
        "A restored keyspace issues the revisions again that the lost cluster issued after the backup.",
        RESTORE,
        "self._first_unused(info) + 1",
        "info.revision + 1",
        "keyspace-restore",
    ),
    _mutant(
        "restored-keyspace-not-compacted",
        "A restore skips revisions without marking them as compacted, so caches keep the lost writes.",
        HISTORY,
        "info.revision = info.compacted = revision",
        "info.revision = revision",
        "keyspace-restore",
    ),
    _mutant(
        "restored-keys-lose-their-revisions",
        "A restore gives each key a new create revision, which reorders the candidates of a lock.",
        RESTORE,
        "in_keyspace[1] or new.keyspace_revision",
        "new.keyspace_revision",
        "keyspace-restore",
    ),
    _mutant(
        "full-disk-keeps-history",
        "A full shard keeps its history, so deleting keys frees no space.",
        "kvnode.runtime.shard_gc",
        "not self._space.majority_has_disk_space(replica)",
        "False",
        "keyspace-space",
    ),
    _mutant(
        "full-store-rejects-etcd-deletes",
        "An etcd delete counts as a write that adds data.",
        "kvnode.shard.keyspace.kinds",
        '"delete_range": Kind(Access.READ_ANY, Growth.FREES)',
        '"delete_range": Kind(Access.READ_ANY, Growth.ADDS)',
        "keyspace-space",
    ),
    _mutant(
        "history-uses-up-the-reserve",
        "A large delete on a full store copies all its values into the history, so that no flush fits.",
        HISTORY,
        "if old is not None and not self._space.take(",
        "if False and not self._space.take(",
        "keyspace-space",
    ),
    _mutant(
        "revision-overtakes-transaction",
        "A transaction over shards locks only its keys, so later requests for other keys overtake it.",
        "kvnode.shard.evaluate",
        "writes[revision_lock] = None",
        "pass",
    ),
)
