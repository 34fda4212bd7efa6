"""Tests of the validation of transactions and request ids."""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.api.validation import kv
from kvnode.api.validation.txn import check_txn
from kvnode.errors import InvalidRequest
from kvnode.routing.shard_map import ShardMap
from tests.support.messages import to_generated, to_library
from tests.support.node_services import KV_METHODS

Compare = kv_pb2.Compare
Operation = kv_pb2.BatchOperation
Txn = kv_pb2.TxnRequest
RequestId = kv_pb2.RequestId
Put = kv_pb2.PutRequest
Get = kv_pb2.GetRequest
Delete = kv_pb2.DeleteRequest
Range = kv_pb2.RangeRequest
STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
GREATER = kv_pb2.COMPARE_OPERATOR_GREATER
LESS = kv_pb2.COMPARE_OPERATOR_LESS
REQUEST_ID = RequestId(session=bytes(16), sequence=2, acknowledged=1)
LONG_KEY = bytes(rules.KEY_SIZE_BYTES_MAX + 1)
LARGE_VALUE = bytes(limits.VALUE_SIZE_BYTES_MAX + 1)


def put(**fields: Any) -> Operation:
    """Return a put operation, by default of key "k"."""
    return Operation(put=Put(**({"key": b"k"} | fields)))


def get(**fields: Any) -> Operation:
    return Operation(get=Get(**({"key": b"k"} | fields)))


def delete(**fields: Any) -> Operation:
    return Operation(delete=Delete(**({"key": b"k"} | fields)))


def ranged(**fields: Any) -> Operation:
    """Return a range operation, by default of prefix "p"."""
    return Operation(range=Range(**({"prefix": b"p"} | fields)))


def txn(*then: Operation, **fields: Any) -> Txn:
    return Txn(then=then, **fields)


def check(request: Txn) -> Any:
    """Parse and validate a transaction as the node does, and return it as a library message."""
    parsed = KV_METHODS["Txn"].parse(request.SerializeToString())
    check_txn(parsed, ShardMap(1, {}, (("1",),)))
    return to_library(parsed)


