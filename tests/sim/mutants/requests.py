"""Mutants of request deduplication, forwarding and error reporting."""

from __future__ import annotations

from .mutant import Change, Mutant

SESSIONS = "kvnode.shard.client_sessions"
MACHINE = "kvnode.shard.state_machine"
LOCAL = "kvnode.routing.local_replicas"

MUTANTS = (
    Mutant(
        "requests-not-remembered",
        "A shard ignores the recorded result of a request id, so a retry is executed again.",
        ("partitions", "transactions", "mixed"),
        (
            Change(
                SESSIONS,
                'use a new id")\n',
                'use a new id")\n        return None\n',
            ),
        ),
    ),
    Mutant(
        "request-name-lost-when-forwarded",
        "A forwarded write loses its request id, so a retry through another node is executed again.",
        ("partitions", "mixed", "crashes"),
        (
            Change(
                "kvnode.api.kv_service",
                "            self._request = request\n",
                "            if context.hops and isinstance(request, (PutRequest, DeleteRequest)):\n"
                "                request.request = None\n"
                "            self._request = request\n",
            ),
        ),
    ),
    Mutant(
        "forgotten-requests-run-again",
        "A request whose result has been evicted from its client session is treated as new.",
        ("transactions", "mixed", "partitions"),
        (
            Change(
                SESSIONS,
                "request.sequence > session.forgotten and request.started",
                "request.started",
            ),
        ),
    ),
    Mutant(
        "sessions-forgotten-without-horizon",
        "A shard evicts a client session without advancing its horizon, so the client's late retries are "
        "executed again.",
        ("transactions", "mixed", "partitions"),
        (
            Change(
                SESSIONS,
                "self.horizon = max(self.horizon, self._drop(next(iter(self._sessions))).active_at)",
                "self._drop(next(iter(self._sessions)))",
            ),
            Change(
                SESSIONS,
                "user.horizon = max(user.horizon, self._drop(next(iter(user.sessions))).active_at)",
                "self._drop(next(iter(user.sessions)))",
            ),
        ),
    ),
    Mutant(
        "sessions-expire-by-local-clock",
        "Each replica expires client sessions by its own clock instead of the entry's timestamp.",
        ("transactions", "mixed", "clocks"),
        (
            Change(
                SESSIONS,
                "from collections import OrderedDict\n",
                "import asyncio\nfrom collections import OrderedDict\n",
            ),
            Change(
                SESSIONS,
                "        self.time = max(self.time, now)\n",
                "        local = int((1_700_000_000 + asyncio.get_running_loop().time()) * 1000) << 16\n"
                "        self.time = max(self.time, now, local)\n",
            ),
        ),
    ),
    Mutant(
        "timeout-called-failure",
        "A write that times out while its entry is in the log is reported as a definite failure.",
        ("partitions", "crashes", "mixed"),
        (
            Change(
                LOCAL,
                'return OutcomeUnknown(\n            f"shard {replica.shard}: the deadline',
                'return DeadlineExpired(\n            f"shard {replica.shard}: the deadline',
            ),
        ),
    ),
    Mutant(
        "lost-forward-called-failure",
        "A forwarded write is reported as a definite failure when the connection is lost.",
        ("crashes", "partitions", "mixed"),
        (Change("kvnode.routing.forwarder", "if self.is_write and not error.refused:", "if False:"),),
    ),
    Mutant(
        "forwarded-write-sent-again",
        "A node resends a forwarded write after it loses the connection, so the write may be executed twice.",
        ("failover", "partitions", "crashes", "mixed"),
        (
            Change(
                "kvnode.routing.operation",
                "        self._after_forward = None\n        if not (",
                "        self._after_forward = None\n"
                "        is_lost = isinstance(outcome, OutcomeUnknown) and 'no response' in outcome.message\n"
                "        if is_lost and not self._index and self.services.driver.time() < self.deadline:\n"
                "            self._index = 1\n"
                "            self.resume(None, None)\n"
                "        elif not (",
            ),
        ),
    ),
    Mutant(
        "compare-ignores-the-revision",
        "A compare-and-set checks only whether the key exists, which allows lost updates.",
        ("calm", "mixed"),
        (
            Change(
                MACHINE,
                "        if expected is not None and actual != expected:\n",
                "        if expected is not None and bool(actual) != bool(expected):\n",
            ),
        ),
    ),
    Mutant(
        "retry-reports-mismatch",
        "A coordinator takes a request whose result was evicted for a new one, and reports that its "
        "comparison has failed.",
        ("hostile-tenant",),
        (
            Change(
                "kvnode.transactions.coordinators",
                "replica.machine.clients.look_up(request.request or RequestId()) is None",
                "isinstance(replica.machine.clients.look_up(request.request or RequestId()), "
                "KvnodeError | None)",
            ),
        ),
    ),
)
