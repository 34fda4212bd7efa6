"""Mutants of access control: answers for a caller whose token is revoked."""

from __future__ import annotations

from .mutant import Change, Mutant

MUTANTS = (
    Mutant(
        "authorized-only-on-entry",
        "A read that waits is not authorized again when its token is revoked.",
        ("access",),
        (Change("kvnode.api.door", "if self._judge.runs_to_completion:", "if True:"),),
    ),
    Mutant(
        "rules-only-from-the-leader",
        "Only the leader of shard 0 spreads the access rules, so one cut link keeps a revoked token valid.",
        ("access",),
        (Change("kvnode.runtime.envelope", "envelope.map_epoch = self.map.epoch", "pass"),),
    ),
)
