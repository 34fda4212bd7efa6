"""Transactions and request deduplication for the fake cluster.

As in the real server, all reads of a transaction see one state, exactly one branch runs, and the anchor shard
records the result by the rules of "Exactly once" in docs/protocols/two_phase_commit.md. The fake omits locks
and lock waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc

from kvapi.v1 import kv_pb2
from kvcommon.hashing import anchor_key, shard_of
from tests.support.fake_refusals import Refusal

if TYPE_CHECKING:
    from tests.support.fake_cluster import FakeNode, Record


class ClientSessions:
    """One shard's recorded results of writes, by request id."""

    def __init__(self) -> None:
        self.results: dict[bytes, dict[int, Any]] = {}
        """Maps a session and a sequence number to the response, or to the COMPARE_FAILED error."""
        self.forgotten: dict[bytes, int] = {}
        """Maps a session to the sequence number up to which its results have been discarded."""
        self.horizon = 0
        """An unknown session that started at or before this HLC timestamp is treated as expired."""

    def forget_all(self, horizon: int) -> None:
        """Expire all sessions, as if they had been idle for too long."""
        self.results = {}
        self.forgotten = {}
        self.horizon = horizon

    def once(self, request: kv_pb2.RequestId, execute: Callable[[], Any]) -> Any:
        """Call `execute` for a new request id, or return the recorded result for a retry."""
        results = self.results.get(request.session)
        if results is None:
            if request.started <= self.horizon:
                raise expired(self.horizon + 1)
            results = self.results[request.session] = {}
        if request.sequence not in results:
            if request.sequence <= self.forgotten.get(request.session, 0):
                raise expired(self.horizon + 1)
            try:
                results[request.sequence] = execute()
            except Refusal as refusal:
                if refusal.reason != "COMPARE_FAILED":
                    raise
                results[request.sequence] = refusal
        forgotten = self.forgotten[request.session] = max(
            request.acknowledged, self.forgotten.get(request.session, 0)
        )
        for sequence in [sequence for sequence in results if sequence <= forgotten]:
            del results[sequence]
        result = results[request.sequence]
        if isinstance(result, Refusal):
            raise result
        return result


def expired(clock: int) -> Refusal:
    """Return a SESSION_EXPIRED error that reports `clock`."""
    return Refusal(grpc.StatusCode.FAILED_PRECONDITION, "SESSION_EXPIRED", {"clock": str(clock)})


def transact(node: FakeNode, request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
    """Execute a transaction at the leader of its anchor shard."""
    cluster = node.cluster
    anchor = cluster.shards[shard_of(anchor_key(request), len(cluster.shards))]
    leader = node._leader_of(anchor.number)
    leader.calls["Txn led"] += 1

    def execute() -> kv_pb2.TxnResponse:
        succeeded = all(_holds(compare, _record(node, compare.key)) for compare in request.compare)
        sums = [
            evaluate_increment(node, operation.increment)
            for operation in request.then
            if operation.HasField("increment")
        ]
        succeeded = succeeded and not any(item.out_of_bounds for item in sums)
        response = kv_pb2.TxnResponse(succeeded=succeeded, transaction_id="t1")
        touched = {anchor.number: None}
        writes = []
        for operation in request.then if succeeded else request.otherwise:
            kind = operation.WhichOneof("operation")
            item = getattr(operation, kind or "")
            result = response.results.add()
            record = None if kind == "range" else _record(node, item.key)
            if kind == "range":
                result.range.CopyFrom(node.range(item))
            elif kind == "get":
                result.get.found = record is not None
                if record is not None:
                    result.get.value = record.value or b""
                    result.get.revision = record.revision
            elif kind == "increment":
                result.increment.CopyFrom(evaluate_increment(node, item))
                if not result.increment.out_of_bounds:
                    writes.append((item.key, b"%d" % result.increment.value, result.increment))
            else:
                getattr(result, kind or "").SetInParent()
                writes.append((item.key, item.value if kind == "put" else None, getattr(result, kind or "")))
                if kind == "delete":
                    result.delete.found = record is not None
            if kind != "range":
                touched[shard_of(item.key, len(cluster.shards))] = None
        for key, value, result in writes:
            result.revision = cluster.shards[shard_of(key, len(cluster.shards))].append(
                key, value, strong=True
            )
        token = request.session
        for number in touched:
            shard_leader = cluster.nodes[cluster.leaders[number] or node.name]
            response.served.append(
                shard_leader._served(number, kv_pb2.CONSISTENCY_STRONG, token, shard_leader)
            )
            token = response.served[-1].session
        return response

    if not request.HasField("request"):
        return execute()
    return anchor.sessions.once(request.request, execute)  # type: ignore[no-any-return]


def evaluate_increment(node: FakeNode, request: kv_pb2.IncrementRequest) -> kv_pb2.IncrementResponse:
    """Return the response to an increment without applying it."""
    record = _record(node, request.key)
    value = record.value or b"" if record is not None else b"0"
    if not value.removeprefix(b"-").isdigit():
        raise Refusal(
            grpc.StatusCode.FAILED_PRECONDITION,
            "NOT_A_NUMBER",
            {"key": repr(request.key)},
            message=f"{value!r}",
        )
    total = int(value) + request.by
    low = request.min if request.HasField("min") else total
    high = request.max if request.HasField("max") else total
    if low <= total <= high:
        return kv_pb2.IncrementResponse(value=total)
    return kv_pb2.IncrementResponse(
        value=int(value), out_of_bounds=True, revision=record.revision if record is not None else 0
    )


def _record(node: FakeNode, key: bytes) -> Record | None:
    record = node.cluster.shards[shard_of(key, len(node.cluster.shards))].tables[-1].get(key)
    return record if record is not None and record.value is not None else None


def _holds(compare: kv_pb2.Compare, record: Record | None) -> bool:
    subject = compare.WhichOneof("operand")
    if subject == "exists":
        return (record is not None) == compare.exists
    actual: Any = record.value if record is not None else None
    operand: Any = compare.value
    if subject == "revision":
        actual = record.revision if record is not None else 0
        operand = compare.revision
    elif subject == "number":
        actual = int(record.value or 0) if record is not None else 0
        operand = compare.number
    elif record is None:
        return compare.operator == kv_pb2.COMPARE_OPERATOR_NOT_EQUAL
    return bool(
        {
            kv_pb2.COMPARE_OPERATOR_EQUAL: actual == operand,
            kv_pb2.COMPARE_OPERATOR_NOT_EQUAL: actual != operand,
            kv_pb2.COMPARE_OPERATOR_GREATER: actual > operand,
            kv_pb2.COMPARE_OPERATOR_LESS: actual < operand,
        }[compare.operator]
    )