BAD: dict[str, tuple[Txn, str]] = {
    "empty": (Txn(), "then"),
    "only a request id": (Txn(request=REQUEST_ID), "then"),
    "too many operations": (txn(*[get()] * (limits.TRANSACTION_OPERATIONS_MAX + 1)), "then"),
    "too many operations in total": (
        txn(*[get()] * 43, otherwise=[get()] * 43, compare=[Compare(key=b"k", revision=0)] * 43),
        "then",
    ),
    "too large": (
        txn(*[put(key=b"%d" % n, value=bytes(limits.VALUE_SIZE_BYTES_MAX)) for n in range(5)]),
        "then",
    ),
    # comparisons
    "compare without a target": (txn(compare=[Compare(key=b"k")]), "compare[0]"),
    "second compare without a target": (
        txn(compare=[Compare(key=b"k", exists=True), Compare(key=b"k")]),
        "compare[1]",
    ),
    "compare without a key": (txn(compare=[Compare(exists=True)]), "compare[0].key"),
    "compare of a long key": (txn(compare=[Compare(key=LONG_KEY, exists=True)]), "compare[0].key"),
    "compare with key and text": (
        txn(compare=[Compare(key=b"k", key_text="k", exists=True)]),
        "compare[0].key_text",
    ),
    "compare with a large value": (txn(compare=[Compare(key=b"k", value=LARGE_VALUE)]), "compare[0].value"),
    "compare with a large text": (
        txn(compare=[Compare(key=b"k", value_text="v" * (limits.VALUE_SIZE_BYTES_MAX + 1))]),
        "compare[0].value",
    ),
    "unknown operator": (txn(compare=[Compare(key=b"k", revision=1, operator=99)]), "compare[0].operator"),  # type: ignore[arg-type]
    "exists with greater": (
        txn(compare=[Compare(key=b"k", exists=True, operator=GREATER)]),
        "compare[0].operator",
    ),
    "exists with less": (
        txn(compare=[Compare(key=b"k", exists=False, operator=LESS)]),
        "compare[0].operator",
    ),
    # operations
    "empty operation": (txn(Operation()), "then[0]"),
    "empty second operation": (txn(get(), Operation()), "then[1]"),
    "empty operation in else": (txn(get(), otherwise=[Operation()]), "else[0]"),
    "put without a key": (txn(put(key=b"")), "then[0].put.key"),
    "get without a key": (txn(get(key=b"")), "then[0].get.key"),
    "delete without a key": (txn(otherwise=[delete(key=b"")]), "else[0].delete.key"),
    "put of a long key": (txn(put(key=LONG_KEY)), "then[0].put.key"),
    "put of key and text": (txn(put(key_text="k")), "then[0].put.key_text"),
    "put of value and text": (txn(put(value=b"v", value_text="v")), "then[0].put.value_text"),
    "put of a large value": (txn(put(value=LARGE_VALUE)), "then[0].put.value"),
    "range without a prefix": (txn(ranged(prefix=b"")), "then[0].range.prefix"),
    "range of a long prefix": (
        txn(ranged(prefix=bytes(rules.KEY_SIZE_BYTES_MAX + 2))),
        "then[0].range.prefix",
    ),
    "range of prefix and text": (txn(ranged(prefix_text="p")), "then[0].range.prefix_text"),
    "range of a large page": (txn(ranged(limit=limits.RANGE_LIMIT_MAX + 1)), "then[0].range.limit"),
    "range that counts": (txn(ranged(count_only=True)), "then[0].range.count_only"),
    "written twice": (txn(put(), get(), put()), "then[2]"),
    "written and deleted": (txn(otherwise=[put(), delete()]), "else[1]"),
    "written twice by text": (txn(put(key=b"", key_text="k"), delete()), "then[1]"),
    # options that cannot be set on an operation inside a transaction
    "consistency": (txn(get(consistency=EVENTUAL)), "then[0].get.consistency"),
    "consistency of a put": (txn(put(consistency=EVENTUAL)), "then[0].put.consistency"),
    "if_revision of a put": (txn(put(if_revision=0)), "then[0].put.if_revision"),
    "if_revision of a delete": (txn(delete(if_revision=3)), "then[0].delete.if_revision"),
    "seen": (txn(put(seen={"revision": 1})), "then[0].put.seen"),
    "acks": (txn(put(acks=1)), "then[0].put.acks"),
    "session of a put": (txn(put(session=b"s")), "then[0].put.session"),
    "session of a range": (txn(ranged(session=b"s")), "then[0].range.session"),
    "request id of a put": (txn(put(request=REQUEST_ID)), "then[0].put.request"),
    "request id of a delete": (txn(otherwise=[delete(request=RequestId())]), "else[0].delete.request"),
    "staleness": (txn(get(max_staleness_ms=1)), "then[0].get.max_staleness_ms"),
    "start": (txn(ranged(start=b"p1")), "then[0].range.start"),
    "end": (txn(ranged(end=b"p2")), "then[0].range.end"),
    "page token": (txn(ranged(page_token=b"p2")), "then[0].range.page_token"),
    "shard": (txn(ranged(shard=0)), "then[0].range.shard"),
    # top-level fields
    "malformed session token": (txn(get(), session=b"\xff\xff"), "session"),
    "request id without a session": (txn(put(), request=RequestId(sequence=1)), "request.session"),
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_transaction_is_rejected_with_the_field_path(case: str) -> None:
    request, field = BAD[case]
    with pytest.raises(InvalidRequest) as error:
        check(request)
    assert (error.value.field, error.value.definite) == (field, True)
    assert error.value.message.startswith(f"{field}: ")


@pytest.mark.parametrize("bound", ["start_text", "end_text"])
def test_range_with_text_bounds_in_a_transaction_is_rejected(bound: str) -> None:
    """The error names the text field that the client set."""
    with pytest.raises(InvalidRequest) as error:
        check(txn(ranged(**{bound: "p1"})))
    assert error.value.field == f"then[0].range.{bound}"


GOOD = {
    "maximum number of operations": txn(*[get()] * limits.TRANSACTION_OPERATIONS_MAX),
    "a comparison alone": txn(compare=[Compare(key=b"k", value=b"")]),
    "the same key in both branches": txn(put(), otherwise=[delete()]),
    "a key that is read and written": txn(get(), put(), get(), compare=[Compare(key=b"k", revision=0)]),
    "strong operations": txn(get(consistency=STRONG), put(key=b"a", consistency=STRONG)),
    "a large page of keys": txn(ranged(limit=limits.RANGE_LIMIT_MAX, keys_only=True)),
    "a request id and a session": txn(
        put(), request=REQUEST_ID, session=kv_pb2.SessionToken().SerializeToString()
    ),
    "ordering comparisons": txn(
        compare=[
            Compare(key=b"k", value=b"v", operator=GREATER),
            Compare(key=b"k", revision=1, operator=LESS),
        ]
    ),
}


@pytest.mark.parametrize("case", GOOD)
def test_valid_transaction_is_accepted(case: str) -> None:
    """The limits are inclusive."""
    check(GOOD[case])


def test_validation_converts_text_fields_to_bytes() -> None:
    request = txn(
        Operation(put=Put(key_text="ä", value_text="1")),
        Operation(range=Range(prefix_text="p")),
        compare=[Compare(key_text="c", value_text="ö"), Compare(key_text="d", value_text="")],
        otherwise=[Operation(get=Get(key_text="g")), Operation(delete=Delete(key_text="h"))],
    )
    assert check(request) == txn(
        Operation(put=Put(key="ä".encode(), value=b"1")),
        Operation(range=Range(prefix=b"p")),
        compare=[Compare(key=b"c", value="ö".encode()), Compare(key=b"d", value=b"")],
        otherwise=[Operation(get=Get(key=b"g")), Operation(delete=Delete(key=b"h"))],
    )


# ---- request ids ----

BAD_REQUEST_IDS = {
    "empty": (RequestId(), "request.session"),
    "a short session": (RequestId(session=bytes(15), sequence=1), "request.session"),
    "a long session": (RequestId(session=bytes(17), sequence=1), "request.session"),
    "no sequence": (RequestId(session=bytes(16)), "request.acknowledged"),
    "itself acknowledged": (RequestId(session=bytes(16), sequence=3, acknowledged=3), "request.acknowledged"),
    "later ones acknowledged": (
        RequestId(session=bytes(16), sequence=3, acknowledged=4),
        "request.acknowledged",
    ),
}


@pytest.mark.parametrize("case", BAD_REQUEST_IDS)
@pytest.mark.parametrize("kind", ["put", "delete", "txn"])
def test_invalid_request_id_is_rejected(case: str, kind: str) -> None:
    """Otherwise two clients could share a session, or a result could be dropped before the client has it."""
    request_id, field = BAD_REQUEST_IDS[case]
    checks = {
        "put": lambda: kv.check_put(to_generated(Put(key=b"k", request=request_id))),
        "delete": lambda: kv.check_delete(to_generated(Delete(key=b"k", request=request_id))),
        "txn": lambda: check(txn(put(), request=request_id)),
    }
    with pytest.raises(InvalidRequest) as error:
        checks[kind]()
    assert error.value.field == field


def test_request_id_on_an_eventual_write_is_rejected() -> None:
    """Only strong writes are deduplicated by request id."""
    for request, check_write in (
        (Put(key=b"k", consistency=EVENTUAL, request=REQUEST_ID), kv.check_put),
        (Delete(key=b"k", consistency=EVENTUAL, request=REQUEST_ID), kv.check_delete),
    ):
        with pytest.raises(InvalidRequest) as error:
            check_write(to_generated(request))
        assert error.value.field == "request"


def test_request_id_on_a_strong_write_is_accepted() -> None:
    """A client's first request acknowledges nothing and may have any start time."""
    request_id = RequestId(session=bytes(16), sequence=1, started=0)
    kv.check_put(to_generated(Put(key=b"k", request=request_id, if_revision=0)))
    kv.check_delete(to_generated(Delete(key=b"k", request=request_id)))
    check(txn(get(), request=request_id))
