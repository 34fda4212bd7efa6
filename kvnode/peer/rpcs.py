"""The RPCs between nodes, in one table that is read from their services' descriptors.

Who serves, calls, seals or forwards a request looks here. A new RPC needs its proto, a handler (`peer.handler`) and a check
(`api.validation.peer`), and nothing else.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import ModuleType
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvapi.v1 import (
    cuts_pb2,
    election_pb2,
    failure_detection_pb2,
    gossip_pb2,
    kv_pb2,
    members_pb2,
    message_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)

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
    "Cuts": CONTROL,
    "ReadCut": DATA,
    "KV": DATA,
    **dict.fromkeys(("Probe", "ReadIndex", "TransactionStatus"), CONTROL),
}
"""What the messages of a service are about, and of those methods that are about something else."""


class Rpc(NamedTuple):
    """One method of a service."""

    service: str
    name: str
    request: type[Message]
    response: type[Message]
    shape: str
    """As grpc calls it: "unary_unary", "stream_unary" or "stream_stream"."""
    type: message_pb2.MessageType

    def on(self, channel: Any) -> Any:
        """What calls it, on a channel with grpc.aio's interface."""
        return getattr(channel, self.shape)(
            f"/{self.service}/{self.name}",
            request_serializer=self.request.SerializeToString,
            response_deserializer=self.response.FromString,
        )

    def handler(self, behavior: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """What serves it, by a coroutine function or an asynchronous generator."""
        make = getattr(grpc, f"{self.shape}_rpc_method_handler")
        handler: grpc.RpcMethodHandler[Any, Any] = make(
            behavior, self.request.FromString, self.response.SerializeToString
        )
        return handler


def _read(files: Iterable[ModuleType]) -> dict[type, Rpc]:
    table: dict[type, Rpc] = {}
    for service in (service for file in files for service in file.DESCRIPTOR.services_by_name.values()):
        for method in service.methods:
            sides = (
                "stream" if streams else "unary"
                for streams in (method.client_streaming, method.server_streaming)
            )
            request = GetMessageClass(method.input_type)
            response = GetMessageClass(method.output_type)
            kind = TYPES.get(method.name, TYPES[service.name])
            table[request] = Rpc(service.full_name, method.name, request, response, "_".join(sides), kind)
    return table


PEER_RPCS = _read(
    (
        failure_detection_pb2,
        gossip_pb2,
        election_pb2,
        members_pb2,
        replication_pb2,
        two_phase_commit_pb2,
        cuts_pb2,
    )
)
"""Of the peer protocols, by the type of the request."""
FORWARDED_RPCS = _read((kv_pb2,))
"""Clients' requests, which a node may pass on."""
