"""Both ends of a call on the simulated network: the caller's transport and the task that runs the handler.

The coroutines are separate from `network`, because compiled modules must not have any.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from kvapi.v1.replication_pb2 import InstallSnapshotRequest, InstallSnapshotResponse
from kvcommon.watch_client import OnEnd, OnResponse
from kvcommon.watch_stream import AsyncWatchStream
from kvnode.errors import KvnodeError
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, ResponseCallback

from .relay_streams import KEEPALIVE_S, SimulatedRelayStream

if TYPE_CHECKING:
    from .network import Network, _Call, _Node


class Endpoint:
    """A node's simulated `kvnode.peer.transport.Transport`."""

    def __init__(self, network: Network, name: str, life: int) -> None:
        self.name = name
        self.life = life
        self.closed = False
        self.calls: dict[int, _Call] = {}
        self._network = network
        self._addresses: Mapping[str, str] = {}
        self._relays: dict[tuple[str, bool], SimulatedRelayStream] = {}
        """The latest relay stream on each connection."""

    def set_peers(self, addresses: Mapping[str, str]) -> None:
        """Call these peers by address from now on, and end the streams to those that have moved or left."""
        for (to, is_control), stream in list(self._relays.items()):
            if addresses.get(to) != self._addresses.get(to):
                del self._relays[to, is_control]
                stream.fail("the connection was closed")
        self._addresses = dict(addresses)

    def _target(self, to: str) -> str:
        by_address = to in self._addresses and to in self._network.addresses
        return self._network.node_at(self._addresses[to]) if by_address else to

    def post(self, to: str, request: Any, timeout: float, callback: ResponseCallback) -> None:
        """Send a request in the loop's next iteration, and pass its response or error to `callback`."""
        self._network._post(self, to, request, timeout, callback)

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """Send a request and return its response.

        Raises:
            PeerUnreachable: No response arrived within `timeout` seconds.
            KvnodeError: The handler raised it.
        """
        return await self._wait(self._network._call(self, self._target(to), request, timeout))

    async def install_snapshot(
        self,
        to: str,
        requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest],
        timeout: float,
    ) -> InstallSnapshotResponse:
        """Stream a snapshot. Raise PeerUnreachable if it does not complete within `timeout` seconds."""
        return await self._install_snapshot(self._target(to), requests, timeout)

    async def ask(self, to: str, request: Any, timeout: float) -> Any:
        """Send a `KV` request as a client. Raise PeerUnreachable or the KvnodeError of the node."""
        return await self._wait(self._network._ask(self, self._target(to), request, timeout))

    def open_relay(
        self, to: str, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> SimulatedRelayStream:
        """Open a relay stream. Raise PeerUnreachable if the transport is closed."""
        if self.closed:
            raise PeerUnreachable(f"{self.name} has closed its transport")
        target = self._target(to)
        context = contextvars.copy_context()
        stream = SimulatedRelayStream(self._network, self, target, on_response, on_end, context)
        self._relays[to, is_control] = stream
        return stream

    def watch(self, to: str, on_response: OnResponse, on_end: OnEnd) -> AsyncWatchStream:
        """Open a `KV.Watch` call."""
        from .wire import SimulatedChannel

        channel = SimulatedChannel(self._network, self, self._target(to), f"{to}:1")
        return AsyncWatchStream(channel, f"{to}:1", on_response, on_end)

    async def close(self) -> None:
        """Fail the calls in flight and reject new ones."""
        self.closed = True
        for call in list(self.calls.values()):
            self._network._reset(call, "the transport was closed")
        for stream in self._relays.values():
            stream.fail("the transport was closed")

    async def _wait(self, call: _Call) -> Any:
        """Wait for the response until the deadline."""
        assert call.future is not None
        timer = self._network._set_deadline(call)
        try:
            return await call.future
        finally:
            self._network._close(call, self, timer)

    async def _install_snapshot(
        self,
        target: str,
        requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest],
        timeout: float,
    ) -> InstallSnapshotResponse:
        """Stream a snapshot's parts in order. A lost part breaks the stream after the keepalive timeout."""
        call = self._network._open(self, target, timeout)
        call.name = "InstallSnapshot"
        sender = self._network._loop.create_task(
            self._send_parts(call, requests), name=f"{call.source}:snapshot#{call.number}"
        )
        try:
            response = await self._wait(call)
        finally:
            sender.cancel()
        if not isinstance(response, InstallSnapshotResponse):
            raise TypeError(f"{target} answered a snapshot with {type(response).__name__}")
        return response

    async def _send_parts(
        self, call: _Call, requests: AsyncIterable[InstallSnapshotRequest] | Iterable[InstallSnapshotRequest]
    ) -> None:
        parts: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._network._send(call.source, call.target, 0, self._network._deliver_stream, call, parts)
        try:
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    await self._send_part(call, parts, request.SerializeToString())
            else:
                for request in requests:
                    await self._send_part(call, parts, request.SerializeToString())
            await self._send_part(call, parts, None)
            # A lost response also breaks the connection.
            self._network._later(
                KEEPALIVE_S, self._network._reset, call, "the connection is dead", False, True
            )
        except Exception as error:
            if call.future is not None and not call.future.done():
                call.future.set_exception(error)

    async def _send_part(self, call: _Call, parts: asyncio.Queue[bytes | None], data: bytes | None) -> None:
        """Send a part and wait until it is delivered, which models flow control."""
        self._network._leave(call)
        delivered = self._network._loop.create_future()
        self._network._send(
            call.source,
            call.target,
            len(data or b""),
            self._network._deliver_part,
            call,
            parts,
            data,
            delivered,
        )
        timer = self._network._later(
            KEEPALIVE_S, self._network._reset, call, "the connection is dead", False, True
        )
        await delivered
        timer.cancel()


async def serve(
    network: Network, call: _Call, node: _Node, life: int, handler: Callable[..., Awaitable[Any]], *args: Any
) -> None:
    """Run a handler in its node's group, and send back the response."""
    try:
        response = await handler(*args)
    except KvnodeError as error:
        network._answer_error(call, node, life, error)
    else:
        network._answer(call, node, life, response)


async def received_parts(parts: asyncio.Queue[bytes | None]) -> AsyncIterator[InstallSnapshotRequest]:
    """Yield a snapshot's parts as they arrive."""
    while (data := await parts.get()) is not None:
        yield InstallSnapshotRequest.FromString(data)
