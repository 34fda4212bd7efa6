"""Mutants of access control, which serve a caller that lacks a permission or has lost it."""

from __future__ import annotations

from .mutant import Change, Mutant

AUTHORIZATION = "kvnode.api.auth.authorization"
AUTHORIZE_AGAIN = "        try:\n            self.caller = self._authorizer.reauthorize(\n"
OWNERSHIP = "kvnode.api.auth.ownership"

MUTANTS = (
    Mutant(
        "authorized-only-on-entry",
        "A waiting read is not reauthorized when its token is revoked.",
        ("access",),
        (
            Change("kvnode.api.auth.interceptor", "if self._authorizer.runs_to_completion:", "if True:"),
            Change(
                AUTHORIZATION,
                AUTHORIZE_AGAIN,
                "        from kvnode.api.methods import may_write\n"
                "        if self._request is not None and not may_write(self._request):\n"
                "            return\n" + AUTHORIZE_AGAIN,
            ),
        ),
    ),
    Mutant(
        "rules-only-from-the-leader",
        "Only the leader of shard 0 distributes the access rules, so one broken link keeps a revoked token "
        "valid.",
        ("access",),
        (Change("kvnode.peer.header", "map_epoch=self.map_epoch,", ""),),
    ),
    Mutant(
        "writes-not-authorized-again",
        "A waiting write gets its response although its user has lost permission in the meantime.",
        ("access",),
        (
            Change(
                AUTHORIZATION,
                AUTHORIZE_AGAIN,
                "        from kvnode.api.methods import may_write\n"
                "        if may_write(self._request):\n"
                "            return\n" + AUTHORIZE_AGAIN,
            ),
        ),
    ),
    Mutant(
        "forwarded-access-epoch-not-checked",
        "A node serves a forwarded request that the entry node has authorized by outdated access rules.",
        ("access",),
        (
            Change(
                "kvnode.peer.relay_server", "if self._access_epoch < self._session.access_epoch:", "if False:"
            ),
        ),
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
        "put-needs-only-read",
        "A put is authorized against the prefixes that the user may read.",
        ("access",),
        (
            Change(
                "kvnode.api.auth.policy",
                "request: PutRequest) -> None:\n    _write(",
                "request: PutRequest) -> None:\n    _read(",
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
                "for item in request.then + request.otherwise:",
                "for item in request.then:",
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
        (Change("kvnode.api.auth.authorizer", "if may_write(request):", "if False:"),),
    ),
    Mutant(
        "expired-tokens-accepted",
        "The expiry of a token is not checked.",
        ("access",),
        (Change("kvnode.security.authenticator", "if now >= caller.expires:", "if False:"),),
    ),
    Mutant(
        "request-ids-shared-by-users",
        "A request id is bound neither to its user nor to its keys, so another user gets its stored result.",
        ("hostile-tenant",),
        (Change(OWNERSHIP, "    if request_id is not None:\n", "    if False:\n"),),
    ),
    Mutant(
        "reservation-ids-shared-by-users",
        "A reservation id is not bound to its user, so another user can release the reservation.",
        ("hostile-tenant",),
        (Change(OWNERSHIP, "% (owner, chosen)", "% (0, chosen)"),),
    ),
    Mutant(
        "results-evicted-across-users",
        "A full shard evicts the longest idle session of any user, so one user can evict all results.",
        ("hostile-tenant",),
        (
            Change(
                "kvnode.shard.client_sessions",
                "self._evict(max(self._users.values(), key=_by_size))",
                "self._evict(next(iter(self._sessions.values())).user)",
            ),
        ),
    ),
)
