"""Mutants of transactions: locks, votes, decisions, and what ends a transaction whose coordinator has died."""

from __future__ import annotations

from .mutant import Change, Mutant

TRANSACTIONS = "kvnode.shard.transaction_table"
EVALUATE = "kvnode.shard.evaluate"
COORDINATORS = "kvnode.transactions.coordinators"
REQUESTS = "kvnode.shard.transaction_requests"
PUSHES = "kvnode.transactions.pushes"
LOCKS = "kvnode.concurrency.lock_wait_queue"
PROTOCOL = "kvnode.protocol.two_phase_commit"

MUTANTS = (
    Mutant(
        "abort-without-tombstone",
        "An abort of a transaction that the anchor has not heard of leaves no trace: a vote that comes late makes it commit "
        "(TiKV "
        "issues 1649 and 7364).",
        ("transactions", "mixed"),
        (
            Change(
                TRANSACTIONS,
                "        return self._remember(txn, end), prepared\n",
                "        return (end if prepared is None else self._remember(txn, end)), prepared\n",
            ),
        ),
    ),
    Mutant(
        "last-decision-wins",
        "A push writes ABORT into the anchor's log also behind a COMMIT, and the later record counts.",
        ("transactions", "mixed"),
        (
            Change(
                f"{PROTOCOL}.participant",
                "    (State.COMMITTED, Event.ABORT): State.COMMITTED,\n",
                "    (State.COMMITTED, Event.ABORT): State.ABORTED,\n",
            ),
            Change(REQUESTS, "    if request.push and end is None:\n", "    if request.push:\n"),
        ),
    ),
    Mutant(
        "abort-when-in-doubt",
        "A coordinator that gets no answer from the anchor aborts, though COMMIT may be in its log (CockroachDB's ambiguous "
        "results are about this).",
        ("contention", "transactions", "mixed", "partitions"),
        (
            Change(
                "kvnode.routing.leader_client",
                "                raise (InDoubt if in_doubt else NotAsked)(",
                "                raise NotAsked(",
            ),
        ),
    ),
    Mutant(
        "commit-forgotten-at-once",
        "The anchor does not remember that it has committed a transaction: who asks later has it aborted (CockroachDB issue "
        "104309: a record that was collected is taken for an abort).",
        ("transactions", "places"),
        (
            Change(
                TRANSACTIONS,
                "        return self._remember(txn, end), prepared\n",
                "        return (end if end.committed else self._remember(txn, end)), prepared\n",
            ),
        ),
    ),
    Mutant(
        "shared-locks-not-taken",
        "Keys that a transaction reads are not locked until its end: write skew (CockroachDB issue 7899).",
        ("transactions", "calm"),
        (
            Change(
                EVALUATE,
                "    return Locks(tuple(writes), tuple(key for key in reads if key not in writes), tuple(ranges))\n",
                "    return Locks(tuple(writes), (), tuple(ranges))\n",
            ),
        ),
    ),
    Mutant(
        "compared-keys-not-locked",
        "Keys that are only compared are not locked: a comparison holds at the vote, and not at the end.",
        ("transactions", "calm"),
        (
            Change(
                EVALUATE,
                "    reads: dict[bytes, None] = {compare.key: None for compare in part.compare}\n",
                "    reads: dict[bytes, None] = {}\n",
            ),
        ),
    ),
    Mutant(
        "range-locks-not-taken",
        "A range that a transaction reads is not locked: phantoms (SurrealKV issue 28).",
        ("transactions", "calm"),
        (
            Change(
                EVALUATE,
                "    return Locks(tuple(writes), tuple(key for key in reads if key not in writes), tuple(ranges))\n",
                "    return Locks(tuple(writes), tuple(key for key in reads if key not in writes), ())\n",
            ),
        ),
    ),
    Mutant(
        "torn-reads-over-shards",
        "A read over several shards takes its first collection, not a state of one moment (YugabyteDB, Jepsen 2019, read "
        "skew).",
        ("transactions", "calm"),
        (
            Change(
                COORDINATORS,
                "            if before and all(found[shard].fingerprint == before[shard].fingerprint for shard in found):\n",
                "            if True:\n",
            ),
        ),
    ),
    Mutant(
        "reads-pass-locks",
        "A strong read does not wait for transactions that may be committed already.",
        ("transactions", "calm"),
        (
            Change(
                LOCKS,
                "        return tuple(txn for txn in writers if transactions.prepared[txn].index <= index)\n",
                "        return ()\n",
            ),
        ),
    ),
    Mutant(
        "strong-writes-pass-locks",
        "A strong write of one key does not look at locks.",
        ("transactions", "calm"),
        (
            Change(
                "kvnode.shard.state_machine",
                "(locked := self._locked(Locks(writes=(key,))))",
                "(locked := self._locked(Locks()))",
            ),
            Change(
                "kvnode.routing.router",
                "self.command(request, value), wanted, context)",
                "self.command(request, value), Locks(), context)",
            ),
        ),
    ),
    Mutant(
        "decision-told-before-durable",
        "The coordinator tells the participants to commit before the anchor's log has said so.",
        ("transactions", "mixed"),
        (
            Change(
                COORDINATORS,
                '        with context.timeline.aside("decide", {"kvnode.shard": decide.shard}):\n',
                "        from kvnode.protocol.two_phase_commit.messages import resolve\n"
                "        for shard in attempt.machine.participants:\n"
                "            if shard != decide.shard:\n"
                "                early = resolve(attempt.machine.txn, shard, True, decide.request.succeeded, self._clock())\n"
                '                self._tasks.start(self._resolve(attempt, early, 5.0), "early")\n'
                '        with context.timeline.aside("decide", {"kvnode.shard": decide.shard}):\n',
            ),
        ),
    ),
    Mutant(
        "acknowledged-at-the-votes",
        "The client is told of the commit when all have voted, before the anchor's log has decided.",
        ("transactions", "mixed"),
        (
            Change(
                COORDINATORS,
                "            answer = await self._answer(decide, context.deadline)\n",
                '            self._tasks.start(self._answer(decide, context.deadline), "decide later")\n'
                "            committed = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTED\n"
                "            answer = two_phase_commit_pb2.DecideResponse(state=committed)\n"
                "            answer.succeeded, answer.committed_at = decide.request.succeeded, self._clock()\n"
                "            answer.served.CopyFrom(attempt._votes[decide.shard].served)\n",
            ),
        ),
    ),
    Mutant(
        "push-without-asking",
        "Who has waited for a decision for too long aborts by himself, without asking the anchor (two-phase commit's oldest "
        "bug).",
        ("transactions", "mixed"),
        (
            Change(
                f"{PROTOCOL}.push",
                "    end = yield Ask(anchor, TransactionStatusRequest(transaction=id_of(txn), anchor=anchor, push=True))\n",
                "    from kvapi.v1.two_phase_commit_pb2 import TransactionStatusResponse\n"
                "    end = TransactionStatusResponse()\n",
            ),
        ),
    ),
    Mutant(
        "orphans-not-ended",
        "Nobody ends a transaction whose coordinator has died: its locks stay for ever.",
        ("transactions", "mixed"),
        (
            Change(
                PUSHES,
                "                if now - since >= self._push_after:\n                    self.push(shard, txn)\n",
                "                if now - since >= self._push_after:\n                    pass\n",
            ),
        ),
    ),
    Mutant(
        "ended-transactions-without-horizon",
        "How a transaction ended is forgotten, for there are too many, and with it that it had begun: a vote that comes late "
        "locks "
        "for ever, or commits.",
        ("transactions", "places"),
        (
            Change(
                TRANSACTIONS,
                "            self.horizon = max(self.horizon, forgotten.start)\n",
                "",
            ),
            # (What is remembered of ended transactions is made little, so that it is soon forgotten.)
            Change(
                "kvnode.limits",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 16_384\n",
                "TRANSACTION_OUTCOMES_PER_SHARD_MAX = 0\n",
            ),
        ),
    ),
    Mutant(
        "vote-without-the-others",
        "A coordinator decides when a majority of the shards has voted (a quorum where all must agree).",
        ("transactions", "calm"),
        (
            Change(
                f"{PROTOCOL}.coordinator",
                "        if len(self._matched) < len(self.participants):\n",
                "        if len(self._matched) < len(self.participants) // 2 + 1:\n",
            ),
        ),
    ),
    Mutant(
        "locks-released-by-restart",
        "The locks of transactions that were voted for are not taken again after a restart.",
        ("transactions", "mixed"),
        (
            Change(
                TRANSACTIONS,
                "            self._hold(txn_of(one.command.transaction), held, locks_of(one.command.part))\n",
                "            self._hold(txn_of(one.command.transaction), held, Locks())\n",
            ),
        ),
    ),
    Mutant(
        "revision-of-the-decision",
        "A transaction's writes take the place of the decision for that of the vote, where eventual writes are concerned: "
        "those "
        "that came between are undone or undo.",
        ("contention", "transactions", "mixed"),
        (
            Change(
                "kvnode.shard.state_machine",
                "prepared.index, index, end.committed_at)",
                "prepared.index, prepared.index, end.committed_at)",
            ),
        ),
    ),
)
