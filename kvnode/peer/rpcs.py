"""The table of RPCs between nodes, built from the protobuf service descriptors.

Servers, clients, headers and forwarding all use this table. A new RPC needs only its proto definition, a
handler in `peer.handler` and a validator in `api.validation.peer`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import ModuleType
from typing import Any, NamedTuple

import grpc
from google.protobuf.message_factory import GetMessageClass

from kvapi.v1 import (
    backup_peer_pb2,
    election_pb2,
    failure_detection_pb2,
    gossip_pb2,
    kv_pb2,
    members_pb2,
    message_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)
from kvnode.codec import messages, protobuf

HEARTBEAT = message_pb2.MESSAGE_TYPE_HEARTBEAT
DATA = message_pb2.MESSAGE_TYPE_DATA
CONTROL = message_pb2.MESSAGE_TYPE_CONTROL
ELECTION = message_pb2.MESSAGE_TYPE_ELECTION

TYPES: Mapping[str, message_pb2.MessageType] = {
    "FailureDetection": HEARTBEAT,
    "Gossip": CONTROL,
    "Election": ELECTION,
    "Members": CONTROL,
    "Replication": DATA,
    "TwoPhaseCommit": DATA,
    "BackupPeer": CONTROL,
    "ReadSnapshot": DATA,
    "KV": DATA,
    **dict.fromkeys(("Probe", "ReadIndex", "TransactionStatus"), CONTROL),
}
"""The message type of each service, and of the methods whose type differs from their service's."""
GENERATED: tuple[type[protobuf.Message], ...] = (
    messages.AppendRequest,
    messages.AppendResponse,
    messages.HeartbeatRequest,
    messages.HeartbeatResponse,
)
"""The generated classes that nodes use instead of the library classes of the same names."""


def serializer_of(cls: Any) -> Callable[[Any], bytes]:
    """Return the function that encodes messages of a generated class or a library class."""
    serialize: Callable[[Any], bytes] = (
        cls.encode if issubclass(cls, protobuf.Message) else cls.SerializeToString
    )
    return serialize


def deserializer_of(cls: Any) -> Callable[[bytes], Any]:
    """Return the function that decodes messages of a generated class or a library class."""
    deserialize: Callable[[bytes], Any] = cls.decode if issubclass(cls, protobuf.Message) else cls.FromString
    return deserialize


class Rpc(NamedTuple):
    """A method of a gRPC service."""

    service: str
    name: str
    request: Any
    response: Any
    shape: str
    """The kind of call in gRPC's terms, such as "unary_unary", "stream_unary" or "stream_stream"."""
    type: message_pb2.MessageType

    def on(self, channel: Any) -> Any:
        """Return the callable for this RPC on a channel that has the interface of `grpc.aio`."""
        return getattr(channel, self.shape)(
            f"/{self.service}/{self.name}",
            request_serializer=serializer_of(self.request),
            response_deserializer=deserializer_of(self.response),
        )

    def handler(self, behavior: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a method handler that serves this RPC with a coroutine function or an async generator."""
        make = getattr(grpc, f"{self.shape}_rpc_method_handler")
        handler: grpc.RpcMethodHandler[Any, Any] = make(
            behavior, deserializer_of(self.request), serializer_of(self.response)
        )
        return handler


def _class_of(descriptor: Any) -> type:
    return next((cls for cls in GENERATED if cls.__name__ == descriptor.name), GetMessageClass(descriptor))


def _build_table(files: Iterable[ModuleType]) -> dict[type, Rpc]:
    table: dict[type, Rpc] = {}
    for service in (service for file in files for service in file.DESCRIPTOR.services_by_name.values()):
        for method in service.methods:
            sends = "stream" if method.client_streaming else "unary"
            receives = "stream" if method.server_streaming else "unary"
            request = _class_of(method.input_type)
            response = _class_of(method.output_type)
            kind = TYPES.get(method.name, TYPES[service.name])
            table[request] = Rpc(
                service.full_name, method.name, request, response, f"{sends}_{receives}", kind
            )
    return table


PEER_RPCS = _build_table(
    (
        failure_detection_pb2,
        gossip_pb2,
        election_pb2,
        members_pb2,
        replication_pb2,
        two_phase_commit_pb2,
        backup_peer_pb2,
    )
)
"""The RPCs of the peer protocols, by request type."""
FORWARDED_RPCS = _build_table((kv_pb2,))
"""The client RPCs that a node may forward, by request type."""
