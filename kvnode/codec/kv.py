"""Fast codecs for simple puts and gets, as requests and as log entries.

A simple request has only a key, a value, a consistency, a session token and a request id. Most requests are
simple.

Invariant: when a decoder returns a result, the protobuf library reads the same values from the same bytes and
finds no other field. For any other input the decoder returns None, and the caller uses the library.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode.codec import legacy as protobuf
from kvnode.types import Hlc

STRONG: Final[int] = kv_pb2.CONSISTENCY_STRONG
EVENTUAL: Final[int] = kv_pb2.CONSISTENCY_EVENTUAL


class RequestId:
    """A decoded `kv_pb2.RequestId` that also keeps its encoded form."""

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded
        reader = protobuf.Reader(encoded)
        self.session = reader.blob(1)
        self.sequence = reader.number(2)
        self.acknowledged = reader.number(3)
        self.started = reader.fixed(4)
        self.is_simple = reader.is_done


class SimpleRequest:
    """A decoded simple `PutRequest` or `GetRequest`. The value of a get is empty."""

    def __init__(
        self, key: bytes, value: bytes, consistency: int, session: bytes, request: RequestId | None = None
    ) -> None:
        self.key = key
        self.value = value
        self.session = session
        self.request = request
        self.consistency = consistency or STRONG


class PutCommand:
    """A decoded `Command` that holds a simple put."""

    def __init__(self, hlc: Hlc, key: bytes, value: bytes, request: RequestId | None, age_ms: int) -> None:
        self.hlc = hlc
        self.key = key
        self.value = value
        self.request = request
        self.age_ms = age_ms


def decode_put(message: bytes) -> SimpleRequest | None:
    """Decode a strong or eventual `PutRequest`. Return None if it is not simple."""
    reader = protobuf.Reader(message)
    decoded = SimpleRequest(
        reader.blob(1), reader.blob(2), reader.number(3), reader.blob(9), _request_id(reader.nested(10))
    )
    is_simple = reader.is_done and decoded.consistency in (STRONG, EVENTUAL) and _is_simple(decoded.request)
    return decoded if is_simple else None


def decode_get(message: bytes) -> SimpleRequest | None:
    """Decode a strong or eventual `GetRequest`. Return None if it is not simple."""
    reader = protobuf.Reader(message)
    decoded = SimpleRequest(reader.blob(1), b"", reader.number(2), reader.blob(5))
    return decoded if reader.is_done and decoded.consistency in (STRONG, EVENTUAL) else None


def decode_command(data: bytes) -> PutCommand | None:
    """Decode a log entry's data. Return None if it is not a simple put."""
    reader = protobuf.Reader(data)
    hlc = reader.fixed(1)
    operation = reader.nested(3)
    if operation is None:
        return None
    inner = protobuf.Reader(operation)
    decoded = PutCommand(hlc, inner.blob(1), inner.blob(2), _request_id(reader.nested(15)), reader.number(21))
    return decoded if reader.is_done and inner.is_done and _is_simple(decoded.request) else None


def encode_command(request: SimpleRequest, hlc: Hlc, traceparent: str, age_ms: int) -> bytes:
    """Encode the log entry for a simple strong put."""
    out = BytesWriter()
    operation = BytesWriter()
    protobuf.write_bytes(operation, 1, request.key)
    protobuf.write_bytes(operation, 2, request.value)
    protobuf.write_fixed64(out, 1, hlc)
    protobuf.write_message(out, 3, operation.getvalue())
    if request.request is not None:
        protobuf.write_message(out, 15, request.request.encoded)
    if traceparent:
        protobuf.write_bytes(out, 17, traceparent.encode())
    protobuf.write_varint(out, 21, age_ms)
    return out.getvalue()


def _request_id(encoded: bytes | None) -> RequestId | None:
    return None if encoded is None else RequestId(encoded)


def _is_simple(request: RequestId | None) -> bool:
    return request is None or request.is_simple
