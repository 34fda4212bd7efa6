"""Applies the log entries of two-phase commit (docs/protocols/two_phase_commit.md)."""

from __future__ import annotations

from typing import Final

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import (
    DecideCommand,
    PrepareCommand,
    RequestId,
    ResolveCommand,
    TransactionId,
    TransactionPart,
)
from kvnode.errors import InvalidRequest, KvnodeError, LeaseEnded, NotANumber, Overloaded
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import Decision
from kvnode.shard.client_sessions import ClientSessions, TxnResult
from kvnode.shard.evaluate import ReadSet, check_puts, effects_of, locks_of
from kvnode.shard.event_buffer import Source
from kvnode.shard.eventual_writes import EventualWrites
from kvnode.shard.result_recorder import ResultRecorder
from kvnode.shard.row_writer import RowWriter
from kvnode.shard.rows import Rows
from kvnode.shard.sequences import Sequences
from kvnode.shard.transaction_table import (
    AlreadyResolved,
    Locked,
    Prepared,
    TransactionTable,
    TxnOutcome,
    Vote,
)
from kvnode.types import Hlc, Index, Txn

TRANSACTION: Final[int] = kv_pb2.EVENT_CAUSE_TRANSACTION
_KEPT_VALUES_SIZE_BYTES_MAX: Final = 4096
"""A prepared transaction keeps the versions that it has read for its commit, unless they are larger."""


class PreparedTransactions:
    """Votes on cross-shard transactions and applies their outcomes. `TransactionTable` holds their state."""

    def __init__(
        self,
        rows: Rows,
        writer: RowWriter,
        transactions: TransactionTable,
        sequences: Sequences,
        clients: ClientSessions,
        results: ResultRecorder,
        eventual: EventualWrites,
    ) -> None:
        self._rows = rows
        self._writer = writer
        self._transactions = transactions
        self._sequences = sequences
        self._clients = clients
        self._results = results
        self._eventual = eventual

    def on_prepare(
        self, index: Index, now: Hlc, prepare: PrepareCommand
    ) -> Vote | AlreadyResolved | Locked | TxnResult | KvnodeError:
        """Run phase one of two-phase commit: take the locks and vote yes, or reject the transaction.

        While the locks are held, a repeated prepare returns the same vote. A `TxnResult` is the result of an
        earlier transaction that has executed the client's request.
        """
        transactions = self._transactions
        txn = txn_of(prepare.transaction)
        end = transactions.outcome_of(txn)
        if end is not None:
            return AlreadyResolved(end, transactions.horizon)
        known = transactions.prepared.get(txn)
        try:
            if known is not None:
                return vote_of(self._rows, known)
            executed = None if prepare.request is None else self._check_request(prepare.request, now)
            return self._vote(index, txn, prepare) if executed is None else executed
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error

    def _check_request(self, request: RequestId, now: Hlc) -> TxnResult | KvnodeError | None:
        """Return None if the client's request is new. After the vote, it is too late to check this."""
        known = self._clients.find(request, now)
        if known is None or isinstance(known, (TxnResult, KvnodeError)):
            return known
        return InvalidRequest("request", "this id belongs to a request that was not a transaction")

    def _vote(self, index: Index, txn: Txn, prepare: PrepareCommand) -> Vote | Locked | Overloaded:
        transactions = self._transactions
        part = prepare.part or TransactionPart()
        self._sequences.allocate_all(part, index)
        wanted = locks_of(part)
        locked = self._transactions.blocking(wanted)
        if locked is not None:
            return locked
        # Two attempts of a request need not conflict on a lock, for example if they put sequential keys.
        earlier = None if prepare.request is None else transactions.prepared_for(prepare.request)
        if earlier is not None:
            return Overloaded(f"transaction {earlier} is still executing the same request; try again")
        if transactions.is_full:
            return Overloaded(
                f"the shard already has {len(transactions.prepared)} prepared transactions; try again"
            )
        if self._rows.expiry.has_candidates and wanted.cover_any(self._rows.expiry.overdue()):
            # Otherwise back-to-back transactions could keep an expired key locked, and so alive,
            # indefinitely.
            return Overloaded("a key of the transaction has expired and is about to be deleted; try again")
        reads = ReadSet(self._rows)
        prepared = Prepared(prepare, index, reads.matches(part.compare, part.then))
        vote = _evaluate(prepared, reads)
        check_puts(part.then if prepared.matched else [], self._rows)
        check_puts(part.otherwise, self._rows)
        if reads.versions_size_bytes <= _KEPT_VALUES_SIZE_BYTES_MAX:
            prepared.versions = reads.versions
        transactions.on_prepare(txn, prepared, wanted)
        self._writer.mix(txn.id)
        return vote

    def on_decide(self, index: Index, now: Hlc, decide: DecideCommand) -> Decision:
        """Record the anchor's decision unless there already is one. A commit records the client's request."""
        self.on_forget(decide.forget)
        txn = txn_of(decide.transaction)
        if self._transactions.is_forgotten(txn):
            return Decision(TxnOutcome(committed=False), forgotten=True)
        end, prepared = self._transactions.on_decide(txn, decide, now)
        if end.committed and prepared is not None and prepared.command.request is not None:
            self._results.record(index, prepared.command.request, TxnResult(decide.response))
        self._end(index, now, txn, end, prepared)
        return Decision(end)

    def on_resolve(self, index: Index, now: Hlc, resolve: ResolveCommand) -> Decision | None:
        """End a transaction in a participant, unless the command spares one that has voted."""
        txn = txn_of(resolve.transaction)
        if resolve.unless_voted and txn in self._transactions.prepared:
            return None
        end, prepared = self._transactions.on_resolve(txn, resolve)
        self._end(index, now, txn, end, prepared)
        return Decision(end)

    def on_forget(self, transactions: list[TransactionId]) -> None:
        """Record that all participants have resolved these commits."""
        self._transactions.on_forget([txn_of(transaction) for transaction in transactions])

    def _end(self, index: Index, now: Hlc, txn: Txn, end: TxnOutcome, prepared: Prepared | None) -> None:
        """Run phase two: apply the writes if the transaction committed, then apply the writes that it
        blocked.
        """
        self._writer.mix(txn.id + (b"\1" if end.committed else b"\0"))
        if prepared is None:
            return
        if end.committed:
            part = prepared.part
            self._writer.events.source = Source(TRANSACTION, str(txn), part.traceparent, part.writer)
            branch = part.then if end.succeeded else part.otherwise
            first_event = len(self._writer.events.keys)
            writes = effects_of(branch, self._rows, prepared.versions)
            self._eventual.replace_seen(index, part, writes)
            self._writer.write_all(writes, revision=prepared.index, hlc=end.committed_at)
            self._writer.events.on_committed(prepared.index, first_event)
        if self._eventual.blocked:
            self._eventual.apply_blocked(index, now, locks_of(prepared.part))


def vote_of(rows: Rows, prepared: Prepared) -> Vote:
    """Repeat the vote of a prepared transaction. Raise `InvalidRequest` if its results are too large."""
    return _evaluate(prepared, ReadSet(rows))


def _evaluate(prepared: Prepared, reads: ReadSet) -> Vote:
    part = prepared.part
    then = reads.results(part.then, prepared.index) if prepared.matched else []
    return Vote(
        prepared.index, prepared.matched, then, reads.results(part.otherwise, prepared.index, "otherwise")
    )
