"""The peer protocols' services: every request goes to the node's endpoint, streams keep their order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import grpc

from kvnode import limits
from kvnode.api.peer_streams import PeerStreams
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort
from kvnode.peer.handler import PeerHandler
from kvnode.peer.rpcs import HEARTBEAT, PEER_RPCS
from kvnode.peer.transport import PeerEndpoint


class PeerService:
    """Serves all peer protocols."""

    def __init__(self, endpoint: PeerEndpoint) -> None:
        self._endpoint = endpoint
        self._quick = PeerStreams(endpoint.inbound) if isinstance(endpoint, PeerHandler) else None
        self._streams: dict[asyncio.Task[Any], None] = {}
        self._ended = False

    def add_to(self, server: Any) -> None:
        """Registers the services on a server with grpc.aio's interface."""
        behaviors = {
            "unary_unary": self._handle,
            "stream_unary": self._install_snapshot,
            "stream_stream": self._answers,
        }
        services: dict[str, dict[str, Any]] = {}
        for rpc in PEER_RPCS.values():
            behavior = self._beat if rpc.type == HEARTBEAT else behaviors[rpc.shape]
            services.setdefault(rpc.service, {})[rpc.name] = rpc.handler(behavior)
        for service, handlers in services.items():
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
            server.add_registered_method_handlers(service, handlers)

    def prompts(self) -> dict[str, dict[str, Any]]:
        """By service and method: what serves heartbeats and appends on kvwire, which can do without a task for each."""
        if self._quick is None:
            return {}  # Injected faults make requests wait.
        found: dict[str, dict[str, Any]] = {}
        for rpc in PEER_RPCS.values():
            if rpc.shape == "stream_stream":
                found.setdefault(rpc.service, {})[rpc.name] = partial(
                    self._quick.take, rpc.request.FromString
                )
        return found

    async def _beat(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Answers each heartbeat at once: it waits for nothing, and an idle cluster does little else."""
        if self._ended:
            return
        own = asyncio.current_task()
        assert own is not None
        self._streams[own] = None
        try:
            async for request in requests:
                yield await self._endpoint.handle(request)
        except KvnodeError as error:
            await abort(context, error)
        finally:
            self._streams.pop(own, None)

    async def _answers(
        self, requests: AsyncIterator[Any], context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[Any]:
        """Answers each append, in order, once it is durable; the next ones are taken meanwhile."""
        if self._ended:
            return
        started: asyncio.Queue[asyncio.Task[Any] | None] = asyncio.Queue(limits.APPENDS_IN_FLIGHT_MAX)
        reader = asyncio.create_task(self._read(requests, started))
        self._streams[reader] = None
        # Not at the end of `_read`: a reader that is cancelled before its first step never gets there.
        reader.add_done_callback(lambda done: self._on_read(done, started))
        try:
            while (answer := await started.get()) is not None:
                try:
                    yield await answer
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
        except KvnodeError as error:  # a request that could not be read: the stream ends with this answer
            await started.put(asyncio.create_task(_refused(error)))

    def _on_read(self, reader: asyncio.Task[Any], started: asyncio.Queue[asyncio.Task[Any] | None]) -> None:
        # The stream is over, or the server stops: what is not answered yet will be asked again.
        self._streams.pop(reader, None)
        while started.full():
            waiting = started.get_nowait()
            if waiting is not None:
                waiting.cancel()
        started.put_nowait(None)

    def end_streams(self) -> None:
        """Ends what peers keep open, and what they open anew at once, so that the server can stop without waiting for them."""
        self._ended = True
        for reader in list(self._streams):
            reader.cancel()
        if self._quick is not None:
            self._quick.end()

    async def _install_snapshot(self, requests: AsyncIterator[Any], context: Any) -> Any:
        """A snapshot in parts."""
        try:
            return await self._endpoint.install_snapshot(requests)
        except KvnodeError as error:
            await abort(context, error)

    async def _handle(self, request: Any, context: grpc.aio.ServicerContext[Any, Any]) -> Any:
        try:
            return await self._endpoint.handle(request)
        except KvnodeError as error:
            await abort(context, error)


async def _refused(error: KvnodeError) -> Any:
    raise error
