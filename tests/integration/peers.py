"""Helpers for tests that pose as a peer of a real node."""

from __future__ import annotations

import contextlib
import time
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2, relay_pb2, replication_pb2, two_phase_commit_pb2
from tests.support import harness

RELAY_PATH = "/kvapi.v1.Relay/Relay"
RELAYED = {
    method.name: method
    for method in (
        *kv_pb2.DESCRIPTOR.services_by_name["KV"].methods,
        *two_phase_commit_pb2.DESCRIPTOR.services_by_name["TwoPhaseCommit"].methods,
        replication_pb2.DESCRIPTOR.services_by_name["Replication"].methods_by_name["ReadIndex"],
    )
    if not method.server_streaming
}
"""The descriptor of each method that a peer can call through `Relay`, by name."""
NEWEST_ACCESS_EPOCH = 2**32
"""An epoch of the access rules that no test cluster reaches."""


async def peer_header(node: harness.NodeStubs, sender: str, to: str, **changes: Any) -> message_pb2.Message:
    """Return a valid header for a message between two members, with `changes` applied."""
    members = await node.cluster.Members(cluster_pb2.MembersRequest(), timeout=30)
    peer = next(member for member in members.members if member.name == sender)
    cluster_id = (await node.cluster.Topology(cluster_pb2.TopologyRequest(), timeout=30)).cluster_id
    known = await harness.cluster_map(node, cluster_id)
    valid: dict[str, Any] = {
        "id": 1,
        "from_node": sender,
        "to_node": to,
        "type": message_pb2.MESSAGE_TYPE_DATA,
        "sent_at": (time.time_ns() // 1_000_000) << 16,
        "cluster_id": cluster_id,
        **harness.THIS_BUILD,
        "history": known.history,
        "from_incarnation": peer.incarnation,
        "from_uid": peer.uid,
    }
    return message_pb2.Message(**valid | changes)


def relay_call(request: Any, /, **changes: Any) -> relay_pb2.RelayCall:
    """Return the call of the method that takes `request`, with `changes` applied."""
    valid: dict[str, Any] = {
        "id": 1,
        "method": request.DESCRIPTOR.name.removesuffix("Request"),
        "request": request.SerializeToString(),
        "timeout_us": 30_000_000,
    }
    return relay_pb2.RelayCall(**valid | changes)


class RelayStream:
    """A relay stream to a node. Its methods raise `grpc.RpcError` if the node ends it with an error."""

    def __init__(self, channel: Any, header: message_pb2.Message, metadata: Any = ()) -> None:
        self.header = header
        self.access_epoch = NEWEST_ACCESS_EPOCH
        self._stream = channel.stream_stream(
            RELAY_PATH,
            request_serializer=relay_pb2.RelayRequest.SerializeToString,
            response_deserializer=relay_pb2.RelayResponse.FromString,
        )(timeout=120, metadata=metadata)

    async def send(self, *calls: relay_pb2.RelayCall, cancelled: Any = ()) -> None:
        """Send one message."""
        await self._stream.write(
            relay_pb2.RelayRequest(
                message=self.header, calls=calls, cancelled=cancelled, access_epoch=self.access_epoch
            )
        )

    async def read(self) -> Any:
        """Return the next `RelayResponse`, or `grpc.aio.EOF` if the stream has ended with OK."""
        return await self._stream.read()

    async def results(self, *calls: relay_pb2.RelayCall) -> list[relay_pb2.RelayResult]:
        """Send the calls in one message, and return their results in the same order."""
        await self.send(*calls)
        received: dict[int, relay_pb2.RelayResult] = {}
        while not all(call.id in received for call in calls):
            received |= {result.id: result for result in (await self.read()).results}
        return [received[call.id] for call in calls]

    async def results_before_end(self, call: relay_pb2.RelayCall) -> list[relay_pb2.RelayResult]:
        """Send the call, and return all results that arrive until the stream ends with any status."""
        results: list[relay_pb2.RelayResult] = []
        with contextlib.suppress(grpc.RpcError):
            await self.send(call)
            while (response := await self.read()) is not grpc.aio.EOF:
                results += response.results
        return results

    async def response(self, request: Any, **changes: Any) -> Any:
        """Make a call that must succeed, and return its parsed response."""
        call = relay_call(request, **changes)
        (result,) = await self.results(call)
        assert result.HasField("response"), result.error
        return GetMessageClass(RELAYED[call.method].output_type).FromString(result.response)

    async def error(self, request: Any, **changes: Any) -> kv_pb2.OperationError:
        """Make a call that must fail without ending the stream, and return its error."""
        (result,) = await self.results(relay_call(request, **changes))
        assert result.HasField("error"), result
        return result.error
