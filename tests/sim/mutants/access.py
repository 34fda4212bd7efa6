"""Mutants of access control, which serve a caller that lacks a permission or has lost it."""

from __future__ import annotations

from .mutant import Change, Mutant

MUTANTS = (
    Mutant(
        "authorized-only-on-entry",
        "A waiting read is not reauthorized when its token is revoked.",
        ("access",),
        (Change("kvnode.api.auth.interceptor", "if self._authorizer.runs_to_completion:", "if True:"),),
    ),
    Mutant(
        "rules-only-from-the-leader",
        "Only the leader of shard 0 distributes the access rules, so one broken link keeps a revoked token "
        "valid.",
        ("access",),
        (Change("kvnode.peer.header", "header.map_epoch = self.map.epoch", "pass"),),
    ),
    Mutant(
        "fast-calls-not-authorized-again",
        "A call that waits on the fast path gets its response although its user has lost permission in the "
        "meantime.",
        ("access",),
        (Change("kvnode.api.auth.authorizer", "self._authenticator.active_calls.add(active)", "pass"),),
    ),
    Mutant(
        "callers-cached-across-changes",
        "A node keeps a token's cached permissions when the access rules change.",
        ("access",),
        (
            Change(
                "kvnode.security.authenticator",
                "        self._principals.clear()\n        if has_new_rules:",
                "        if has_new_rules:",
            ),
        ),
    ),
    Mutant(
        "fast-put-needs-only-read",
        "The fast path authorizes a put against the prefixes that the user may read.",
        ("access",),
        (
            Change(
                "kvnode.api.auth.authorizer",
                "caller.permissions.write",
                "caller.permissions.read",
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
                "    for item in (*request.then, *request.otherwise):\n        authorize_operation(",
                "    for item in request.then:\n        authorize_operation(",
            ),
        ),
    ),
    Mutant(
        "watch-outlives-its-role",
        "A running watch continues after its user loses permission to read its prefix.",
        ("access",),
        (
            Change(
                "kvnode.api.auth.authorizer",
                "not caller.permissions.reads_all_of(before.permissions)",
                "False",
            ),
        ),
    ),
    Mutant(
        "interrupted-write-called-refused",
        "A write is reported as a definite failure if its user loses permission while it is in the log.",
        ("access",),
        (Change("kvnode.api.auth.authorizer", "if policy.may_write(request):", "if False:"),),
    ),
    Mutant(
        "expired-tokens-accepted",
        "The expiry of a token is not checked.",
        ("access",),
        (Change("kvnode.security.authenticator", "if now >= caller.expires:", "if False:"),),
    ),
)
