"""The peer protocols' services: every request goes to the node's endpoint, streams keep their order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

import kvwire
from kvnode import limits
from kvnode.error_status import abort, finish
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.runtime.endpoint import Endpoint
from kvnode.runtime.rpcs import HEARTBEAT, PEER_RPCS
from kvnode.runtime.transport import PeerEndpoint


class PeerService:
    """Serves all peer protocols."""

    def __init__(self, endpoint: PeerEndpoint) -> None:
        self._endpoint = endpoint
        self._quick = endpoint if isinstance(endpoint, Endpoint) else None
        self._streams: dict[asyncio.Task[Any], None] = {}
        self._prompt_streams: dict[kvwire.ServerCall, _Answers] = {}
        self._ended = False

    def add_to(self, server: Any) -> None:
        """Registers the services on a server with grpc.aio's interface."""
        behaviors = {"unary_unary": self._handle, "stream_unary": self._install_snapshot, "stream_stream": self._answers}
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
                found.setdefault(rpc.service, {})[rpc.name] = partial(self._take, rpc.request.FromString)
        return found

    def _take(self, read: Callable[[bytes], Any], call: kvwire.ServerCall, message: bytes) -> bool:
        """One request of a stream; its answer follows when there is one."""
        if self._ended:
            call.finish(0)
            return True
        assert self._quick is not None
        answers = self._prompt_streams.get(call)
        if answers is None:
            answers = self._prompt_streams[call] = _Answers(call)
            call.add_done_callback(lambda _: self._forget(call))
        answered = answers.expect()
        try:
            self._quick.take(read(message), answered)
        except KvnodeError as error:
            answered(error)
        except DecodeError as error:
            answered(InvalidRequest("request", f"cannot be parsed: {error}"))
        return True

    def _forget(self, call: kvwire.ServerCall) -> None:
        self._prompt_streams.pop(call, None)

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

    async def _answers(self, requests: AsyncIterator[Any], context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[Any]:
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

    async def _read(self, requests: AsyncIterator[Any], started: asyncio.Queue[asyncio.Task[Any] | None]) -> None:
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
        for call in list(self._prompt_streams):
            call.finish(0)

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


class _Answers:
    """The answers of one stream: they leave in the order of its requests, whichever was ready first."""

    def __init__(self, call: kvwire.ServerCall) -> None:
        self._call = call
        self._due: deque[list[Any]] = deque()

    def expect(self) -> Callable[[Any], None]:
        """What takes the answer to the next request, or the error that ends the stream."""
        place: list[Any] = []
        self._due.append(place)

        def answered(answer: Any) -> None:
            place.append(answer)
            while self._due and self._due[0]:
                self._leave(self._due.popleft()[0])

        return answered

    def _leave(self, answer: Any) -> None:
        if isinstance(answer, KvnodeError):
            finish(self._call, answer)
        else:
            self._call.post(answer.SerializeToString())


async def _refused(error: KvnodeError) -> Any:
    raise error
