"""Converts between the protobuf library's messages and the generated classes of `kvnode.codec.messages`."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import (
    failure_detection_pb2,
    keyspaces_pb2,
    kv_pb2,
    relay_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)
from kvnode.codec import messages, protobuf

_FILES = (kv_pb2, replication_pb2, two_phase_commit_pb2, relay_pb2, failure_detection_pb2)
_KEYSPACE_METHODS = ("Keyspace", "ChangeKeyspace", "KeepAlive")


def to_generated(message: Any) -> Any:
    """Return a message as an instance of its generated class, or unchanged if it has no such class."""
    if isinstance(message, protobuf.Message):
        return message
    generated: Any = getattr(messages, type(message).__name__, None)
    if generated is None or generated is protobuf.Message:
        return message
    return generated.decode(message.SerializeToString())


def to_library(message: Any) -> Any:
    """Return a generated message as a library message. Any other object is returned unchanged."""
    if not isinstance(message, protobuf.Message):
        return message
    name = type(message).__name__
    return next(getattr(file, name) for file in _FILES if hasattr(file, name)).FromString(message.encode())


def method_name(request: Any) -> str:
    """Return the name of a request's method, such as "Put"."""
    return type(request).__name__.removesuffix("Request")


def parse_kv_request(method: str, data: bytes) -> Any:
    """Parse the request of a unary method of `KV` or `Keyspaces` as a library message."""
    if method in _KEYSPACE_METHODS:
        return keyspaces_pb2.KeyspaceRequest.FromString(data)
    return getattr(kv_pb2, f"{method}Request").FromString(data)


def parse_kv_response(method: str, data: bytes) -> Any:
    """Parse the response of a unary method of `KV` or `Keyspaces` as a library message."""
    if method in _KEYSPACE_METHODS:
        return keyspaces_pb2.KeyspaceResponse.FromString(data)
    return getattr(kv_pb2, f"{method}Response").FromString(data)
