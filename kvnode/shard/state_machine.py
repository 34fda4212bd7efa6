"""What a committed entry does to a shard: committed command -> writes + result.

Owns the meaning of every command. Deterministic: the same entries give the same rows, results and
`state_hash` on every replica (invariant 13); it reads no clock, the time of an entry is in the entry.
"""

from __future__ import annotations

import struct
from typing import Final

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvcommon.lease_ids import OWNER_MAX
from kvnode import limits
from kvnode.codec import kv
from kvnode.errors import (
    CompareFailed,
    InvalidRequest,
    KvnodeError,
    LeaseEnded,
    NotANumber,
    Overloaded,
    SessionExpired,
)
from kvnode.invariant import invariant
from kvnode.protocol.eventual.conflict import NOT_A_NUMBER, Stamp, Superseded, resolve_conflict
from kvnode.protocol.eventual.write import Sequencing, Write, decode_sequencing, write_of
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import ApplyResult, Decision, Expired
from kvnode.shard.client_sessions import CompareFailure, RequestId, Result, WriteResult
from kvnode.shard.counters import changed
from kvnode.shard.evaluate import Operations, ReadSet, check_puts, effects_of, locks_of
from kvnode.shard.event_buffer import Source
from kvnode.shard.expiry import Due
from kvnode.shard.leases import lease_id
from kvnode.shard.state import HISTORY, WAITING, State
from kvnode.shard.superseded import Settled, SupersededRecord
from kvnode.shard.transaction_table import AlreadyResolved, Locked, Prepared, TxnOutcome, Vote
from kvnode.shard.version import Version, encode_version
from kvnode.types import Entry, Hlc, Index, Origin

WRITE: Final[int] = kv_pb2.EVENT_CAUSE_WRITE
TRANSACTION: Final[int] = kv_pb2.EVENT_CAUSE_TRANSACTION
EVENTUAL: Final[int] = kv_pb2.EVENT_CAUSE_EVENTUAL
_U64: Final = struct.Struct(">Q")
Command = kv.PutCommand | Sequencing | replication_pb2.Command


