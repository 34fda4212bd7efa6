"""Mutants of backups: files that are no moment of the cluster."""

from __future__ import annotations

from .mutant import Change, Mutant

CUTS = "kvnode.backup.participant"


def _mutant(name: str, story: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, story, ("backup",), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "backup-shard-by-shard",
        "yugabyte #2086: each shard is taken at a moment of its own.",
        CUTS,
        "holds_commit = True",
        "holds_commit = False",
    ),
    _mutant(
        "backup-drops-prepared",
        "What is committed, and not applied in all shards, is left out there.",
        CUTS,
        "response.commits.extend(commits_of(replica.machine))",
        "pass",
    ),
    _mutant(
        "backup-from-deposed-leader",
        "A leader that was cut off gives its old state.",
        CUTS,
        "await self._confirm(hold.terms)",
        "pass",
    ),
    _mutant(
        "backup-from-new-leader",
        "A new leader gives its state before it has applied what the last one answered.",
        CUTS,
        " and leader.has_committed_in_term(replica.raft)",
        "",
    ),
    _mutant(
        "backup-dated-by-hybrid-clock",
        "A clock that was once ahead dates all later backups.",
        "kvnode.backup.coordinator",
        "node.map, hlc, node.ports.wall_ms())",
        "node.map, hlc, hlc >> 16)",
    ),
    _mutant(
        "backup-misses-flush",
        "What is being flushed is neither in memory nor in the store.",
        "kvnode.storage.memtable",
        "{**(self._frozen or {}), **self._memory}",
        "{**self._memory}",
    ),
)
