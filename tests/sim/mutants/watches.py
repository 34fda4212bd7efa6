"""Mutants that make watches repeat, skip or reorder events."""

from __future__ import annotations

from .mutant import Change, Mutant

WATCHER_GROUP = "kvnode.watch.watcher_group"
WATCHER = "kvnode.watch.watcher"
SCAN = "kvnode.watch.scan"


def _mutant(name: str, description: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, description, ("resumes", "watches"), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "watch-outlives-snapshot",
        "A watch continues across an installed snapshot and skips the events that it covers (etcd issue "
        "8411).",
        WATCHER_GROUP,
        "if not self.events.reaches(since):",
        "if False:",
    ),
    _mutant(
        "mark-overtakes-events",
        "A progress notification reports the replica's position instead of the watch's (etcd issue 15220).",
        WATCHER,
        "cursor = self._cursor\n        pages =",
        "cursor = (position_after(self._watchers.applied), 0)\n        pages =",
    ),
    _mutant(
        "no-mark-while-quiet",
        "The progress notifications of a watch without events do not advance (etcd issue 17507).",
        WATCHER,
        "cursor = self._cursor\n        pages =",
        "cursor = (self._position, self._voted)\n        pages =",
    ),
    _mutant(
        "event-at-the-floor-lost",
        "The event buffer treats the most recently evicted entry as still available (etcd issue 18089).",
        "kvnode.shard.event_buffer",
        "            self.floor = place\n",
        "            self.floor = place - 1\n",
    ),
    _mutant(
        "resume-skips-rest-of-entry",
        "A watch that stopped within a transaction resumes after the whole transaction (python-etcd3 issue "
        "729).",
        WATCHER,
        "position_after(token.revision, min(token.ordinal, ORDINAL_MAX) or ORDINAL_MAX)",
        "position_after(token.revision)",
    ),
    _mutant(
        "resume-from-now",
        "A watch that moves to another node misses the events that occur in the meantime (etcd pull request "
        "4564).",
        WATCHER,
        "self._move_to((position_of(token), _voted_of(token)))",
        "pass",
    ),
    _mutant(
        "resume-by-revision",
        "A transaction's events are ordered by their revision, which is the index of the prepare instead of "
        "the commit.",
        "kvnode.shard.row_writer",
        "self.events.add(rows.index,",
        "from kvnode.shard.version import decode_version\n"
        "        self.events.add(decode_version(row).revision,",
    ),
    _mutant(
        "scan-shows-newer-rows",
        "A watch's snapshot includes rows that were written during the scan.",
        SCAN,
        " and self._contains(version):",
        ":",
    ),
    _mutant(
        "scan-loses-overwritten-rows",
        "A watch's snapshot omits rows that were overwritten before the scan reached them.",
        SCAN,
        "self._replaced_by(offset) if key >= self._next and",
        "None if",
    ),
    _mutant(
        "resume-forgets-snapshot",
        "A watch that was interrupted during its snapshot resumes with events and skips the remaining rows.",
        WATCHER,
        "if token.synced is not None:",
        "if False:",
    ),
    _mutant(
        "watch-begins-in-the-past",
        "A strong watch starts at its replica's position without asking the leader for a read index.",
        "kvnode.watch.start",
        "if is_linearizable or ",
        "if ",
    ),
    _mutant(
        "tentative-told-again",
        "After a watch resumes, the new replica repeats the tentative writes that the resume token covers.",
        WATCHER,
        "        if self._group.filter.tentative:\n",
        "        if False:\n",
    ),
    Mutant(
        "write-overtakes-transaction",
        "A watch delivers a transaction over shards when it is applied, after writes that followed its "
        "acknowledgement.",
        ("recovery", "write-order", "watches"),
        (
            Change(WATCHER, "moved = history.vote_positions(commits, first, end)", "moved = {}"),
            Change(
                WATCHER,
                "before_vote = position_after(vote - 1) if vote else applied",
                "before_vote = applied",
            ),
        ),
    ),
)
