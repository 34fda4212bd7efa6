"""Write the frozen logs of the newest cluster version, and their effects. See tests/frozen/README.md."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import product
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode import cluster_version, limits, rules
from kvnode.shard.sequences import sequential_key
from kvnode.types import Entry
from tests.frozen import logs
from tests.support.keyspaces import ALL, NAME, PREFIX, delete_op, put_op, range_op
from tests.support.state_machine import (
    NOW,
    Command,
    Machine,
    delete,
    eventual,
    get,
    part,
    put,
    ranged,
    request,
    txn,
    txn_to_proto,
)

KIB = 1024
MIB = 1024 * KIB


class Recorder:
    """A state machine that records its entries. Each is a step of its own, except within `step`."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.steps: list[logs.Step] = []
        self._is_grouping = False

    def do(self, what: str = "", **fields: Any) -> Any:
        """Apply the command with these fields, and return its result."""
        command = Command(**{"hlc": NOW, **fields})
        operation = command.WhichOneof("operation")
        if operation == "keyspace":
            operation += f".{command.keyspace.WhichOneof('operation')}"
        if not self._is_grouping:
            self.steps.append((f"{operation} {what}".strip(), []))
        data = command.SerializeToString()
        self.steps[-1][1].append(data)
        return self.machine.apply(Entry(self.machine.applied + 1, 1, 1, data))

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Record all entries of the block as one step."""
        self.steps.append((what, []))
        self._is_grouping = True
        yield
        self._is_grouping = False

    def etcd(self, what: str = "", /, *, space_allowance: int = 0, **fields: Any) -> Any:
        """Apply a write to a keyspace. As in a node, the command repeats the id of the request."""
        write = {"keyspace": NAME, **fields}
        return self.do(what, keyspace=write, request=fields.get("request"), space_allowance=space_allowance)

    def prepare(self, number: int, *operations: Any, what: str = "", **fields: Any) -> Any:
        """Prepare a transaction that has this shard as one of two participants."""
        prepare = {"transaction": _id(number), "participants": [0, 1], "part": part(*operations), **fields}
        return self.do(what, prepare=prepare)

    def sequence(self, what: str, *writes: Any) -> None:
        """Apply an entry with eventual writes."""
        self.do(what, sequence={"writes": writes})

    def finish_deletion(self) -> None:
        """Apply the remaining steps of the keyspace's deletion."""
        while self.machine.keyspaces.by_name[NAME].deletion is not None:
            self.do(keyspace_step={"keyspace": NAME})


def _id(number: int) -> Any:
    return txn_to_proto(txn(number))


def _vector(**latest: int) -> list[dict[str, Any]]:
    return [{"node": node, "incarnation": 1, "sequence": sequence} for node, sequence in latest.items()]


def _session(number: int) -> bytes:
    return b"%016d" % number


def _keys(count: int, prefix: bytes = b"k") -> list[bytes]:
    return [b"%b%05d" % (prefix, number) for number in range(count)]


def _fill(log: Recorder, keys: list[bytes], value: bytes = b"v", **fields: Any) -> None:
    with log.step(f"put {len(keys)} keys"):
        for start in range(0, len(keys), 128):
            puts = [{"put": {"key": key, "value": value, **fields}} for key in keys[start : start + 128]]
            log.do(transact={"part": {"then": puts}})


def keys(log: Recorder) -> None:
    log.do(term_start={})
    log.do(put={"key": b"a", "value": b"1"})
    log.do("with a matching revision", put={"key": b"a", "value": b"2", "if_revision": 2})
    for what in ("with another revision", "retried"):
        log.do(what, put={"key": b"a", "if_revision": 2}, request=request(_session(1), 1))
    for what in ("with a request id", "retried"):
        log.do(what, put={"key": b"b", "value": b"1"}, request=request(_session(1), 2, acknowledged=1))
    log.do("of the longest key", put={"key": b"k" * rules.KEY_SIZE_BYTES_MAX})
    log.do("of the largest value", put={"key": b"large", "value": bytes(limits.VALUE_SIZE_BYTES_MAX)})
    log.do(delete={"key": b"large"})
    log.do("of a missing key", delete={"key": b"missing"})
    log.do("sequential", put={"key": b"queue/", "sequential": True})
    log.do("of an imported sequential name", put={"key": sequential_key(b"queue/", 0x5000)})
    log.do("sequential", put={"key": b"queue/", "sequential": True})
    _fill(log, _keys(5, b"p/"))
    log.do("of a page", delete_prefix={"prefix": b"p/", "limit": 3})
    log.do("of the rest", delete_prefix={"prefix": b"p/", "start": b"p/00003", "limit": 3})
    _fill(log, [b"overtaken"])
    overtaking = [{"delete": {"key": key, "overtakes": True}} for key in (b"overtaken", b"missing")]
    log.do("that overtakes writes", transact={"part": {"then": overtaking}})
    log.do("that overtakes a write", delete_prefix={"prefix": b"p/", "limit": 3, "overtakes": True})
    log.do(collect={"horizon": log.machine.applied - 1})
    log.do(configure={"voters": ["n1", "n2"], "outgoing": ["n1"], "learners": ["n3"]})
    access = {"roles": [{"name": "r", "read": [b"a"]}], "users": [{"name": "u", "roles": ["r"], "number": 2}]}
    cluster_map = {"epoch": 9, "level": 4, "members": [{"name": "n1", "uid": "u1"}], "access": access}
    log.do(cluster={"map": cluster_map})
    log.do("from an old epoch", cluster={"expected_epoch": 8, "map": {"epoch": 10}})
    log.do("that begins a generation", term_start={}, begins_history=True, hlc=NOW + 1)