class StateMachine(State):
    """Feed with `apply`, entry by entry."""

    def apply(self, entry: Entry) -> ApplyResult:
        """Applies the next entry. Answers the outcome of what a client or a coordinator asked for, or the eventual writes that
        got their place."""
        invariant(entry.index == self.applied + 1, "entry %s applied behind %s", entry.index, self.applied)
        put = kv.decode_command(entry.data) if entry.index > 1 else None
        if put is not None:
            result = self._execute_once(entry.index, put, put.request)
        elif entry.index > 1 and (sequencing := decode_sequencing(entry.data)) is not None:
            result = self._execute_once(entry.index, sequencing, None)
        else:
            command = replication_pb2.Command.FromString(entry.data)
            if entry.index == 1 or command.begins_history:
                self.history = command.hlc
                self.table.put(HISTORY, _U64.pack(self.history))
            is_named = command.HasField("request") and not command.HasField("decide")
            result = self._execute_once(entry.index, command, command.request if is_named else None)
        self.applied = entry.index
        self.applied_term = entry.term
        self._mix(entry.index.to_bytes(8, "big"))
        return result

    def _execute_once(self, index: Index, command: Command, request: RequestId | None) -> ApplyResult:
        self.expiry.age_ms = max(self.expiry.age_ms, command.age_ms)
        if request is None:
            return self._execute(index, command)
        known = self.clients.find(request, command.hlc)
        if known is not None:
            return known.error() if isinstance(known, CompareFailure) else known
        result = self._execute(index, command)
        # (What was refused may be tried again under the same name.)
        if isinstance(result, CompareFailed):
            self._record(index, request, CompareFailure(int(result.metadata["revision"]), result.message))
        elif isinstance(result, (WriteResult, bytes)):
            self._record(index, request, result)
        return result

    def _record(self, index: Index, request: RequestId, result: Result) -> None:
        self.clients.record(request, result, index)
        self._mix(request.session + request.sequence.to_bytes(8, "big"))

    def _execute(self, index: Index, command: Command) -> ApplyResult:
        if isinstance(command, kv.PutCommand):
            self.events.source = Source(
                WRITE, "", "", b"" if command.request is None else command.request.session
            )
            return self._strong(index, command.hlc, command.key, command.value, None)
        if isinstance(command, Sequencing):
            return self._sequence_all(index, command.hlc, command.writes)
        operation = command.WhichOneof("operation")
        writer = command.request.session if command.HasField("request") else b""
        self.events.source = Source(
            TRANSACTION if operation == "transact" else WRITE, "", command.traceparent, writer
        )
        if operation == "put":
            put = command.put
            expected = put.if_revision if put.HasField("if_revision") else None
            key = self.sequences.allocate(put.key, index) if put.sequential else put.key
            result = self._strong(
                index, command.hlc, key, put.value, expected, put.ttl_ms, put.lease, put.keep_ttl
            )
            if put.sequential and isinstance(result, WriteResult):
                result.sequence_offset = self.sequences.offset
            return result
        if operation == "delete":
            delete = command.delete
            expected = delete.if_revision if delete.HasField("if_revision") else None
            return self._strong(index, command.hlc, delete.key, None, expected)
        if operation == "sequence":
            return self._sequence_all(
                index, command.hlc, [write_of(write) for write in command.sequence.writes]
            )
        if operation == "transact":
            return self._transact(index, command.hlc, command.transact.part)
        if operation == "prepare":
            return self._prepare(index, command.prepare)
        if operation == "decide":
            return self._decide(index, command)
        if operation == "resolve":
            end, prepared = self.transactions.on_resolve(command.resolve)
            self._end(index, command.hlc, command.resolve.transaction, end, prepared)
            return Decision(end)
        if operation == "grant":
            return self._grant(index, command.grant)
        if operation == "revoke":
            return self._revoke(index, command.revoke.lease)
        if operation == "expire":
            return self._expire(index, list(command.expire.renew))
        if operation == "forget":
            self.transactions.on_forget(txn_of(one) for one in command.forget.transactions)
        elif operation == "collect":
            self._collect(command.collect.horizon)
        elif operation == "retire":
            return self.sequenced.retire(Origin(command.retire.node, command.retire.incarnation))
        elif operation == "configure":
            self._mix(self.place.configure(command.configure))
        elif operation == "cluster":
            changed = self.place.change_map(command.cluster)
            self._mix(_U64.pack(changed.epoch))
            return changed
        else:
            invariant(operation in ("term_start", "made_up"), f"entry {index}: unknown operation {operation}")
        return None

    def _strong(
        self,
        index: Index,
        hlc: Hlc,
        key: bytes,
        value: bytes | None,
        expected: Index | None,
        ttl_ms: int = 0,
        lease: int = 0,
        keep_ttl: bool = False,
    ) -> WriteResult | KvnodeError | Locked:
        if self.transactions.locks and (locked := self._locked(Locks(writes=(key,)))) is not None:
            return locked
        old = self.version(key)
        existed = old is not None and old.value is not None
        actual = old.revision if old is not None and existed else 0
        if expected is not None and actual != expected:
            what = f"has revision {actual}" if actual else "does not exist"
            return CompareFailed(f"key {key!r} {what}, not the expected {expected}", revision=actual)
        try:
            self.expiry.check_lease(key, lease)
        except LeaseEnded as ended:
            return ended
        self._strong_write(
            index, index, hlc, key, value, old, self.expiry.lifetime(ttl_ms, lease, old if keep_ttl else None)
        )
        return WriteResult(index, existed)

    def _locked(self, wanted: Locks) -> Locked | None:
        holders = self.transactions.locks.conflicts(wanted)
        return Locked(holders) if holders else None

    def _strong_write(
        self,
        revision: Index,
        place: Index,
        hlc: Hlc,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        lifetime: tuple[int, int],
    ) -> None:
        # Deleting an absent key leaves a tombstone too: an eventual write that has not seen it must not undo it.
        # Above what it replaces, whatever the clocks said (docs/protocols/eventual.md).
        self._write(
            revision,
            key,
            value,
            old,
            max(hlc, old.hlc + 1 if old else 0),
            place,
            "",
            0,
            lifetime[0],
            lifetime[1],
        )

    # ---- leases and expiry ------------------------------------------------------------------------------------------

    def _grant(self, index: Index, command: replication_pb2.GrantCommand) -> int:
        lease = lease_id(self.history, index, command.shard, command.owner & OWNER_MAX)
        self.expiry.leases.grant(lease, command.ttl_ms, self.expiry.age_ms)
        return lease

    def _revoke(self, index: Index, lease: int) -> Expired:
        unknown = self._unknown_of([lease])
        return Expired(
            unknown, self._delete_due(index, self.expiry.revoke(lease, self.transactions.locks.is_locked))
        )

    def _expire(self, index: Index, renewed: list[int]) -> Expired:
        """Renewals come first: what has reached the leader in time is not too late."""
        for lease in renewed:
            self.expiry.leases.renew(lease, self.expiry.age_ms)
        is_full = self._delete_due(index, self.expiry.expire(self.transactions.locks.is_locked))
        return Expired(self._unknown_of(renewed), is_full)

    def _unknown_of(self, leases: list[int]) -> frozenset[int]:
        return frozenset([lease for lease in leases if lease not in self.expiry.leases.living])

    def _delete_due(self, index: Index, due: Due) -> bool:
        for key, cause in due:
            old = self.version(key)
            invariant(old is not None and old.value is not None, "a key expires that does not exist")
            assert old is not None
            self.events.source = Source(cause)
            # Right behind what expires: an eventual write that would have replaced that is not superseded by its end.
            self._write(index, key, None, old, old.hlc + 1, old.strong_index, old.node, old.incarnation)
        self.expiry.expired_total += len(due)
        self._mix(_U64.pack(self.expiry.age_ms) + _U64.pack(len(self.expiry.leases.living)))
        return len(due) == limits.EXPIRE_MAX

    # ---- transactions -----------------------------------------------------------------------------------------------

    def _transact(
        self, index: Index, hlc: Hlc, part: two_phase_commit_pb2.TransactionPart
    ) -> bytes | Locked | KvnodeError:
        """A transaction inside this shard."""
        self.sequences.allocate_all(part, index)
        locked = self._locked(locks_of(part))
        if locked is not None:
            return locked
        reading = ReadSet(self)
        try:
            succeeded = reading.matches(part.compare, part.then)
            branch = part.then if succeeded else part.otherwise
            check_puts(branch, self)
            results = reading.results(branch, index)
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error
        self._take_effect(branch, index, index, hlc)
        read_at = [kv_pb2.SessionPosition(revision=index)]  # The router adds the shard's number.
        return kv_pb2.TxnResponse(succeeded=succeeded, results=results, read_at=read_at).SerializeToString()

    def _take_effect(self, branch: Operations, revision: Index, place: Index, hlc: Hlc) -> None:
        for key, value, old, lifetime in list(effects_of(branch, self)):
            self._strong_write(revision, place, hlc, key, value, old, lifetime)

    def _prepare(
        self, index: Index, command: replication_pb2.PrepareCommand
    ) -> Vote | AlreadyResolved | Locked | KvnodeError:
        """Phase one: takes the locks and votes, or changes nothing. While the locks are held, a repeated vote is the same."""
        transactions = self.transactions
        txn = txn_of(command.transaction)
        part = command.part
        known = transactions.prepared.get(txn)
        end = transactions.end_of(txn)
        if end is not None:
            return AlreadyResolved(end, transactions.horizon)
        if known is None:
            self.sequences.allocate_all(part, index)
        else:
            part = known.command.part  # Its sequential keys have their names already.
        wanted = locks_of(part)
        locked = self._locked(wanted) if known is None else None
        if locked is not None:
            return locked
        if known is None and transactions.is_full:
            return Overloaded(
                f"{len(transactions.prepared)} transactions are prepared in the shard already; try again"
            )
        if known is None and any(map(wanted.cover, self.expiry.overdue())):
            # Else transactions that follow each other closely would keep it locked, and alive.
            return Overloaded("a key of the transaction has expired, and is about to be deleted; try again")
        if known is not None:
            index = known.index
        reading = ReadSet(self)
        try:
            matched = reading.matches(part.compare, part.then) if known is None else known.matched
            then = reading.results(part.then, index) if matched else []
            vote = Vote(index, matched, then, reading.results(part.otherwise, index))
            if known is None:
                check_puts(part.then if matched else [], self)
                check_puts(part.otherwise, self)
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error
        if known is None:
            transactions.on_prepare(command, index, matched, wanted)
            self._mix(txn.id)
        return vote

    def _decide(self, index: Index, command: replication_pb2.Command) -> Decision:
        """In the anchor's log: the decision, unless there is one. The client's request is executed here, at most once."""
        decide = command.decide
        txn = txn_of(decide.transaction)
        if self.transactions.is_forgotten(txn):
            return Decision(TxnOutcome(committed=False), forgotten=True)
        known: object = None
        if command.HasField("request") and decide.commit and self.transactions.end_of(txn) is None:
            known = self.clients.find(command.request, command.hlc)
            if known is not None:
                decide.commit = False
        end, prepared = self.transactions.on_decide(decide, command.hlc)
        if end.committed and prepared is not None and command.HasField("request"):
            self._record(index, command.request, decide.response)
        self._end(index, command.hlc, decide.transaction, end, prepared)
        if known is None or isinstance(known, bytes):
            return Decision(end, executed=known)
        if isinstance(known, SessionExpired):
            return Decision(end, refused=known)
        return Decision(
            end, refused=InvalidRequest("request", "this id belongs to a request that was not a transaction")
        )

    def _end(
        self,
        index: Index,
        now: Hlc,
        transaction: two_phase_commit_pb2.TransactionId,
        end: TxnOutcome,
        prepared: Prepared | None,
    ) -> None:
        """Phase two: the writes take effect or not, and what waited for the locks goes on."""
        self._mix(transaction.id + bytes([end.committed]))
        if prepared is None:
            return
        if end.committed:
            part = prepared.command.part
            self.events.source = Source(TRANSACTION, str(txn_of(transaction)), part.traceparent, part.writer)
            self._take_effect(
                part.then if end.succeeded else part.otherwise, prepared.index, index, end.committed_at
            )
        released = locks_of(prepared.command.part) if self.waiting else Locks()
        first_event = len(self.events.keys)
        unlocked = self.waiting.take_unlocked(released, self.transactions.locks.is_locked)
        for number, write in unlocked:
            self.table.delete(WAITING + _U64.pack(number))
            self._eventual(index, now, write)
        if len(unlocked) > 1:
            self._separate_revisions(first_event)

    def _separate_revisions(self, first_event: int) -> None:
        """Give each value its own revision where this entry has applied several eventual writes to one key (invariant 30).

        The last value keeps the entry's index, which is the stored revision. The values before it exist only in events and in
        the answers of `KV.Operation`, and get the indexes just below. Those are unused for the key, because each of the writes
        was sequenced by an entry of its own while the key was locked.
        """
        revisions = self.events.separate_revisions(first_event)
        for back in range(1, min(len(revisions), len(self.placed)) + 1):
            origin, sequence, _, key = self.placed[-back]
            self.placed[-back] = (origin, sequence, revisions[-back], key)

    # ---- eventual writes --------------------------------------------------------------------------------------------

    def _sequence_all(self, index: Index, now: Hlc, writes: list[Write]) -> list[tuple[Origin, int]]:
        """Answers how far each origin's writes in it go."""
        reached: dict[Origin, int] = {}
        for write in writes:
            reached[write.origin] = max(reached.get(write.origin, 0), self._sequence(index, now, write))
        return list(reached.items())

    def _sequence(self, index: Index, now: Hlc, write: Write) -> int:
        """An eventual write gets its place: here, or where the transaction ends that has its key locked."""
        origin = write.origin
        sequence = write.sequence
        expected = self.sequenced[origin] + 1
        if sequence < expected:
            return sequence
        invariant(sequence == expected, "eventual write %s %s where %s was due", origin, sequence, expected)
        self.sequenced[origin] = sequence
        if self.transactions.locks and self.transactions.locks.is_locked(write.key):
            number = self.waiting.add(write)
            self.table.put(WAITING + _U64.pack(number), write.encode())
        else:
            self._eventual(index, now, write)
        return sequence

    def _eventual(self, index: Index, now: Hlc, write: Write) -> None:
        origin = write.origin
        key = write.key
        base = write.base
        sequence = write.sequence
        old = self.version(key)
        self.events.source = source_of(write)
        # A stamp from a clock far ahead counts as the leader's time plus the tolerated skew.
        hlc = min(write.hlc, now + (limits.CLOCK_SKEW_MS_MAX << 16))
        adds = write.adds
        if old is not None and (adds or base >= old.place or origin == (old.node, old.incarnation)):
            # It had seen what it replaces, or its own origin wrote that before it: above it, whatever the clocks said. (An
            # increment keeps what it finds.)
            hlc = max(hlc, old.hlc + 1)
        value = changed(old, write.change)
        lost: Superseded | None
        if adds:
            lost = None if value is not None else Superseded(NOT_A_NUMBER, old.revision if old else 0)
        else:
            lost = resolve_conflict(
                Stamp(hlc, origin.node, origin.incarnation), base, old.current if old else None, self.horizon
            )
        if lost is not None or self.events.source.traceparent:
            self.settled.append(Settled(write, index, lost))
        if lost is not None:
            self.events.add(index, key, encode_version(0, 0, 0, hlc, 0, "", 0, value), None, lost)
            self._remember_superseded(SupersededRecord(origin, sequence, key, index, lost, hlc))
        else:
            strong_index = old.strong_index if old else self.horizon
            expires, lease = self.expiry.lifetime(
                0 if value is None else write.ttl_ms, 0, old if write.keep_ttl else None
            )
            self._write(
                index, key, value, old, hlc, strong_index, origin.node, origin.incarnation, expires, lease
            )
            self.placed.append((origin, sequence, index, key))
            if len(self.placed) > limits.PLACED_KEPT_PER_SHARD:
                self.placed.popleft()


def source_of(write: Write) -> Source:
    """What the events of an eventual write say of it."""
    return Source(
        EVENTUAL, f"{write.origin.node}.{write.origin.incarnation}.{write.sequence}", write.traceparent
    )
