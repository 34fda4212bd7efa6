"""An in-memory shard state machine for tests, and builders for its commands."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.superseded import SupersededRecord
from kvnode.storage.memtable import Table
from kvnode.types import Entry, Origin, Txn
from tests.support.memory_store import MemoryStore

Command = replication_pb2.Command
EventualWrite = replication_pb2.EventualWrite
Compare = kv_pb2.Compare
Operation = kv_pb2.BatchOperation
RequestId = kv_pb2.RequestId
Part = two_phase_commit_pb2.TransactionPart
NOW = 1_000_000 << 16


class Machine:
    """A wrapper that applies commands at the next log index and delegates all else to `core`."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.core = StateMachine(Table(0, self.store))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "core"), name)

    def do(self, command: Command, hlc: int = NOW, request: RequestId | None = None) -> object:
        """Apply a command with the given timestamp and request id, and return its result."""
        command.hlc = hlc
        if request is not None:
            command.request.CopyFrom(request)
        return self.apply(Entry(self.applied + 1, 1, 1, command.SerializeToString()))

    def put(
        self, key: bytes = b"k", value: bytes = b"v", if_revision: int | None = None, hlc: int = NOW
    ) -> object:
        """Apply a strong put."""
        return self.do(
            Command(put=replication_pb2.PutCommand(key=key, value=value, if_revision=if_revision)), hlc
        )

    def delete(self, key: bytes = b"k", if_revision: int | None = None) -> object:
        """Apply a strong delete."""
        return self.do(Command(delete=replication_pb2.DeleteCommand(key=key, if_revision=if_revision)))

    def sequence(self, *writes: EventualWrite, hlc: int = NOW) -> object:
        """Apply an entry that sequences eventual writes."""
        return self.do(Command(sequence=replication_pb2.SequenceCommand(writes=writes)), hlc)

    def superseded(self, origin: Origin, sequence: int) -> SupersededRecord:
        """Return the record of an eventual write that must have been superseded."""
        record = self.core.eventual.superseded.find(origin, sequence)
        assert record is not None
        return record

    def collect(self, horizon: int, forget: int | None = None, limit: int = 1_000) -> object:
        """Collect the tombstones up to index `horizon`. Those after `forget`, if given, are archived."""
        forget = horizon if forget is None else forget
        return self.do(Command(collect={"horizon": horizon, "forget": forget, "limit": limit}))

    def transact(self, part: Part, hlc: int = NOW, request: RequestId | None = None) -> object:
        """Apply a single-shard transaction."""
        return self.do(Command(transact=replication_pb2.TransactCommand(part=part)), hlc, request)

    def prepare(
        self,
        txn: Txn,
        part: Part,
        anchor: int = 0,
        participants: Sequence[int] = (0, 1),
        hlc: int = NOW,
        request: RequestId | None = None,
    ) -> object:
        """Prepare this shard's part of a transaction."""
        prepare = replication_pb2.PrepareCommand(
            transaction=txn_to_proto(txn),
            anchor=anchor,
            participants=participants,
            part=part,
            request=request,
        )
        return self.do(Command(prepare=prepare), hlc)

    def decide(
        self, txn: Txn, commit: bool = True, succeeded: bool = True, hlc: int = NOW, response: bytes = b""
    ) -> object:
        """Apply the decision of a transaction that is anchored on this shard."""
        decide = replication_pb2.DecideCommand(
            transaction=txn_to_proto(txn), commit=commit, succeeded=succeeded, response=response
        )
        return self.do(Command(decide=decide), hlc)

    def resolve(
        self, txn: Txn, commit: bool = True, succeeded: bool = True, committed_at: int = NOW, hlc: int = NOW
    ) -> object:
        """Apply the outcome of a transaction in which this shard is a participant."""
        resolve = replication_pb2.ResolveCommand(
            transaction=txn_to_proto(txn), commit=commit, succeeded=succeeded, committed_at=committed_at
        )
        return self.do(Command(resolve=resolve), hlc)

    def forget(self, *txns: Txn) -> object:
        """Mark commit decisions as resolved on all participants."""
        return self.do(Command(forget=replication_pb2.ForgetCommand(transactions=map(txn_to_proto, txns))))

    def stored_rows(self) -> list[tuple[bytes, bytes]]:
        """Return all rows that a flush or a snapshot would contain."""
        self.before_freeze()
        return list(self.table.scan(b"", None))

    def value(self, key: bytes = b"k") -> bytes | None:
        """Return the key's value, or None if the key is missing or deleted."""
        version = self.rows.version(key)
        return version.value if version else None

    def reloaded(self) -> Machine:
        """Return a new machine loaded from this machine's rows, as after a restart or a snapshot."""
        other = Machine()
        other.store.commit({0: self.stored_rows()})
        other.reload()
        return other


def eventual(
    sequence: int,
    key: bytes = b"k",
    value: bytes | None = b"e",
    hlc: int = NOW,
    base: int = 99,
    node: str = "b",
    incarnation: int = 1,
    **fields: Any,
) -> EventualWrite:
    """Return an eventual put, or a delete if `value` is None. The default base has seen every entry."""
    return EventualWrite(
        node=node,
        incarnation=incarnation,
        sequence=sequence,
        hlc=hlc,
        base=base,
        key=key,
        value=value or b"",
        deletion=value is None,
        **fields,
    )


def txn(number: int, start: int | None = None) -> Txn:
    """Return a transaction id. By default it starts at `number`, so lower numbers are older."""
    return Txn(number if start is None else start, b"%016d" % number)


def txn_to_proto(txn_id: Txn) -> two_phase_commit_pb2.TransactionId:
    """Convert a transaction id to its protobuf form."""
    return two_phase_commit_pb2.TransactionId(start=txn_id.start, id=txn_id.id)


def put(key: bytes = b"k", value: bytes = b"t") -> Operation:
    """Return a put operation for a transaction."""
    return Operation(put=kv_pb2.PutRequest(key=key, value=value))


def delete(key: bytes = b"k") -> Operation:
    """Return a delete operation for a transaction."""
    return Operation(delete=kv_pb2.DeleteRequest(key=key))


def get(key: bytes = b"k") -> Operation:
    """Return a get operation for a transaction."""
    return Operation(get=kv_pb2.GetRequest(key=key))


def ranged(prefix: bytes, limit: int = 0, keys_only: bool = False) -> Operation:
    """Return a range operation for a transaction."""
    return Operation(range=kv_pb2.RangeRequest(prefix=prefix, limit=limit, keys_only=keys_only))


def part(*then: Operation, compare: Sequence[Compare] = (), otherwise: Sequence[Operation] = ()) -> Part:
    """Return one shard's part of a transaction."""
    return Part(compare=compare, then=then, otherwise=otherwise)


def request(session: bytes, sequence: int, acknowledged: int = 0, started: int = NOW) -> RequestId:
    """Return a request id."""
    return RequestId(session=session, sequence=sequence, acknowledged=acknowledged, started=started)
