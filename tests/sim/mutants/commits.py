"""Mutants of transactions: locking, two-phase commit, and recovery from a coordinator's crash."""

from __future__ import annotations

from .mutant import Change, Mutant

TRANSACTIONS = "kvnode.shard.transaction_table"
EVALUATE = "kvnode.shard.evaluate"
COLLECT = "kvnode.transactions.collect"
REQUESTS = "kvnode.shard.transaction_requests"
PUSHES = "kvnode.transactions.pushes"
LOCKS = "kvnode.concurrency.lock_wait_queue"
PROTOCOL = "kvnode.protocol.two_phase_commit"

MUTANTS = (
    Mutant(
        "abort-without-tombstone",
        "A shard does not log that it has refused its vote to a push, so a late prepare lets the coordinator "
        "acknowledge the transaction (TiKV issues 1649 and 7364).",
        ("contention", "transactions", "mixed"),
        (
            Change(
                TRANSACTIONS,
                "        return self._remember(txn, decided), prepared\n",
                "        return (self._remember(txn, decided) if prepared else decided), prepared\n",
            ),
        ),
    ),
    Mutant(
        "last-decision-wins",
        "A push appends ABORT to the anchor's log even after a COMMIT, and the later record wins.",
        ("recovery", "transactions", "mixed"),
        (
            Change(
                f"{PROTOCOL}.participant",
                "    (State.COMMITTED, Event.ABORT): State.COMMITTED,\n",
                "    (State.COMMITTED, Event.ABORT): State.ABORTED,\n",
            ),
            Change(
                REQUESTS,
                "    if request.push and machine.transactions.state_of(txn) is State.INIT:\n",
                "    if request.push and txn in machine.transactions.unresolved_commits:\n"
                "        yield Command(decide=DecideCommand(transaction=request.transaction))\n"
                "    if request.push and machine.transactions.state_of(txn) is State.INIT:\n",
            ),
        ),
    ),
    Mutant(
        "abort-when-in-doubt",
        "A coordinator that lacks a vote reports a failure and aborts the participants without waiting for "
        "the anchor, although a push may find all votes and commit.",
        ("transactions", "mixed", "contention", "partitions"),
        (Change(f"{PROTOCOL}.attempt", "        if is_certain:\n", "        if True:\n"),),
    ),
    Mutant(
        "push-aborts-with-all-votes",
        "A push aborts every undecided transaction, although it may have been acknowledged.",
        ("recovery", "transactions", "mixed"),
        (
            Change(
                f"{PROTOCOL}.push",
                "elif all(answer.state == PREPARED",
                "elif False and all(answer.state == PREPARED",
            ),
        ),
    ),
    Mutant(
        "push-commits-without-all-votes",
        "A push commits a transaction for which only some shards have voted.",
        ("transactions", "mixed"),
        (Change(f"{PROTOCOL}.push", "all(answer.state == PREPARED for", "all(True for"),),
    ),
    Mutant(
        "push-ignores-comparisons",
        "A push commits the first branch even if a comparison has failed.",
        ("recovery", "transactions", "mixed"),
        (Change(f"{PROTOCOL}.push", "request.succeeded = bool(succeeded)", "request.succeeded = True"),),
    ),
    Mutant(
        "push-ignores-early-commit",
        "A push takes a participant's early commit for a refusal, and makes the anchor abort.",
        ("recovery", "transactions", "mixed"),
        (Change(f"{PROTOCOL}.push", "    if early is not None:\n", "    if False:\n"),),
    ),
    Mutant(
        "early-commit-not-kept",
        "A participant evicts an early commit before the anchor has decided, so a push aborts the rest.",
        ("recovery", "transactions", "mixed"),
        (
            Change(TRANSACTIONS, "        elif outcome.early is not None:\n", "        elif False:\n"),
            Change(
                "kvnode.rules",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 16_384\n",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 0\n",
            ),
        ),
    ),
    Mutant(
        "vote-ignores-the-request-id",
        "The anchor votes for a retry of a request that an earlier transaction has executed.",
        ("transactions", "mixed"),
        (
            Change(
                "kvnode.shard.prepared_transactions",
                "self._vote(index, txn, prepare) if executed is None else executed",
                "self._vote(index, txn, prepare)",
            ),
        ),
    ),
    Mutant(
        "commit-forgotten-at-once",
        "The anchor does not record a commit, so a later status request aborts the transaction (CockroachDB "
        "issue 104309).",
        ("recovery", "transactions", "crash-points"),
        (
            Change(
                TRANSACTIONS,
                "        return self._remember(txn, outcome), prepared\n",
                "        return outcome, prepared\n",
            ),
        ),
    ),
    Mutant(
        "shared-locks-not-taken",
        "A transaction does not lock the keys that it reads, which allows write skew (CockroachDB issue "
        "7899).",
        ("transactions", "calm"),
        (Change(EVALUATE, "tuple(reads) if reads else ()", "()"),),
    ),
    Mutant(
        "compared-keys-not-locked",
        "A transaction does not lock the keys that it only compares, so a comparison that held at the "
        "prepare may be false at the commit.",
        ("recovery", "transactions", "calm"),
        (
            Change(
                EVALUATE,
                "    reads = {compare.key: None for compare in part.compare if compare.key not in writes}\n",
                "    reads: dict[bytes, None] = {}\n",
            ),
        ),
    ),
    Mutant(
        "range-locks-not-taken",
        "A transaction does not lock the ranges that it reads, which allows phantoms (SurrealKV issue 28).",
        ("recovery", "transactions", "calm"),
        (Change(EVALUATE, "else (), tuple(ranges))", "else (), ())"),),
    ),
    Mutant(
        "torn-reads-over-shards",
        "A read of several shards returns its first results without validating them, which allows read skew "
        "(YugabyteDB, Jepsen 2019).",
        ("transactions", "calm"),
        (
            Change(
                COLLECT,
                "if before and all(found[other].fingerprint == before[other] for other in found):",
                "if before:",
            ),
        ),
    ),
    Mutant(
        "reads-pass-locks",
        "A strong read does not wait for prepared transactions that may already have committed.",
        ("transactions", "calm"),
        (
            Change(
                LOCKS,
                "        return tuple(txn for txn in writers if transactions.locked_since(txn) <= index)\n",
                "        return ()\n",
            ),
        ),
    ),
    Mutant(
        "strong-writes-pass-locks",
        "A strong write of a single key ignores locks.",
        ("transactions", "calm"),
        (
            Change(
                "kvnode.shard.state_machine",
                "(locked := transactions.blocking(Locks(writes=(key,))))",
                "(locked := transactions.blocking(Locks()))",
            ),
            Change(
                "kvnode.routing.writes",
                "plan_write(self._shard, self.locks_in)",
                "plan_write(self._shard, None if isinstance(self, (Put, Delete)) else self.locks_in)",
            ),
        ),
    ),
    Mutant(
        "push-without-asking",
        "A participant that has waited too long for a decision aborts without asking the anchor.",
        ("transactions", "mixed"),
        (
            Change(
                f"{PROTOCOL}.push",
                "    end = yield from force_decision(txn, anchor)\n",
                "    end = DecideResponse()\n",
            ),
        ),
    ),
    Mutant(
        "orphans-not-ended",
        "No node resolves a transaction whose coordinator has crashed, so its locks are never released.",
        ("transactions", "mixed"),
        (
            Change(
                PUSHES,
                "                if now - since >= self.push_after:\n"
                "                    self.push(shard, txn)\n",
                "                if now - since >= self.push_after:\n                    pass\n",
            ),
        ),
    ),
    Mutant(
        "ended-transactions-without-horizon",
        "A shard evicts a transaction's outcome without advancing its horizon, so a late prepare holds its "
        "locks forever or commits.",
        ("recovery", "transactions", "crash-points"),
        (
            Change(
                TRANSACTIONS,
                "        self.horizon = max(self.horizon, forgotten.start)\n",
                "",
            ),
            # Lower the limit so that outcomes are evicted during a short run.
            Change(
                "kvnode.rules",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 16_384\n",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 0\n",
            ),
        ),
    ),
    Mutant(
        "vote-without-the-others",
        "A coordinator decides as soon as a majority of the shards has voted, although all must agree.",
        ("transactions", "calm"),
        (
            Change(
                f"{PROTOCOL}.participant",
                "len(matched) < participants else",
                "len(matched) < participants // 2 + 1 else",
            ),
        ),
    ),
    Mutant(
        "locks-released-by-restart",
        "A restart does not reacquire the locks of prepared transactions.",
        ("recovery", "transactions", "mixed"),
        (Change(TRANSACTIONS, "held, locks_of(held.part))", "held, Locks())"),),
    ),
    Mutant(
        "revision-of-the-decision",
        "A transaction's writes are ordered against eventual writes by the index of the decision instead of "
        "the vote, so its client's next eventual write loses to it.",
        ("owners",),
        (Change("kvnode.shard.version", "min(self.revision, self.strong_index)", "self.strong_index"),),
    ),
)