def batches(log: Recorder) -> None:
    log.prepare(1, put(b"locked", b"0"))
    writes = [
        {"key": b"a", "value": b"1", "request": request(_session(1), 1)},
        {"key": b"locked", "value": b"1", "request": request(_session(1), 2)},
        {"key": b"empty", "value": b"", "ttl_ms": 5_000, "after": _vector(n1=3)},
    ]
    for what in ("with a locked key", "retried"):
        log.do(what, batch={"writes": writes})
    log.do("of deletes", batch={"writes": [{"key": b"a"}, {"key": b"missing"}]})


def batch_limits(log: Recorder) -> None:
    for key in _keys(6):
        log.do(put={"key": key, "value": bytes(MIB)})
    log.do("that replaces too much", batch={"writes": [{"key": key, "value": b"1"} for key in _keys(6)]})


def eventual_writes(log: Recorder) -> None:
    log.do(put={"key": b"k", "value": b"strong"})
    log.do("behind a strong write", sequence={"writes": [eventual(1, base=0)]})
    log.do("with a duplicate", sequence={"writes": [eventual(1), eventual(2), eventual(3, b"gone", None)]})
    log.do("of an older write", sequence={"writes": [eventual(1, hlc=NOW - 9, base=1, node="a")]})
    log.do("from a fast clock", sequence={"writes": [eventual(4, b"fast", hlc=NOW + (60_000 << 16))]})
    origin = {"node": "b", "incarnation": 1, "hlc": NOW}
    for sequence, key in ((5, b"count"), (6, b"count"), (7, b"k")):
        write = {**origin, "sequence": sequence, "key": key, "increment": 3, "ttl_ms": 900}
        log.do("of an increment", sequence={"writes": [write]})
    log.prepare(1, put(b"k"))
    log.do("behind a lock", sequence={"writes": [eventual(8), eventual(9, value=b"later")]})
    log.do(resolve={"transaction": _id(1), "commit": True, "succeeded": True, "committed_at": NOW})
    count = rules.SUPERSEDED_WRITES_PER_SHARD_MAX + 1
    log.do(
        "of too many superseded writes", sequence={"writes": [eventual(10 + n, base=0) for n in range(count)]}
    )
    log.do(retire={"node": "b", "incarnation": 1})
    log.do("from a retired origin", sequence={"writes": [eventual(10 + count)]})


def write_order(log: Recorder) -> None:
    for number, (field, term) in enumerate((("committed", 0), ("received", 1), ("received", 2)), 1):
        seen = {field: log.do(put={"key": b"k"}).revision, "received_term": term}
        log.sequence(f"with a {field} index and term {term}", eventual(number, base=0, **seen))
    log.sequence("with a vector", eventual(1, b"v", node="c", base=0, after=_vector(d=1)))
    log.sequence("that is overtaken", eventual(1, b"v", node="d", base=0, hlc=NOW + 9))
    slow = {"key": b"v", "base": 0, "hlc": NOW - 9}
    log.sequence("after the current version", eventual(1, node="e", after=_vector(c=1), **slow))
    log.sequence("after its origin's version", eventual(2, node="e", is_pinned=True, **slow))
    log.sequence("that loses and overtakes", eventual(1, node="f", after=_vector(d=9), **slow))
    log.sequence("that a loser has overtaken", eventual(2, b"v", node="d", base=0, hlc=NOW + 9))
    log.sequence("that has seen the vector which names it", eventual(3, b"v", node="d"))
    log.sequence("of a later incarnation", eventual(1, b"v", node="d", incarnation=2, base=0, hlc=NOW + 9))
    log.do("after pending increments", put={"key": b"n", "value": b"0"}, after=_vector(g=1))
    for number in (1, 2):
        log.sequence("of an increment after a reset", eventual(number, b"n", node="g", base=0, increment=1))
    for after in (_vector(h=1), []):
        log.do("of a counter", delete={"key": b"n"}, after=after)
        log.do("into the archive", collect={"horizon": log.machine.applied})
    log.sequence("of an increment before two deletions", eventual(1, b"n", node="h", base=0, increment=1))
    full = _vector(**{f"m{number}": 1 for number in range(rules.SEEN_NODES_MAX)})
    log.sequence("with a full vector", eventual(4, b"v", after=full))
    log.prepare(1, put(b"k"))
    vote = log.machine.applied
    log.sequence("before a vote", eventual(5, base=vote - 1))
    log.sequence("after a vote", eventual(6, base=0, received=vote, received_term=1))
    log.sequence("after a blocked write", eventual(2, node="c", base=log.machine.applied, hlc=NOW - 9))
    log.do(resolve={"transaction": _id(1), "commit": True, "succeeded": True, "committed_at": NOW})


