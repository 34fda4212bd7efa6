"""Compares every generated message class with the protobuf library.

If they disagreed, a node could read another request than the client has sent, or replicas could diverge.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvnode.codec import messages as generated
from kvnode.codec import protobuf
from kvnode.codec.errors import TooManyParts
from kvnode.codec.protobuf import Message
from tests.support.hypothesis_profile import fuzz
from tests.support.protobuf_strategies import messages

CLASSES = {
    name: kind
    for name, kind in vars(generated).items()
    if isinstance(kind, type) and issubclass(kind, Message) and kind is not Message
}
EDGES = [0, *((1 << bits) + off for bits in range(1, 64) for off in (-1, 0)), (1 << 64) - 1]
VALUES: dict[int, list[Any]] = {
    FieldDescriptor.TYPE_BOOL: [False, True],
    FieldDescriptor.TYPE_BYTES: [b"", bytes(127), bytes(128), b"\xff"],
    FieldDescriptor.TYPE_ENUM: [0, 1, 77, 2**31 - 1, -(2**31), -1],
    FieldDescriptor.TYPE_FIXED64: EDGES,
    FieldDescriptor.TYPE_INT64: [sign * number for number in EDGES[:-2] for sign in (1, -1)] + [-(2**63)],
    FieldDescriptor.TYPE_SINT64: [sign * number for number in EDGES[:-2] for sign in (1, -1)] + [-(2**63)],
    FieldDescriptor.TYPE_STRING: ["", "\0", "\ufeff", "\U0010ffff" * 32, "é"],
    FieldDescriptor.TYPE_UINT32: [number for number in EDGES if number < 2**32],
    FieldDescriptor.TYPE_UINT64: EDGES,
}
"""The edge cases of each scalar type. The last one also serves as a sample."""
UNKNOWN_FIELD = b"\xf8\x7f\x01"

every_class = pytest.mark.parametrize("name", CLASSES)


def library_class(name: str) -> Any:
    """Return the library's class for a generated one."""
    descriptor = descriptor_pool.Default().FindMessageTypeByName(f"kvapi.v1.{name}")  # type: ignore[no-untyped-call]
    return message_factory.GetMessageClass(descriptor)


def fields_of(message: Any, descriptor: Any) -> dict[str, Any]:
    """Return the fields of a generated or library message as plain values. An absent field is None."""

    def plain(field: Any, value: Any) -> Any:
        return (type(value), value) if field.message_type is None else fields_of(value, field.message_type)

    found: dict[str, Any] = {}
    for field in descriptor.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            found[field.name] = [plain(field, item) for item in value]
        elif isinstance(message, Message):
            found[field.name] = None if value is None else plain(field, value)
        else:
            is_absent = field.has_presence and not message.HasField(field.name)
            found[field.name] = None if is_absent else plain(field, value)
    return found


def check_decoding(name: str, data: bytes) -> bool:
    """Assert that both decoders give the same fields or both fail. Return True if they accept the input."""
    ours: Any = CLASSES[name]
    try:
        expected = library_class(name).FromString(data)
    except DecodeError:
        with pytest.raises(DecodeError):
            ours.decode(data)
        return False
    protobuf.Reader(data, protobuf.UNLIMITED).skim(expected.DESCRIPTOR, len(data), 0)
    assert fields_of(ours.decode(data), expected.DESCRIPTOR) == fields_of(expected, expected.DESCRIPTOR), data
    return True


def check_round_trip(name: str, message: Any) -> None:
    """Assert that the generated class decodes the fields of a library message, and encodes the same bytes."""
    data = message.SerializeToString()
    assert check_decoding(name, data)
    ours: Any = CLASSES[name]
    encoded = ours.decode(data).encode()
    assert type(message).FromString(encoded) == message
    assert len(encoded) == len(data)


def with_one_field(name: str, values: slice) -> Iterator[Any]:
    """Yield library messages in which one field is set, to each of the selected edge cases."""
    kind = library_class(name)
    for field in kind.DESCRIPTOR.fields:
        if field.message_type is None:
            cases = VALUES[field.type]
        elif field.message_type.name in CLASSES:
            cases = [{}, *islice(with_one_field(field.message_type.name, slice(-1, None)), 1)]
        else:
            cases = [{}]
        for value in cases[values]:
            yield kind(**{field.name: [value, value] if field.is_repeated else value})


def mutations(data: bytes) -> Iterator[bytes]:
    """Yield truncations, single-byte edits and overlong varints of `data`."""
    for at, byte in enumerate(data):
        before = data[:at]
        after = data[at + 1 :]
        yield from (before, data[at:], before + after)
        for other in {0, 2, 127, 128, 255, *(byte ^ 1 << bit for bit in (0, 1, 2, 3, 4, 7))}:
            yield before + bytes([other]) + after
        for more, last in ((0, 0), (3, 16), (8, 1), (8, 2), (9, 0)):
            yield before + bytes([byte | 128, *[128] * more, last]) + after


def parts_of(message: Any, only_generated: bool) -> int:
    """Return the number of nested messages and list items in a library message."""
    count = 0
    for field, value in message.ListFields():
        items = value if field.is_repeated else [value]
        if field.message_type is not None and (field.message_type.name in CLASSES or not only_generated):
            count += sum(1 + parts_of(item, only_generated) for item in items)
        elif field.is_repeated:
            count += len(items)
    return count


