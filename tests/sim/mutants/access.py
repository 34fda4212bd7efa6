"""Mutants of access control: answers and writes for a caller who lacks the right, or has lost it."""

from __future__ import annotations

from .mutant import Change, Mutant

MUTANTS = (
    Mutant(
        "authorized-only-on-entry",
        "A read that waits is not authorized again when its token is revoked.",
        ("access",),
        (Change("kvnode.api.auth.interceptor", "if self._judge.runs_to_completion:", "if True:"),),
    ),
    Mutant(
        "rules-only-from-the-leader",
        "Only the leader of shard 0 spreads the access rules, so one cut link keeps a revoked token valid.",
        ("access",),
        (Change("kvnode.peer.header", "envelope.map_epoch = self.map.epoch", "pass"),),
    ),
    Mutant(
        "fast-calls-not-authorized-again",
        "A call that waits on the fast path is answered although its user has lost the right meanwhile.",
        ("access",),
        (Change("kvnode.api.auth.authorizer", "self._guard.active_calls.add(active)", "pass"),),
    ),
    Mutant(
        "callers-cached-across-changes",
        "A node keeps the rights that it has once looked up for a token when the rules change.",
        ("access",),
        (
            Change(
                "kvnode.security.authenticator",
                "        self._known.clear()\n        if has_new_rules:",
                "        if has_new_rules:",
            ),
        ),
    ),
    Mutant(
        "fast-put-needs-only-read",
        "The fast path's own check of a put looks at the prefixes that the user may read.",
        ("access",),
        (
            Change(
                "kvnode.api.auth.authorizer",
                "put.key.startswith(caller.rights.write)",
                "put.key.startswith(caller.rights.read)",
            ),
        ),
    ),
    Mutant(
        "else-branch-not-authorized",
        "Only the first branch of a transaction is authorized.",
        ("access",),
        (
            Change(
                "kvnode.api.auth.policy",
                "    for one in (*request.then, *request.otherwise):\n        operation(",
                "    for one in request.then:\n        operation(",
            ),
        ),
    ),
    Mutant(
        "watch-outlives-its-role",
        "A running watch continues when its user may no longer read its prefix.",
        ("access",),
        (Change("kvnode.api.auth.authorizer", "not caller.rights.reads_all_of(before.rights)", "False"),),
    ),
    Mutant(
        "interrupted-write-called-refused",
        "A write whose user loses the right while it is in the log is reported as refused.",
        ("access",),
        (Change("kvnode.api.auth.authorizer", "if permissions.may_write(request):", "if False:"),),
    ),
    Mutant(
        "expired-tokens-accepted",
        "The expiry of a token is not checked.",
        ("access",),
        (Change("kvnode.security.authenticator", "if now >= caller.expires:", "if False:"),),
    ),
)