def delayed_writes(log: Recorder) -> None:
    log.sequence("after coalesced writes", eventual(3, b"other", skipped=2, replaced_by=5))
    log.sequence("of a write that was coalesced", eventual(2))
    log.sequence("that skips sequenced writes too", eventual(5, skipped=4, replaced_by=5))
    for sequence, waited_ms in ((6, 900), (7, 899), (8, 400)):
        log.sequence(f"after {waited_ms} ms of its TTL", eventual(sequence, ttl_ms=900, waited_ms=waited_ms))
    log.sequence("that keeps a TTL after its own", eventual(9, ttl_ms=900, waited_ms=900, keep_ttl=True))
    log.do(expire={}, age_ms=600)
    log.sequence("that has not seen the expiry", eventual(10, base=0))
    base = log.do(put={"key": b"kept", "ttl_ms": 100}).revision
    log.do(expire={}, age_ms=900)
    kept = {"base": base, "keep_ttl": True, "kept_ttl_ms": 50, "seen_ttl": 701}
    log.sequence("that keeps the TTL of an expired key", eventual(11, b"kept", **kept))
    log.sequence("that keeps the TTL of a replaced version", eventual(12, **kept | {"base": 0}))
    window = {"key": b"n", "base": 0, "increment": 1, "ttl_ms": 500}
    log.sequence("that begins a window", eventual(13, hlc=NOW, waited_ms=100, **window))
    log.sequence("in the window", eventual(14, seen_ttl=NOW, kept_ttl_ms=9, **window))
    log.sequence("of another, ended window", eventual(1, node="c", waited_ms=501, **window))
    log.sequence("that ends the window", eventual(15, hlc=NOW + 1, seen_ttl=NOW, **window))
    for number in range(1, rules.WRITE_GAPS_MAX + 2):
        log.sequence("after a gap", eventual(15 + number, b"gap", increment=1, after=_vector(d=number)))
    for number in range(1, rules.WRITE_GAPS_MAX + 2):
        log.sequence("into a gap", eventual(number, b"gap", b"100", node="d", base=0, hlc=NOW + 99))
    for number in (1, 2):
        value = bytes(rules.EXPIRED_VALUE_SIZE_BYTES_MAX - 1 + number)
        expired = {"keep_ttl": True, "ttl_ms": 5, "waited_ms": 9, "after": _vector(f=1)}
        log.sequence("that has expired after a gap", eventual(number, b"x", value, node="e", **expired))
    log.do("after pending increments", transact={"part": {"then": [put(b"n")], "after": _vector(c=2)}})
    log.do(retire={"node": "b", "incarnation": 1})


def archive(log: Recorder) -> None:
    longest = b"k" * rules.ARCHIVED_KEY_SIZE_BYTES_MAX
    for key in (b"forgotten", b"k", b"twice", longest, longest + b"a"):
        log.do(delete={"key": key})
    log.sequence("of a deletion", eventual(1, b"eventual", None, node="c", hlc=NOW + 9))
    log.do("into the archive", collect={"horizon": 6, "forget": 1, "limit": 9, "committed": 6})
    names = (b"k", b"eventual", longest, longest + b"a", longest + b"b")
    writes = [eventual(number, key, base=1, after=_vector(d=1)) for number, key in enumerate(names, 1)]
    log.sequence("of archived keys and a new one", *writes)
    log.sequence("that has seen an archived deletion", eventual(6, base=2))
    for number, key in enumerate((b"forgotten", b"new", longest + b"b"), 1):
        log.sequence("into quarantine", eventual(number, key, node="e", base=0))
    log.do(delete={"key": b"twice"})
    log.do("of an archived key", collect={"horizon": log.machine.applied})
    for limit in (1, 9):
        log.do(
            f"of up to {limit} archived keys",
            collect={"forget": log.machine.applied, "limit": limit, "forced": limit},
        )
        log.do(f"of up to {limit} quarantined writes", collect={"discard_quarantined": limit})
    base = log.machine.applied
    for node in "fg":
        log.do(
            "after a pending write",
            delete_prefix={"prefix": b"p/", "limit": 9},
            after=_vector(**{node: 2}),
        )
    for number, key in enumerate((b"p/seen", b"outside", b"p/unseen"), 1):
        log.sequence("beside a deleted prefix", eventual(number, key, node="f", base=base))


