"""Plain puts and gets, as requests and in the log: a key, a value, who asks, and nothing else. Most are such ones.

Invariant: what is read here is what the protobuf library reads from the same bytes, and that finds no other field in them.
For anything else the answer is None: ask the library.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode.codec import protobuf
from kvnode.types import Hlc

STRONG: Final[int] = kv_pb2.CONSISTENCY_STRONG
EVENTUAL: Final[int] = kv_pb2.CONSISTENCY_EVENTUAL


class RequestId:
    """As `kv_pb2.RequestId`."""

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded
        reader = protobuf.Reader(encoded)
        self.session = reader.blob(1)
        self.sequence = reader.number(2)
        self.acknowledged = reader.number(3)
        self.started = reader.fixed(4)
        self.is_plain = reader.is_done


class SimpleRequest:
    """A `PutRequest`, or a `GetRequest`, whose value is empty."""

    def __init__(
        self, key: bytes, value: bytes, consistency: int, session: bytes, request: RequestId | None = None
    ) -> None:
        self.key = key
        self.value = value
        self.session = session
        self.request = request
        self.consistency = consistency or STRONG


class PutCommand:
    """A `PutCommand` with a `put`."""

    def __init__(self, hlc: Hlc, key: bytes, value: bytes, request: RequestId | None, age_ms: int) -> None:
        self.hlc = hlc
        self.key = key
        self.value = value
        self.request = request
        self.age_ms = age_ms


def decode_put(message: bytes) -> SimpleRequest | None:
    """A strong or an eventual one."""
    reader = protobuf.Reader(message)
    read = SimpleRequest(
        reader.blob(1), reader.blob(2), reader.number(3), reader.blob(9), _request_id(reader.nested(10))
    )
    return (
        read
        if reader.is_done and read.consistency in (STRONG, EVENTUAL) and _is_plain(read.request)
        else None
    )


def decode_get(message: bytes) -> SimpleRequest | None:
    """A strong or an eventual one."""
    reader = protobuf.Reader(message)
    read = SimpleRequest(reader.blob(1), b"", reader.number(2), reader.blob(5))
    return read if reader.is_done and read.consistency in (STRONG, EVENTUAL) else None


def decode_command(data: bytes) -> PutCommand | None:
    """Of an entry."""
    reader = protobuf.Reader(data)
    hlc = reader.fixed(1)
    operation = reader.nested(3)
    if operation is None:
        return None
    inner = protobuf.Reader(operation)
    read = PutCommand(hlc, inner.blob(1), inner.blob(2), _request_id(reader.nested(15)), reader.number(21))
    return read if reader.is_done and inner.is_done and _is_plain(read.request) else None


def encode_command(request: SimpleRequest, hlc: Hlc, traceparent: str, age_ms: int) -> bytes:
    """The entry of a strong put."""
    out = BytesWriter()
    operation = BytesWriter()
    protobuf.write_bytes(operation, 1, request.key)
    protobuf.write_bytes(operation, 2, request.value)
    protobuf.fixed(out, 1, hlc)
    protobuf.write_message(out, 3, operation.getvalue())
    if request.request is not None:
        protobuf.write_message(out, 15, request.request.encoded)
    if traceparent:
        protobuf.write_bytes(out, 17, traceparent.encode())
    protobuf.write_varint(out, 21, age_ms)
    return out.getvalue()


def _request_id(encoded: bytes | None) -> RequestId | None:
    return None if encoded is None else RequestId(encoded)


def _is_plain(request: RequestId | None) -> bool:
    return request is None or request.is_plain
