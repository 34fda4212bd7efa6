"""The standard gRPC reflection service, with streams that end when the node stops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc


class Reflection:
    """Implements the gRPC Server Reflection Protocol."""

    def __init__(self, names: list[str]) -> None:
        """Create the service for the given full service names."""
        self._servicer: Any = reflection.aio.ReflectionServicer(names)
        self._stopping = asyncio.Event()

    def add_to(self, server: Any) -> None:
        """Register the service on a server with the interface of grpc.aio."""
        register: Any = reflection_pb2_grpc.add_ServerReflectionServicer_to_server
        register(self, server)

    def end(self) -> None:
        """End every stream after it has answered the requests received so far."""
        self._stopping.set()

    async def ServerReflectionInfo(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Answer requests until the client closes the stream or the node stops."""
        async for response in self._servicer.ServerReflectionInfo(_until(requests, self._stopping), context):
            yield response


async def _until(requests: AsyncIterator[Any], stopping: asyncio.Event) -> AsyncIterator[Any]:
    """Yield requests until the stream ends or `stopping` is set."""
    ended = asyncio.ensure_future(stopping.wait())
    try:
        while True:
            next_request = asyncio.ensure_future(anext(requests, None))
            await asyncio.wait((next_request, ended), return_when=asyncio.FIRST_COMPLETED)
            if not next_request.done() or (request := next_request.result()) is None:
                next_request.cancel()
                return
            yield request
    finally:
        ended.cancel()
