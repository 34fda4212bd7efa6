"""Tests how the comparisons and operations of a transaction are validated and encoded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import Compare, Delete, Get, Key, Put, Range, errors
from kvclient._txn_encoding import encode_compare, encode_operation


@pytest.mark.parametrize(
    ("compare", "encoded"),
    [
        (Key("a").value == "3", kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_EQUAL, value=b"3")),
        (
            Key(b"\xff").value != b"",
            kv_pb2.Compare(key=b"\xff", operator=kv_pb2.COMPARE_OPERATOR_NOT_EQUAL, value=b""),
        ),
        (
            Key("a").value < "\u00fc",
            kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_LESS, value=b"\xc3\xbc"),
        ),
        (
            Key("a").value > "3",
            kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_GREATER, value=b"3"),
        ),
        (
            "3" < Key("a").value,  # noqa: SIM300
            kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_GREATER, value=b"3"),
        ),
        (
            Key("a").revision == 0,
            kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_EQUAL, revision=0),
        ),
        (
            Key("a").revision < 2**64 - 1,
            kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_LESS, revision=2**64 - 1),
        ),
        (Key("a").exists(), kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_EQUAL, exists=True)),
        (Key("a").absent(), kv_pb2.Compare(key=b"a", operator=kv_pb2.COMPARE_OPERATOR_EQUAL, exists=False)),
    ],
    ids=repr,
)
def test_comparison_encodes_its_key_operator_and_operand(compare: Compare, encoded: kv_pb2.Compare) -> None:
    """The operand is set even if it is 0 or empty."""
    assert encode_compare(compare) == encoded
    assert encode_compare(compare).WhichOneof("operand") is not None


@pytest.mark.parametrize(
    ("misuse", "field"),
    [
        (lambda: bool(Key("a").exists()), "compare"),
        (lambda: Key("a").exists() and Key("b").exists(), "compare"),
        (lambda: not Key("a").exists(), "compare"),
        (lambda: 1 < Key("a").revision < 7, "compare"),
        (lambda: Key("a").value == "1" == "2", "compare"),
        (lambda: bool(Key("a").value), "compare"),
        (lambda: Key("a").value <= "1", "compare"),
        (lambda: Key("a").revision >= 1, "compare"),
        (lambda: Key("a").value == None, "value"),  # noqa: E711
        (lambda: Key("a").value == Key("b").value, "value"),
        (lambda: Key("a").revision == "7", "revision"),
        (lambda: Key("a").revision == -1, "revision"),
        (lambda: Key("a").revision == True, "revision"),  # noqa: E712
        (lambda: Key(""), "key"),
        (lambda: Put("", "v"), "key"),
        (lambda: Put("k", None), "value"),  # type: ignore[arg-type]
        (lambda: Get("k" * 4097), "key"),
        (lambda: Delete(7), "key"),  # type: ignore[arg-type]
        (lambda: Range(prefix=None), "prefix"),  # type: ignore[arg-type]
        (lambda: Range(prefix="p", limit=1_001), "limit"),
        (lambda: Range(prefix="p", keys_only="yes"), "keys_only"),  # type: ignore[arg-type]
    ],
)
def test_misused_expression_raises_invalid_argument_immediately(
    misuse: Callable[[], Any], field: str
) -> None:
    """Otherwise the expression would silently evaluate to True, or fail later on the server."""
    with pytest.raises(errors.InvalidArgument) as caught:
        misuse()
    assert caught.value.field == field


def test_operations_encode_without_consistency_revision_or_acks() -> None:
    """Text is encoded as UTF-8, so it equals the same bytes."""
    put = Put("k", "\u00fc")
    assert encode_operation(put) == kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=b"k", value=b"\xc3\xbc"))
    assert put == Put(b"k", b"\xc3\xbc")
    assert encode_operation(Get("k")) == kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=b"k"))
    assert encode_operation(Delete("k")) == kv_pb2.BatchOperation(delete=kv_pb2.DeleteRequest(key=b"k"))
    ranged = Range(prefix="p", limit=3, keys_only=True)
    assert encode_operation(ranged) == kv_pb2.BatchOperation(
        range=kv_pb2.RangeRequest(prefix=b"p", limit=3, keys_only=True)
    )
    assert Range(prefix="").prefix == b""


def test_operations_and_comparisons_are_immutable() -> None:
    """Immutability lets transactions share them."""
    for expression in (Put("k", "v"), Get("k"), Delete("k"), Key("k").exists()):
        with pytest.raises(AttributeError):
            expression.key = b"other"
    with pytest.raises(AttributeError):
        Range(prefix="p").prefix = b"other"  # type: ignore[misc]