def archive_limits(log: Recorder) -> None:
    count = rules.STEP_WORK_MAX // rules.WRITE_COST + 1
    with log.step("delete more keys than one step collects"):
        for key in _keys(count):
            log.do(delete={"key": key})
    while log.machine.rows.tombstones:
        log.do("into the archive", collect={"horizon": count})
    log.do("of one step of the archive", collect={"forget": count, "limit": count})
    writes = [eventual(number, key, base=0) for number, key in enumerate(_keys(count, b"new"), 1)]
    log.sequence("into quarantine", *writes)
    log.do("of one step of the quarantine", collect={"discard_quarantined": count})


def expiry(log: Recorder) -> None:
    lease = log.do(grant={"ttl_ms": 5_000, "owner": 2}).lease
    log.do("with a lease", put={"key": b"leased", "lease": lease})
    log.do("with a TTL", put={"key": b"expiring", "ttl_ms": 1_000})
    log.do("that keeps the TTL", put={"key": b"expiring", "value": b"2", "keep_ttl": True})
    log.do("with an unknown lease", put={"key": b"x", "lease": lease + (1 << 20)})
    new_lease = {"then": [{"put": {"key": b"lock/", "sequential": True, "new_lease": {"ttl_ms": 9_000}}}]}
    log.do("with a new lease", transact={"part": new_lease}, request=request(_session(1), 1))
    expires = log.machine.rows.version(b"expiring").expires
    for number, age_ms in enumerate((expires + rules.OVERDUE_MS - 1, expires + rules.OVERDUE_MS), 1):
        log.do("as time passes", term_start={}, age_ms=age_ms)
        log.prepare(number, get(b"expiring"), what="of an expired key")
        log.do(resolve={"transaction": _id(number)})
    log.do("with a renewal", expire={"renew": [lease]}, age_ms=4_000)
    log.do("without permission", revoke={"lease": lease, "allowed_prefixes": [b"other"]})
    log.do(revoke={"lease": lease})
    _fill(log, _keys(rules.EXPIRE_MAX + 1), ttl_ms=100)
    for _ in range(4):
        log.do(expire={}, age_ms=20_000)


def transactions(log: Recorder) -> None:
    _fill(log, _keys(rules.RANGE_LIMIT_DEFAULT + 1))
    increment = kv_pb2.BatchOperation(increment={"key": b"count", "by": 2})
    compares = [kv_pb2.Compare(key=b"k00000", value=b"v"), kv_pb2.Compare(key=b"none", exists=False)]
    log.do(
        transact={"part": part(put(), get(), ranged(b"k"), delete(b"k00000"), increment, compare=compares)}
    )
    log.do("that fails its comparison", transact={"part": part(put(), compare=compares, otherwise=[get()])})
    log.prepare(1, put(b"a"), get(b"b"), ranged(b"c"), request=request(_session(1), 1))
    log.prepare(2, put(b"a"), what="of a locked key")
    log.do("of a locked key", put={"key": b"cc"})
    commit = {"commit": True, "succeeded": True, "committed_at": NOW}
    log.do(decide={"transaction": _id(1), "response": b"\x08\x01", **commit})
    log.do(forget={"transactions": [_id(1)]})
    log.do("to abort", decide={"transaction": _id(2)})
    log.prepare(2, put(b"a"), what="after its abort")
    for number in (3, 4):
        log.prepare(number, put(b"a", b"%d" % number), anchor=1)
        log.do("unless it has voted", resolve={"transaction": _id(number), "unless_voted": True})
        early = {"anchor": 1, "anchor_vote": number, "decided_up_to": number - 1, "response": b"\x08\x01"}
        log.do("early", resolve={"transaction": _id(number), "early": early, **commit})