def check_parts_max(name: str, message: Any) -> None:
    """Assert that the limit is exact, also for an encoding that the library has to normalize first."""
    ours: Any = CLASSES[name]
    usual = message.SerializeToString()
    for decode, parts in (
        (partial(ours.decode, usual), parts_of(message, True)),
        (partial(ours.decode, UNKNOWN_FIELD + usual), parts_of(message, False)),
        (partial(protobuf.parse, type(message), usual), parts_of(message, False)),
    ):
        decode(parts)
        if parts:
            with pytest.raises(TooManyParts):
                decode(parts - 1)


@pytest.mark.thorough
@every_class
def test_every_field_round_trips_with_its_edge_cases(name: str) -> None:
    """Compiled code takes a different path for integers that do not fit a machine word."""
    for message in with_one_field(name, slice(None)):
        check_round_trip(name, message)


@every_class
def test_every_nested_message_and_list_item_counts_as_a_part(name: str) -> None:
    for message in with_one_field(name, slice(-1, None)):
        check_parts_max(name, message)


@pytest.mark.thorough
@every_class
def test_decoder_agrees_with_the_library_on_mutations_and_pairs_of_fields(name: str) -> None:
    """A pair covers a field that occurs twice, and two members of a oneof."""
    fields = [message.SerializeToString() for message in with_one_field(name, slice(-1, None))]
    for data in fields:
        assert {check_decoding(name, mutated) for mutated in mutations(data)} == {True, False}
        for other in fields:
            assert check_decoding(name, data + other)


@st.composite
def edited(draw: st.DrawFn, data: bytes) -> bytes:
    """Draw `data` with a few bytes replaced, inserted or removed."""
    at = draw(st.integers(0, len(data)))
    return data[:at] + draw(st.binary(max_size=3)) + data[at + draw(st.integers(0, 3)) :]


@pytest.mark.slow
@every_class
@fuzz(10)
@given(data=st.data())
def test_codec_agrees_with_the_library_on_random_messages(name: str, data: st.DataObject) -> None:
    kind = library_class(name)
    first, second = (data.draw(messages(kind)) for _ in range(2))
    for message in (first, second):
        check_round_trip(name, message)
        check_parts_max(name, message)
    encoded = first.SerializeToString()
    assert check_decoding(name, encoded + second.SerializeToString())
    fields = [kind(**{field.name: value}).SerializeToString() for field, value in first.ListFields()]
    assert check_decoding(name, b"".join(data.draw(st.permutations([*fields, UNKNOWN_FIELD]))))
    for _ in range(5):
        check_decoding(name, data.draw(edited(encoded)))
        check_decoding(name, encoded[: data.draw(st.integers(0, len(encoded)))])
        check_decoding(name, data.draw(st.binary(max_size=12)))


@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (kv_pb2.BatchRequest, b"\x0a\x00"),
        (kv_pb2.BatchRequest, b"\x8a\x00\x80\x00"),
        (kv_pb2.BatchRequest, b"\x7b\x0a\x01\xff\x7c\x0a\x00"),
        (kv_pb2.BatchRequest, UNKNOWN_FIELD * 30),
        (kv_pb2.RenewRequest, b"\x08\x01"),
        (kv_pb2.RenewRequest, b"\x0a\x01\x01"),
    ],
    ids=["messages", "overlong numbers", "after a group", "unknown fields", "unpacked items", "packed items"],
)
def test_library_does_not_see_a_message_with_too_many_parts(kind: Any, part: bytes) -> None:
    parsed: list[bytes] = []
    library = SimpleNamespace(DESCRIPTOR=kind.DESCRIPTOR, FromString=parsed.append)
    kind.FromString(part * 101)
    with pytest.raises(TooManyParts):
        protobuf.parse(library, part * 101, 100)
    protobuf.parse(library, part * 50, 100)
    assert parsed == [part * 50]


def test_parts_are_counted_before_an_unusual_encoding_is_normalized() -> None:
    """The library would merge these messages into one, so a count of its output would find a single part."""
    part = kv_pb2.PutRequest(request={"sequence": 1}).SerializeToString()
    with pytest.raises(TooManyParts):
        generated.PutRequest.decode(part * 101, 100)


def test_scalar_field_cannot_be_repeated_without_limit() -> None:
    field = kv_pb2.PutRequest(key=b"k").SerializeToString()
    assert generated.PutRequest.decode(field * 100, 100).key == b"k"
    with pytest.raises(TooManyParts):
        generated.PutRequest.decode(field * 2_000, 100)


def test_no_request_of_a_client_contains_a_library_message() -> None:
    """A generated decoder passes such a message to the library without counting its parts."""
    pending = [library_class(name).DESCRIPTOR for name in ("BatchRequest", "TxnRequest", "KeyspaceRequest")]
    pending += [kv_pb2.DeletePrefixRequest.DESCRIPTOR, kv_pb2.SessionToken.DESCRIPTOR]
    for descriptor in pending:
        assert descriptor.name in CLASSES
        nested = {field.message_type for field in descriptor.fields if field.message_type is not None}
        pending.extend(nested - set(pending))


def test_message_that_occurs_twice_is_merged() -> None:
    halves = [kv_pb2.PutRequest(request={"sequence": 1}), kv_pb2.PutRequest(request={"acknowledged": 2})]
    assert check_decoding("PutRequest", b"".join(half.SerializeToString() for half in halves))


@fuzz(30)
@given(messages(kv_pb2.KeyValue))
def test_function_encodes_the_same_bytes_as_the_class(message: kv_pb2.KeyValue) -> None:
    fields = {field.name: value for field, value in message.ListFields()}
    assert generated.encode_key_value(**fields) == generated.KeyValue(**fields).encode()
