"""A shard's stored rows of every kind, which the row and snapshot fuzz tests corrupt."""

from __future__ import annotations

import functools
import random

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode import rules
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memtable import Table
from kvnode.types import Entry
from tests.support.memory_store import MemoryStore

Command = replication_pb2.Command
NOW = 1_700_000_000_000 << 16
SHARD = 0


def _commands() -> list[Command]:
    """Return commands that produce every kind of row.

    They include puts, a delete, a request id, eventual writes from two origins, and both prepared and
    resolved transactions.
    """
    txn = [two_phase_commit_pb2.TransactionId(start=n, id=bytes([n]) * 16) for n in range(1, 6)]
    put = [kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=b"t%d" % n, value=b"in %d" % n)) for n in range(4)]
    prepare = [
        replication_pb2.PrepareCommand(
            transaction=txn[n],
            anchor=0,
            participants=[0, 1],
            part=two_phase_commit_pb2.TransactionPart(then=[put[n]]),
        )
        for n in range(3)
    ]
    writes = [
        replication_pb2.EventualWrite(
            node="n2", incarnation=1, sequence=n, hlc=NOW + n, base=0, key=b"e%d" % n, value=b"v"
        )
        for n in range(1, 4)
    ]
    late = replication_pb2.EventualWrite(
        node="n3", incarnation=2, sequence=1, hlc=NOW, base=0, key=b"k1", value=b"late"
    )
    locked = replication_pb2.EventualWrite(
        node="n3", incarnation=2, sequence=2, hlc=NOW, base=9, key=b"t0", value=b"waits"
    )
    name = kv_pb2.RequestId(session=b"c" * 16, sequence=1, started=NOW)
    early = {"transaction": txn[4], "anchor": 1, "participants": [0, 1], "part": {"then": [put[3]]}}
    leased = {"then": [{"put": {"key": b"lock", "new_lease": {"ttl_ms": 60_000}}}]}
    return [
        Command(term_start=replication_pb2.TermStartCommand()),
        *(Command(put=replication_pb2.PutCommand(key=b"k%d" % n, value=b"value %d" % n)) for n in range(5)),
        Command(delete=replication_pb2.DeleteCommand(key=b"k2")),
        Command(put=replication_pb2.PutCommand(key=b"named", value=b"once"), request=name),
        Command(sequence=replication_pb2.SequenceCommand(writes=[*writes, late])),
        *(Command(prepare=command) for command in prepare),
        Command(sequence=replication_pb2.SequenceCommand(writes=[locked])),
        Command(decide=replication_pb2.DecideCommand(transaction=txn[1], commit=True, succeeded=True)),
        Command(decide=replication_pb2.DecideCommand(transaction=txn[2], commit=False)),
        Command(decide=replication_pb2.DecideCommand(transaction=txn[3], commit=False)),
        Command(keyspace={"keyspace": "ks", "create": {}}),
        Command(keyspace={"keyspace": "ks", "lease_grant": {"ID": 1, "TTL": 60}}),
        *(Command(keyspace={"keyspace": "ks", "put": {"key": b"k", "lease": lease}}) for lease in (0, 1)),
        Command(prepare=early),
        Command(resolve={"transaction": txn[4], "commit": True, "succeeded": True, "early": {"anchor": 1}}),
        Command(transact={"part": leased}, request={"session": b"c" * 16, "sequence": 2, "started": NOW}),
        Command(delete={"key": b"archived"}),
        Command(collect={"horizon": 24, "forget": 7}),
        Command(delete={"key": b"k3"}),
        Command(sequence={"writes": [{"node": "n2", "incarnation": 1, "sequence": 4, "key": b"too old"}]}),
    ]


@functools.cache
def rows() -> tuple[tuple[bytes, bytes], ...]:
    """Return the shard's rows in key order after applying `_commands()`."""
    store = MemoryStore(random.Random(0))
    table = Table(SHARD, store)
    machine = StateMachine(table)
    for index, command in enumerate(_commands(), 1):
        command.hlc = NOW + index
        machine.apply(Entry(index, 1, int(replication_pb2.ENTRY_KIND_COMMAND), command.SerializeToString()))
    machine.before_freeze()
    found = tuple(table.scan(b"", None))
    assert {key[0] for key, _ in found} == set(b"FQbcdefhijkmnpqstuwyz"), "a kind of row is missing"
    assert len(found) < rules.STEP_WORK_MAX
    return found


def store_of(shard_rows: list[tuple[bytes, bytes]] | tuple[tuple[bytes, bytes], ...]) -> MemoryStore:
    """Return a store whose shard contains the given rows."""
    store = MemoryStore(random.Random(0))
    store.commit({SHARD: shard_rows})
    return store