def transaction_limits(log: Recorder) -> None:
    _fill(log, [b"a", b"b"], bytes(rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX // 2 - KIB))
    log.do("with the largest results", transact={"part": part(get(b"a"), get(b"b"))})
    log.do("with too large results", transact={"part": part(get(b"a"), get(b"b"), get(b"a"))})
    log.do(transact={"part": part(delete(b"a"), delete(b"b"))})
    cases: list[tuple[str, int, Callable[[int], Any]]] = [
        ("transactions", rules.TRANSACTIONS_PREPARED_PER_SHARD_MAX, lambda n: put(b"%d" % n)),
        ("ranges", rules.TRANSACTION_RANGES_PER_SHARD_MAX, lambda n: ranged(b"r%d" % n)),
        ("bytes", rules.TRANSACTIONS_PREPARED_SIZE_BYTES_MAX // MIB, lambda n: put(b"%d" % n, bytes(MIB))),
    ]
    first = 1
    for what, count, operation in cases:
        numbers = range(first, first + count + 1)
        with log.step(f"prepare too many {what}, and abort them"):
            for number in numbers:
                log.prepare(number, operation(number))
            for number in numbers:
                log.do(resolve={"transaction": _id(number)})
        first += len(numbers)
    with log.step("resolve more transactions than are remembered"):
        for number in range(first, rules.TRANSACTION_OUTCOMES_PER_SHARD_MAX + 2):
            log.do(resolve={"transaction": _id(number)})
    log.prepare(1, put(), what="of a forgotten transaction")
    for size_bytes in (log.machine.transactions.outcomes_bytes - 1_000, 0):
        log.do(f"of the outcomes above {size_bytes} bytes", collect={"outcomes_bytes_max": size_bytes})


def session_limits(log: Recorder) -> None:
    def write(what: str, session: int, sequence: int, hlc: int = NOW, **command: Any) -> None:
        request_id = request(_session(session), sequence, started=hlc)
        request_id.owner = session % 2
        log.do(what, request=request_id, hlc=hlc, **(command or {"put": {"key": b"k"}}))

    with log.step("keep too many results in a session"):
        for sequence in range(1, rules.CLIENT_RESULTS_PER_SESSION_MAX + 2):
            write("", 0, sequence)
    for sequence in (1, 2):
        write("retried", 0, sequence)
    with log.step("open too many sessions"):
        for session in range(1, rules.CLIENT_SESSIONS_PER_SHARD_MAX + 2):
            write("", session, 1, NOW + session)
    for size_bytes in (log.machine.clients.memory_bytes - 5_000, 0):
        log.do(f"of the sessions above {size_bytes} bytes", collect={"sessions_bytes_max": size_bytes})
    later = NOW + (rules.CLIENT_SESSION_IDLE_MS_MAX << 16) + 5_000
    write("after half of the sessions have been idle for too long", 0, 1, later)
    later += 10_000
    log.do(put={"key": b"large", "value": bytes(MIB)})
    read = {"transact": {"part": part(get(b"large"), put())}}
    with log.step("keep too large results in a session"):
        for sequence in range(1, rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX // MIB + 1):
            write("", 20_000, sequence, later, **read)
    with log.step("keep too large results in all sessions"):
        for session in range(rules.CLIENT_RESULTS_SIZE_BYTES_MAX // MIB):
            write("", 20_001 + session, 1, later + 1 + session, **read)
    write("retried with a large response", 20_032, 1, later + 32, **read)
    log.do("of the responses", collect={"responses": True})
    log.do(put={"key": b"large", "value": bytes(rules.SMALL_RESPONSE_SIZE_BYTES)})
    for what in ("on a full store", "retried"):
        write(what, 30_000, 1, later + 100, space_allowance=1, **read)


def work_limits(log: Recorder) -> None:
    _fill(log, _keys(8, b"large/"), bytes(MIB))
    _fill(log, _keys(1_000, b"long/" + bytes(3 * KIB)))
    _fill(log, _keys(5_000, b"small/"))
    compare = kv_pb2.Compare(key=b"large/00000", operator=kv_pb2.COMPARE_OPERATOR_NOT_EQUAL, value=b"")
    for count in (rules.ENTRY_WORK_MAX // KIB - 1, rules.ENTRY_WORK_MAX // KIB + 1):
        log.do(f"that compares {count} MiB", transact={"part": part(put(), compare=[compare] * count)})
    for prefix in (b"large/", b"long/", b"small/"):
        log.do("of one step", delete_prefix={"prefix": prefix, "limit": 10_000})
    log.do("of one step", collect={"horizon": log.machine.applied})


def keyspace(log: Recorder) -> None:
    log.etcd(create={})
    log.etcd("again", create={})
    log.etcd(announce={"node": "n1", "url": "http://127.0.0.1:2379"})
    log.etcd(put={"key": b"a", "value": b"1"})
    log.etcd(put={"key": b"a", "value": b"2", "prev_kv": True}, request=request(_session(1), 1))
    log.do("into the keyspace", put={"key": PREFIX + b"native", "value": b"1"})
    log.do("into the keyspace", sequence={"writes": [eventual(1, PREFIX + b"eventual")]})
    log.etcd("with the shortest TTL", lease_grant={"ID": 7, "TTL": 1})
    log.etcd("with the longest TTL", lease_grant={"ID": 8, "TTL": rules.KEYSPACE_LEASE_TTL_S_MAX + 1})
    for lease in (7, 8, 9):
        log.etcd("with a lease", put={"key": b"leased%d" % lease, "lease": lease})
    nested = {"request_txn": {"success": [delete_op(key=b"native", prev_kv=True)]}}
    success = [put_op(b"b"), range_op(**ALL, revision=3), range_op(**ALL, sort_order=2, limit=2), nested]
    log.etcd(txn={"compare": [{"key": b"a", "target": 3, "value": b"2"}], "success": success})
    log.etcd(delete_range={"key": b"a", "range_end": b"c", "prev_kv": True})
    log.etcd(lease_revoke={"ID": 8})
    log.do(expire={}, age_ms=10_000)
    log.etcd(compact={"revision": 4})
    log.etcd("of a compacted revision", txn={"success": [put_op(b"c"), range_op(key=b"a", revision=3)]})
    log.do(keyspace_collect={"keyspace": NAME, "limit": 100})
    log.etcd(retain={"age_ms": 1_000, "revisions": 2})
    log.do(keyspace_collect={"keyspace": NAME, "limit": 100}, hlc=NOW + (2_000 << 16))
    log.etcd(set_limits={"txn_operations_max": 500})
    with log.step("announce too many nodes"):
        for number in range(rules.KEYSPACE_ENDPOINTS_MAX):
            log.etcd(announce={"node": f"m{number}", "url": "http://127.0.0.1:2379"})
    log.etcd(drop={})
    while NAME in log.machine.keyspaces.by_name:
        log.do(keyspace_collect={"keyspace": NAME, "limit": 100})


def keyspace_limits(log: Recorder) -> None:
    log.etcd(create={})
    log.etcd(lease_grant={"ID": 7, "TTL": 60})
    with log.step("put keys with and without a lease"):
        for prefix, lease in ((b"k", 0), (b"l", 7)):
            names = _keys(rules.KEYSPACE_DELETE_WORK_MAX // 4, prefix)
            for start in range(0, len(names), 100):
                log.etcd(txn={"success": [put_op(key, lease=lease) for key in names[start : start + 100]]})
    for count in (rules.DELETES_WITHOUT_SPACE, rules.DELETES_WITHOUT_SPACE + 1):
        first = 100 * count
        ranges = {"key": b"k%05d" % first, "range_end": b"k%05d" % (first + count)}
        log.etcd(f"of {count} keys on a full store", delete_range=ranges, space_allowance=1)
        log.finish_deletion()
    log.etcd("in steps", delete_range={"key": b"k", "range_end": b"l"}, request=request(_session(1), 1))
    log.etcd("during the deletion", put={"key": b"a"})
    log.finish_deletion()
    log.etcd("in steps", lease_revoke={"ID": 7})
    log.finish_deletion()
    log.etcd(put={"key": b"large", "value": bytes(MIB - KIB)})
    for count in (3, 4, 10):
        log.etcd(
            f"that returns {count} MiB", txn={"success": [put_op(b"a")] + [range_op(key=b"large")] * count}
        )
    log.do(keyspace_collect={"keyspace": NAME, "limit": 100_000, "is_urgent": True})


def migration(log: Recorder) -> None:
    def version(key: bytes, revision: int, **fields: Any) -> dict[str, Any]:
        return {"key": key, "create_revision": 5, "mod_revision": revision, "version": 2, **fields}

    log.etcd(create={"following": True})
    log.etcd(lease_grant={"ID": 7, "TTL": 60}, importing=True)
    log.etcd(
        "of the keys",
        copy={"keys": [version(b"a", 9, value=b"1", lease=7), version(b"b", 8)], "revision": 10},
    )
    events = [{"kv": version(b"a", 11, value=b"2")}, {"type": 1, "kv": version(b"b", 11)}]
    log.etcd("of events", copy={"events": events, "revision": 11})
    log.etcd("with a gap", copy={"events": [{"kv": version(b"a", 13)}], "revision": 13})
    log.etcd("while following", put={"key": b"a"})
    log.etcd("that promotes", copy={"promote": True, "revision": 11})
    log.etcd(put={"key": b"a"})


def conditions(log: Recorder) -> None:
    def increment(key: bytes, **fields: Any) -> Any:
        return kv_pb2.BatchOperation(increment={"key": key, **fields})

    revision = log.do(put={"key": b"n", "value": b"5"}).revision
    log.do(delete={"key": b"deleted"})
    operands = {
        "exists": (False, True),
        "revision": (0, revision, revision + 1),
        "number": (0, 5, 6),
        "value": (b"", b"5", b"6"),
    }
    for target, values in operands.items():
        with log.step(f"transact with each comparison of {target}"):
            for key, operator, value in product((b"n", b"deleted", b"none"), range(5), values):
                compare = {"key": key, "operator": operator, target: value}
                log.do(transact={"part": {"compare": [compare], "then": [put()], "otherwise": [get()]}})
    largest = (1 << 63) - 1
    texts = [b"%d" % number for number in (largest, largest + 1, -largest - 1, -largest - 2)]
    with log.step("increment values at and beyond the limits of a counter"):
        for number, text in enumerate([*texts, b"0" * 19, b"0" * 20, b"-0", b"+1", b" 1", b"1_0", b""]):
            for by in (1, -1):
                log.do(put={"key": b"count", "value": text})
                log.do(transact={"part": part(increment(b"count", by=by))})
                write = {"node": f"m{by}", "incarnation": 1, "sequence": number + 1, "hlc": NOW}
                log.do(sequence={"writes": [{**write, "key": b"count", "increment": by}]})
    for fields in ({}, {"max": 6}, {"by": -7, "min": 0}, {"ttl_ms": 900}, {}, {"keep_ttl": False}):
        branch = [increment(b"n", **fields)]
        log.do(f"that increments with {fields}", transact={"part": {"then": branch, "otherwise": branch}})
    for key, keep_ttl in product((b"n", b"none"), (False, True)):
        kept = {"key": key, "keep_value": True, "keep_ttl": keep_ttl, "ttl_ms": 0 if keep_ttl else 700}
        log.do("that keeps a value", transact={"part": {"then": [{"put": kept}, get(key)]}})
    log.do("with an unknown lease", transact={"part": {"then": [{"put": {"key": b"k", "lease": 1 << 20}}]}})
    for sequence, size in enumerate((1, 256, 257), 1):
        command = {"key": b"\xff" * size, "if_revision": 1}
        log.do(f"of a missing key of {size} bytes", delete=command, request=request(_session(1), sequence))
    reused = request(_session(1), 1)
    reused.keys_digest = 1
    log.do("with an id of other keys", put={"key": b"k"}, request=reused)
    for what, ahead in (("at", 0), ("beyond", 1)):
        started = NOW + (rules.CLOCK_SKEW_MS_MAX << 16) + ahead
        request_id = request(_session(2), 1 + ahead, started=started)
        log.do(f"from a clock {what} the skew", put={"key": b"k"}, request=request_id)
    for node in ("b", "a", "c"):
        log.do("with an equal timestamp", sequence={"writes": [eventual(1, b"tie", node=node, base=0)]})


def keyspace_conditions(log: Recorder) -> None:
    log.etcd(create={})
    log.etcd(lease_grant={"ID": 3, "TTL": 60})
    log.etcd("again", lease_grant={"ID": 3, "TTL": 60})
    for key, value, lease in ((b"b", b"3", 0), (b"a", b"4", 3), (b"c", b"2", 0), (b"b", b"3", 0)):
        log.etcd(put={"key": key, "value": value, "lease": lease})
    selections = ({"key": b"a"}, {"key": b"b"}, {"key": b"none"}, ALL)
    for target, field in enumerate(("version", "create_revision", "mod_revision", "value", "lease")):
        with log.step(f"txn with each comparison of {field}"):
            for selection, result, number in product(selections, range(4), range(6)):
                operand = b"%d" % number if field == "value" else number
                compare = {**selection, "result": result, "target": target, field: operand}
                log.etcd(txn={"compare": [compare], "failure": [range_op(key=b"a")]})
    with log.step("txn with each order of a range"):
        for target, order, limit, keys_only in product(range(5), range(3), (0, 1), (False, True)):
            read = range_op(**ALL, sort_target=target, sort_order=order, limit=limit, keys_only=keys_only)
            log.etcd(txn={"success": [read]})
    bounds = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
    with log.step("txn with each filter and revision of a range"):
        for field, number, count_only in product((*bounds, "revision"), range(2, 7), (False, True)):
            log.etcd(txn={"success": [range_op(**ALL, **{field: number}, limit=2, count_only=count_only)]})
    for key, ignored in product((b"none", b"a"), ("ignore_value", "ignore_lease")):
        log.etcd(f"with {ignored}", put={"key": key, ignored: True, "prev_kv": True})
    nested = {"request_txn": {"success": [delete_op(key=b"d"), range_op(**ALL)]}}
    log.etcd("that reads its writes", txn={"success": [put_op(b"d"), range_op(**ALL), nested]})
    log.etcd(put={"key": b"a", "lease": 3})
    log.etcd("of another user", lease_revoke={"ID": 3}, owner=2, own_leases_only=True)
    log.etcd("without permission", lease_revoke={"ID": 3}, allowed_prefixes=[PREFIX + b"b"])
    log.etcd("with permission", lease_revoke={"ID": 3}, allowed_prefixes=[PREFIX + b"a"])
    log.do("with the prefix of a keyspace", put={"key": b"etcd/{other}key"})
    log.etcd("over a native key", keyspace="other", create={})


def conflicts(log: Recorder) -> None:
    commit = {"commit": True, "succeeded": True, "committed_at": NOW}
    lease = log.do(grant={"ttl_ms": 5_000}).lease
    for key in (b"leased/1", b"leased/2"):
        log.do("with a lease", put={"key": key, "lease": lease})
    log.do("with a TTL", put={"key": b"expiring", "ttl_ms": 1_000})
    for what in ("", "again"):
        log.prepare(1, get(b"leased/1"), put(b"expiring"), what=what, request=request(_session(1), 1))
    log.prepare(2, put(b"other"), what="of the same request", request=request(_session(1), 1))
    log.do("of a locked key", transact={"part": part(put(b"leased/1"))})
    log.do("of a locked key", delete_prefix={"prefix": b"leased/", "limit": 10})
    log.do("of locked keys", expire={}, age_ms=10_000)
    for what in ("", "again"):
        log.do(what, decide={"transaction": _id(1), "response": b"\x08\x01", **commit})
    log.prepare(3, put(b"other"), what="of an executed request", request=request(_session(1), 1))
    log.do(expire={}, age_ms=10_000)

    log.etcd(create={})
    log.etcd(lease_grant={"ID": 7, "TTL": 60})
    names = _keys(rules.DELETES_WITHOUT_SPACE + 1)
    log.etcd(txn={"success": [put_op(key, lease=7) for key in names]})
    log.prepare(4, get(PREFIX + names[0]))
    log.etcd("of a key that is read", put={"key": names[0]})
    log.etcd("of a key that is read", delete_range=ALL)
    log.etcd("of a key that is read", lease_revoke={"ID": 7})
    log.do("of a lease whose key is read", expire={}, age_ms=100_000, space_allowance=1)
    log.do(resolve={"transaction": _id(4)})
    log.prepare(5, ranged(PREFIX + b"other"))
    log.do("of a lease in steps", expire={}, age_ms=100_000, space_allowance=1)
    log.do("behind a deletion", sequence={"writes": [eventual(1, PREFIX + names[0])]})
    log.finish_deletion()
    log.do(resolve={"transaction": _id(5)})
    log.etcd(txn={"success": [put_op(key) for key in names]})
    log.etcd("that returns too many keys", delete_range={**ALL, "prev_kv": True}, space_allowance=1)
    success = [put_op(b"a"), delete_op(key=b"k", range_end=b"l"), range_op(**ALL)]
    for what in ("in steps", "retried"):
        log.etcd(what, txn={"success": success}, request=request(_session(1), 2), space_allowance=1)
        log.finish_deletion()
    log.prepare(6, put(PREFIX + b"late"))
    log.etcd("of a locked keyspace", drop={})
    log.do(resolve={"transaction": _id(6), **commit})


SCRIPTS = (
    keys,
    batches,
    batch_limits,
    eventual_writes,
    write_order,
    delayed_writes,
    archive,
    archive_limits,
    expiry,
    transactions,
    transaction_limits,
    session_limits,
    work_limits,
    keyspace,
    keyspace_limits,
    migration,
    conditions,
    keyspace_conditions,
    conflicts,
)


def main() -> None:
    version = cluster_version.MAX_SUPPORTED
    effects = ""
    for script in SCRIPTS:
        recorder = Recorder()
        script(recorder)
        path = logs.path_of(version, script.__name__)
        path.parent.mkdir(parents=True, exist_ok=True)
        logs.write(path, recorder.steps)
        effects += "".join(f"{line}\n" for line in logs.replay(script.__name__, recorder.steps))
    (logs.FROZEN / str(version) / "effects.txt").write_text(effects)
    print(f"Set FROZEN_LOGS_CHECKSUM in kvnode/rules.py to 0x{zlib.crc32(effects.encode()):08X}.")


if __name__ == "__main__":
    main()
