"""Mutants of watches: what is told twice, never, or out of its order."""

from __future__ import annotations

from .mutant import Change, Mutant

AUDIENCE = "kvnode.watch.watcher_group"
CURSOR = "kvnode.watch.watcher"
SCAN = "kvnode.watch.scan"


def _mutant(name: str, story: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, story, ("watches",), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "watch-outlives-snapshot",
        "etcd #8411: a watch goes on over a snapshot as if nothing had happened.",
        AUDIENCE,
        "if not self.events.reaches(since):",
        "if False:",
    ),
    _mutant(
        "mark-overtakes-events",
        "etcd #15220: a mark says where the replica is, not where the watch is.",
        CURSOR,
        "position, pages = self.position,",
        "position, pages = behind(self._audience.applied),",
    ),
    _mutant(
        "no-mark-while-quiet",
        "etcd #17507: the marks of a watch without events get no further.",
        CURSOR,
        "position, pages = self.position,",
        "position, pages = self._position,",
    ),
    _mutant(
        "event-at-the-floor-lost",
        "etcd #18089: the entry that was forgotten last is taken to be there.",
        "kvnode.shard.event_buffer",
        "            self.floor = place\n",
        "            self.floor = place - 1\n",
    ),
    _mutant(
        "resume-skips-rest-of-entry",
        "python-etcd3 #729: a watch goes on behind the whole transaction that it stopped in.",
        CURSOR,
        "behind(token.revision, min(token.ordinal, WHOLE) or WHOLE)",
        "behind(token.revision)",
    ),
    _mutant(
        "resume-from-now",
        "etcd PR #4564: what happens while a watch moves to another node is left out.",
        CURSOR,
        "self._move_to(position_of(token))",
        "pass",
    ),
    _mutant(
        "resume-by-revision",
        "A transaction's event is placed at its revision, which is its vote's.",
        "kvnode.shard.row_layout",
        "self.events.add(self.applied + 1,",
        "self.events.add(index,",
    ),
    _mutant(
        "scan-shows-newer-rows",
        "A snapshot has rows that were written while it was read.",
        SCAN,
        " and version.place <= self.index:",
        ":",
    ),
    _mutant(
        "scan-loses-overwritten-rows",
        "A snapshot lacks the rows that were written before it came to them.",
        SCAN,
        "events.event(at).old if key >= self._next and",
        "None if",
    ),
    _mutant(
        "resume-forgets-snapshot",
        "A watch that was cut off among its rows goes on with events.",
        CURSOR,
        'if token.HasField("synced"):',
        "if False:",
    ),
    _mutant(
        "watch-begins-in-the-past",
        "A strong watch begins where its replica is, without asking the leader.",
        "kvnode.watch.start",
        "if is_linearizable or ",
        "if ",
    ),
    _mutant(
        "tentative-told-again",
        "Another replica repeats the tentative writes that a token names.",
        CURSOR,
        "        if self._group.filter.tentative:\n",
        "        if False:\n",
    ),
)
