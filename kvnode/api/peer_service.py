"""Implements the gRPC services that nodes call on each other, by passing requests to the peer endpoint."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import grpc

from kvnode import limits
from kvnode.api.peer_streams import PeerStreams
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort, await_or_abort
from kvnode.peer.handler import PeerHandler
from kvnode.peer.rpcs import HEARTBEAT, PEER_RPCS, deserializer_of
from kvnode.peer.transport import PeerEndpoint


class PeerService:
    """Serves all peer RPCs. On a stream, the responses are sent in the order of the requests."""

    def __init__(self, endpoint: PeerEndpoint) -> None:
        self._endpoint = endpoint
        self._inline = PeerStreams(endpoint.fast_handler) if isinstance(endpoint, PeerHandler) else None
        self._streams: dict[asyncio.Task[Any], None] = {}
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
            services.setdefault(rpc.service, {})[rpc.name] = rpc.handler(behavior)
        for service, handlers in services.items():
            server.add_registered_method_handlers(service, handlers)

    def inline_handlers(self) -> dict[str, dict[str, Any]]:
        """Return the kvwire inline handlers for heartbeats and appends, by service and method."""
        if self._inline is None:
            return {}  # Injected faults make requests wait.
        found: dict[str, dict[str, Any]] = {}
        for rpc in PEER_RPCS.values():
            if rpc.shape == "stream_stream":
                found.setdefault(rpc.service, {})[rpc.name] = partial(
                    self._inline.handle, deserializer_of(rpc.request)
                )
        return found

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
        if self._inline is not None:
            self._inline.end()

    async def _install_snapshot(self, requests: AsyncIterator[Any], context: Any) -> Any:
        """Receive a snapshot as a stream of chunks."""
        return await await_or_abort(context, self._endpoint.install_snapshot(requests))

    async def _handle(self, request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
        return await await_or_abort(context, self._endpoint.handle(request))


async def _raise(error: KvnodeError) -> Any:
    raise error
