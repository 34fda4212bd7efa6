"""Implements the gRPC services that nodes call on each other, by passing requests to the peer endpoint."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

import kvwire
from kvnode import limits
from kvnode.api.peer_streams import PeerStreams
from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.grpc_status import abort, await_or_abort, finish
from kvnode.memory_budget import MemoryBudget
from kvnode.peer.handler import PeerHandler
from kvnode.peer.rpcs import HEARTBEAT, PEER_RPCS, deserializer_of
from kvnode.peer.transport import OnRelayResponse, PeerEndpoint, RelayReceiver


class PeerService:
    """Serves all peer RPCs. Heartbeats and appends are answered in the order of their requests."""

    def __init__(self, endpoint: PeerEndpoint, memory: MemoryBudget) -> None:
        self._memory = memory
        self._endpoint = endpoint
        self._inline = PeerStreams(endpoint.fast_handler) if isinstance(endpoint, PeerHandler) else None
        self._streams: dict[asyncio.Task[Any], None] = {}
        self._relays: dict[Any, RelayReceiver] = {}
        """The receiver of each open relay stream, by its call."""
        self._ended = False

    def add_to(self, server: Any) -> None:
        """Register the services on a `DecodingServer`."""
        behaviors = {
            "unary_unary": self._handle,
            "stream_unary": self._install_snapshot,
            "stream_stream": self._serve_appends,
        }
        services: dict[str, dict[str, Any]] = {}
        for rpc in PEER_RPCS.values():
            behavior = self._serve_heartbeats if rpc.type == HEARTBEAT else behaviors[rpc.shape]
            if rpc.request is RelayRequest:
                behavior = self._serve_relay
            services.setdefault(rpc.service, {})[rpc.name] = rpc.handler(behavior)
        for service, handlers in services.items():
            server.add_registered_method_handlers(service, handlers)

    def inline_handlers(self) -> dict[str, dict[str, Any]]:
        """Return the kvwire inline handlers for the peers' streams, by service and method."""
        found: dict[str, dict[str, Any]] = {}
        for rpc in PEER_RPCS.values():
            if rpc.request is RelayRequest:
                found.setdefault(rpc.service, {})[rpc.name] = self._on_relay_request
            # Injected faults make heartbeats and appends wait, so they then need tasks.
            elif rpc.shape == "stream_stream" and self._inline is not None:
                found.setdefault(rpc.service, {})[rpc.name] = partial(
                    self._inline.handle, deserializer_of(rpc.request)
                )
        return found

    def _open_relay(
        self,
        call: Any,
        peer: str,
        send: OnRelayResponse,
        end: Callable[[KvnodeError | None], None],
        unsent_bytes: Callable[[], int],
    ) -> RelayReceiver:
        receiver = self._relays[call] = self._endpoint.open_relay(
            peer, send, end, lambda more: unsent_bytes() + more > self._memory.relayed_responses_bytes
        )
        if self._ended:
            receiver.drain()
        return receiver

    def _on_relay_request(self, call: kvwire.ServerCall, message: Any) -> bool:
        """Handle one message of a relay stream on kvwire. `message` is the parsed request or its bytes."""
        receiver = self._relays.get(call)
        if receiver is None:
            call.connection.is_protected = True
            call.add_done_callback(lambda _: self._relays.pop(call).close())
            receiver = self._open_relay(
                call,
                call.protocol.peer,
                lambda response: call.post(response.encode()),
                lambda error: call.finish(0) if error is None else finish(call, error),
                lambda: call.buffered_bytes,
            )
        try:
            request = RelayRequest.decode(message) if isinstance(message, bytes) else message
        except DecodeError as error:
            finish(call, InvalidRequest("request", f"cannot be parsed: {error}"))
        else:
            receiver.on_request(request)
        return True

    async def _serve_relay(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Serve a relay stream on a transport without inline handlers."""
        outgoing: asyncio.Queue[RelayResponse | KvnodeError | None] = asyncio.Queue()
        unsent_bytes = 0

        def send(response: RelayResponse) -> None:
            nonlocal unsent_bytes
            unsent_bytes += _size_of(response)
            outgoing.put_nowait(response)

        receiver = self._open_relay(outgoing, context.peer(), send, outgoing.put_nowait, lambda: unsent_bytes)

        async def read() -> None:
            try:
                async for request in requests:
                    receiver.on_request(request)
                receiver.drain()
            except KvnodeError as error:
                outgoing.put_nowait(error)

        reader = asyncio.create_task(read())
        # The transport does not close this generator promptly if the call is cancelled during a write.
        context.add_done_callback(lambda _: receiver.close())
        try:
            while (response := await outgoing.get()) is not None:
                if isinstance(response, KvnodeError):
                    await abort(context, response)
                else:
                    yield response
                    unsent_bytes -= _size_of(response)
        finally:
            reader.cancel()
            self._relays.pop(outgoing).close()

    async def _serve_heartbeats(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Answer heartbeats without a task for each, because they never wait and are frequent."""
        if self._ended:
            return
        task = asyncio.current_task()
        assert task is not None
        self._streams[task] = None
        try:
            async for request in requests:
                yield await self._endpoint.handle(request)
        except KvnodeError as error:
            await abort(context, error)
        finally:
            self._streams.pop(task, None)

    async def _serve_appends(
        self, requests: AsyncIterator[Any], context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[Any]:
        """Answer each append in order once it is durable, and keep reading the next appends meanwhile."""
        if self._ended:
            return
        started: asyncio.Queue[asyncio.Task[Any] | None] = asyncio.Queue(limits.APPENDS_IN_FLIGHT_MAX)
        reader = asyncio.create_task(self._read(requests, started))
        self._streams[reader] = None
        # Use a done callback, because a reader that is cancelled before its first step never runs any of its
        # code.
        reader.add_done_callback(lambda done: self._on_reader_done(done, started))
        try:
            while (response := await started.get()) is not None:
                try:
                    yield await response
                except KvnodeError as error:
                    await abort(context, error)
        finally:
            reader.cancel()

    async def _read(
        self, requests: AsyncIterator[Any], started: asyncio.Queue[asyncio.Task[Any] | None]
    ) -> None:
        try:
            async for request in requests:
                await started.put(asyncio.create_task(self._endpoint.handle(request)))
        except KvnodeError as error:  # The request could not be parsed, so the stream ends with this error.
            await started.put(asyncio.create_task(_raise(error)))

    def _on_reader_done(
        self, reader: asyncio.Task[Any], started: asyncio.Queue[asyncio.Task[Any] | None]
    ) -> None:
        # The stream has ended or the server is stopping. The peer resends the unanswered requests.
        self._streams.pop(reader, None)
        while started.full():
            waiting = started.get_nowait()
            if waiting is not None:
                waiting.cancel()
        started.put_nowait(None)

    def end_streams(self) -> None:
        """End all current and future peer streams, so that the server can stop without waiting for them."""
        self._ended = True
        for reader in list(self._streams):
            reader.cancel()
        for receiver in self._relays.values():
            receiver.drain()
        if self._inline is not None:
            self._inline.end()

    async def _install_snapshot(self, requests: AsyncIterator[Any], context: Any) -> Any:
        """Receive a snapshot as a stream of chunks."""
        return await await_or_abort(context, self._endpoint.install_snapshot(requests))

    async def _handle(self, request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
        return await await_or_abort(context, self._endpoint.handle(request))


def _size_of(response: RelayResponse) -> int:
    return sum(len(result.response or b"") for result in response.results)


async def _raise(error: KvnodeError) -> Any:
    raise error
