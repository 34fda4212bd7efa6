"""Adapts the calls on a keyspace's port to the node's request path, without a task for the frequent ones."""

from __future__ import annotations

from collections.abc import Callable

from librt.strings import BytesWriter

import kvwire
from kvnode.api.auth.kv_guard import KvGuard
from kvnode.api.client_calls import WireCall
from kvnode.codec import protobuf
from kvnode.codec.protobuf import UNLIMITED, Reader
from kvnode.errors import KvnodeError
from kvnode.etcd.errors import grpc_ending
from kvnode.observability.rpc import Metadata, Trailers
from kvnode.types import Seconds


def with_bearer_token(metadata: Metadata) -> Metadata:
    """Return the metadata with etcd's token in the form that the authenticator expects.

    etcd's clients send the bare token, as `token` or as `authorization`.
    """
    for key, value in metadata:
        if isinstance(value, str) and (key == "token" or (key == "authorization" and " " not in value)):
            others = [item for item in metadata if item[0] != "authorization"]
            return (*others, ("authorization", f"Bearer {value}"))
    return metadata


def embed(fields: bytes, field: int, message: bytes) -> bytes:
    """Return serialized fields, followed by a field that holds a serialized message."""
    out = BytesWriter()
    out.write(fields)
    protobuf.write_blob(out, field, message)
    return out.getvalue()


def unwrap(response: bytes) -> bytes:
    """Return etcd's response, which is the only field of a serialized `KeyspaceResponse`."""
    reader = Reader(response, UNLIMITED)
    reader.uint64()
    return reader.blob()


def finish(call: kvwire.ServerCall, error: KvnodeError, trailers: Trailers = ()) -> None:
    """End a kvwire call with etcd's form of an error."""
    code, text, details = grpc_ending(error)
    call.finish(code.value[0], text, (*details, *trailers))


class EtcdCall(WireCall):
    """A call of an etcd method that is exactly one `KeyspaceRequest`."""

    def __init__(self, call: kvwire.ServerCall) -> None:
        super().__init__(call)
        self.metadata = with_bearer_token(self.metadata)

    def send(self, outcome: bytes | KvnodeError, trailers: Trailers) -> None:
        """Send etcd's form of the outcome."""
        if isinstance(outcome, bytes):
            super().send(unwrap(outcome), trailers)
        else:
            finish(self.wire_call, outcome, trailers)

    def reject(self, error: KvnodeError, encoded: bytes, should_shed: Callable[[Seconds], bool]) -> None:
        """Fail the call with etcd's text. The encoded trailers have the node's own."""
        self.fail(error)


def serve_inline(
    guard: KvGuard, envelope: bytes, field: int, wire_call: kvwire.ServerCall, message: bytes
) -> bool:
    """Serve a call as a kvwire inline handler."""
    call = EtcdCall(wire_call)
    try:
        guard.on_call(call, embed(envelope, field, message))
    except KvnodeError as error:
        call.fail(error)
    if not call.is_done:
        wire_call.add_done_callback(call.on_closed)
    return True
