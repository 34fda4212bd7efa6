"""Tests of the validation of key-value requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.api.validation import kv
from kvnode.codec.messages import GetResponse
from kvnode.errors import InvalidRequest
from kvnode.routing.responses import add_text
from kvnode.routing.shard_map import make_shard_map
from tests.support.messages import method_name
from tests.support.node_services import KV_METHODS

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED
LONG_KEY = bytes(rules.KEY_SIZE_BYTES_MAX + 1)
LONG_TOKEN = bytes(limits.SESSION_TOKEN_SIZE_BYTES_MAX + 1)
ALL_AWAITED = kv_pb2.SessionPosition(awaited=[kv_pb2.AwaitedWrite(key=b"k")] * limits.AWAITED_WRITES_MAX)
ONE_AWAITED = kv_pb2.SessionPosition(shard=1, awaited=[kv_pb2.AwaitedWrite(key=b"k")])

Put = kv_pb2.PutRequest
Get = kv_pb2.GetRequest
Delete = kv_pb2.DeleteRequest
Range = kv_pb2.RangeRequest
Increment = kv_pb2.IncrementRequest
Watch = kv_pb2.WatchRequest
CHECKS: dict[type, Callable[[Any], None]] = {
    Put: kv.check_put,
    Get: kv.check_get,
    Delete: kv.check_delete,
    Increment: kv.check_increment,
    kv_pb2.BatchRequest: kv.check_batch,
}


def check(request: Any) -> Any:
    """Parse a request as the node does, run the validator for its type, and return the parsed request."""
    if isinstance(request, Watch):
        kv.check_watch(request, make_shard_map({"n1": "n1:7000"}, 8, 1))
        return request
    parsed = KV_METHODS[method_name(request)].parse(request.SerializeToString())
    if isinstance(request, Range):
        kv.check_range(parsed, make_shard_map({"n1": "n1:7000"}, 8, 1))
    else:
        CHECKS[type(request)](parsed)
    return parsed


BAD: dict[str, tuple[Any, str]] = {
    "put without a key": (Put(), "key"),
    "get without a key": (Get(), "key"),
    "delete without a key": (Delete(), "key"),
    "put of a long key": (Put(key=LONG_KEY), "key"),
    "get of a long text key": (Get(key_text="é" * 2049), "key"),
    "key and text": (Put(key=b"k", key_text="k"), "key_text"),
    "value and text": (Put(key=b"k", value=b"v", value_text="v"), "value_text"),
    "large value": (Put(key=b"k", value=bytes(limits.VALUE_SIZE_BYTES_MAX + 1)), "value"),
    "write at session level": (Put(key=b"k", consistency=SESSION), "consistency"),
    "write at bounded level": (Delete(key=b"k", consistency=BOUNDED), "consistency"),
    "unknown level": (Get(key=b"k", consistency=77), "consistency"),  # type: ignore[arg-type]
    "eventual compare": (Put(key=b"k", consistency=EVENTUAL, if_revision=0), "if_revision"),
    "eventual compare of a delete": (Delete(key=b"k", consistency=EVENTUAL, if_revision=3), "if_revision"),
    "too many acks": (Put(key=b"k", consistency=EVENTUAL, acks=limits.ACKS_MAX + 1), "acks"),
    "acks of a strong write": (Put(key=b"k", acks=1), "acks"),
    "acks of a strong delete": (Delete(key=b"k", consistency=STRONG, acks=2), "acks"),
    "bounded without a bound": (Get(key=b"k", consistency=BOUNDED), "max_staleness_ms"),
    "bound without bounded": (Get(key=b"k", max_staleness_ms=5), "max_staleness_ms"),
    "range bound without bounded": (Range(consistency=SESSION, max_staleness_ms=5), "max_staleness_ms"),
    "long token": (Get(key=b"k", consistency=SESSION, session=LONG_TOKEN), "session"),
    "malformed token": (Get(key=b"k", consistency=SESSION, session=b"\xff\xff"), "session"),
    "malformed token with a write": (Put(key=b"k", session=b"\xff\xff"), "session"),
    "malformed token with a delete": (Delete(key=b"k", session=b"\xff\xff"), "session"),
    "malformed token with a range": (Range(session=b"\xff\xff"), "session"),
    "eventual increment with a bound": (Increment(key=b"k", consistency=EVENTUAL, max=5), "min"),
    "bounds in the wrong order": (Increment(key=b"k", min=2, max=1), "min"),
    "turn of an eventual read": (
        Get(key=b"k", consistency=EVENTUAL, turn={"transaction": bytes(16)}),
        "turn",
    ),
    "turn with a short id": (
        Get(key=b"k", consistency=STRONG, turn={"transaction": b"t"}),
        "turn.transaction",
    ),
    "watch of a key and a prefix": (Watch(key=b"k", prefix=b"p"), "key"),
    "eventual watch with a bound": (Watch(consistency=EVENTUAL, max_staleness_ms=60_000), "max_staleness_ms"),
    "watch of an unknown kind": (Watch(only=[77]), "only"),  # type: ignore[list-item]
    "end at start": (Range(start=b"b", end=b"b"), "end"),
    "end below start": (Range(start=b"b", end=b"a"), "end"),
    "text end below start": (Range(start_text="b", end_text="a"), "end"),
    "long prefix": (Range(prefix=bytes(rules.KEY_SIZE_BYTES_MAX + 2)), "prefix"),
    "prefix and text": (Range(prefix=b"a", prefix_text="a"), "prefix_text"),
    "large page": (Range(limit=limits.RANGE_LIMIT_MAX + 1), "limit"),
    "range that awaits too many writes": (Range(seen=[ALL_AWAITED, ONE_AWAITED]), "seen"),
    "watch that awaits too many writes": (Watch(seen=[ALL_AWAITED, ONE_AWAITED]), "seen"),
    "range that awaits a long key": (Range(seen=[{"awaited": [{"key": LONG_KEY}]}]), "seen"),
    "watch that awaits a long key": (Watch(seen=[{"awaited": [{"key": LONG_KEY}]}]), "seen"),
    "more positions than shards": (Range(seen=[kv_pb2.SessionPosition()] * (limits.SHARDS_MAX + 1)), "seen"),
    "long page token": (Range(page_token=LONG_KEY), "page_token"),
    "unknown shard": (Range(shard=8), "shard"),
    "batch with too many operations": (
        kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation()] * (limits.BATCH_OPERATIONS_MAX + 1)),
        "operations",
    ),
    "batch with too many parts to decode": (
        kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation()] * (limits.REQUEST_PARTS_MAX + 1)),
        "request",
    ),
    "batch with too many bytes": (
        kv_pb2.BatchRequest(
            operations=[kv_pb2.BatchOperation(put=Put(key=b"k", value=bytes(limits.VALUE_SIZE_BYTES_MAX)))]
            * 5
        ),
        "operations",
    ),
}


@pytest.mark.parametrize("case", BAD)
def test_invalid_request_is_rejected_with_its_field(case: str) -> None:
    request, field = BAD[case]
    with pytest.raises(InvalidRequest) as error:
        check(request)
    assert (error.value.field, error.value.definite) == (field, True)
    assert error.value.message.startswith(f"{field}: ")


GOOD = [
    Put(key=b"k"),
    Put(key=bytes(rules.KEY_SIZE_BYTES_MAX), value=bytes(limits.VALUE_SIZE_BYTES_MAX), if_revision=0),
    Put(key=b"\0", consistency=EVENTUAL, acks=limits.ACKS_MAX),
    Delete(key=b"k", if_revision=1),
    Get(key=b"k", consistency=BOUNDED, max_staleness_ms=1),
    Get(key=b"k", consistency=SESSION, session=kv_pb2.SessionToken().SerializeToString()),
    Range(),
    Range(seen=[ALL_AWAITED]),
    Range(prefix=LONG_KEY, limit=limits.RANGE_LIMIT_MAX, shard=7),
    Range(start=b"a", end=b"b", page_token=b"a"),
    kv_pb2.BatchRequest(),
    kv_pb2.BatchRequest(
        operations=[{"put": {"key": b"k", "request": {"sequence": 1}}}] * limits.BATCH_OPERATIONS_MAX
    ),
]


@pytest.mark.parametrize("request_", GOOD, ids=lambda request: type(request).__name__)
def test_valid_request_is_accepted(request_: Any) -> None:
    """The limits are inclusive."""
    check(request_)


def test_validation_converts_text_fields_to_bytes() -> None:
    """Validation also fills in the default consistency."""
    request = check(Put(key_text="schlüssel", value_text="wert"))
    assert (request.key, request.value, request.key_text, request.value_text) == (
        "schlüssel".encode(),
        b"wert",
        "",
        "",
    )
    assert request.consistency == STRONG
    ranged = check(Range(prefix_text="a", start_text="ab", end_text="b"))
    assert (ranged.prefix, ranged.start, ranged.end) == (b"a", b"ab", b"b")


def test_text_fields_replace_undecodable_bytes() -> None:
    response = GetResponse(value=b"\xffv")
    add_text(response, b"k\xfe")
    assert (response.key_text, response.value_text) == ("k\ufffd", "\ufffdv")


@pytest.mark.interpreted
def test_empty_key_error_names_the_current_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "KEY_SIZE_BYTES_MAX", 123)
    with pytest.raises(InvalidRequest, match="1 to 123 bytes"):
        kv.check_key(b"")
