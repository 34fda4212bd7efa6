"""Mutants that produce inconsistent, incomplete or misdated backups."""

from __future__ import annotations

from .mutant import Change, Mutant

PARTICIPANT = "kvnode.backup.participant"


def _mutant(name: str, description: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, description, ("backup",), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "backup-shard-by-shard",
        "A backup captures each shard at a different time (YugabyteDB issue 2086).",
        PARTICIPANT,
        "commits_paused = True",
        "commits_paused = False",
    ),
    _mutant(
        "backup-drops-prepared",
        "A backup omits a committed transaction from the shards that have not applied it yet.",
        PARTICIPANT,
        "response.commits.extend(commits_of(replica.machine, unresolved))",
        "pass",
    ),
    _mutant(
        "backup-drops-undecided",
        "A backup omits a transaction that was acknowledged after its votes and has no decision yet.",
        "kvnode.backup.coordinator",
        "own[0].participants)) is not None",
        "own[0].participants)) is not None and False",
    ),
    _mutant(
        "backup-from-deposed-leader",
        "A partitioned leader contributes its stale state to a backup.",
        PARTICIPANT,
        "await self._confirm(pause.terms)",
        "pass",
    ),
    _mutant(
        "backup-from-new-leader",
        "A new leader contributes its state before it has applied the writes that its predecessor "
        "acknowledged.",
        PARTICIPANT,
        " and leader.has_committed_in_term(replica.raft)",
        "",
    ),
    _mutant(
        "backup-dated-by-hybrid-clock",
        "A backup takes its date from the HLC, so a clock that was once ahead misdates all later backups.",
        "kvnode.backup.coordinator",
        "hlc, self.wall_ms())",
        "hlc, hlc >> 16)",
    ),
    _mutant(
        "backup-misses-flush",
        "A backup omits the rows of the memtable that is being flushed.",
        "kvnode.storage.memtable",
        "{**(self._frozen or {}), **self._memory}",
        "{**self._memory}",
    ),
)
