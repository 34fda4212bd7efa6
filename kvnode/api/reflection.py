"""The standard gRPC reflection service, with streams that end when the node stops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc


class Reflection:
    """See GRPC Server Reflection Protocol."""

    def __init__(self, names: list[str]) -> None:
        """`names` of the services."""
        self._servicer: Any = reflection.aio.ReflectionServicer(names)
        self._over = asyncio.Event()

    def add_to(self, server: Any) -> None:
        """Registers it on a server with grpc.aio's interface."""
        register: Any = reflection_pb2_grpc.add_ServerReflectionServicer_to_server
        register(self, server)

    def end(self) -> None:
        """Ends every stream, once what it was asked is answered."""
        self._over.set()

    async def ServerReflectionInfo(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Answers until the caller has no more questions, or the node stops."""
        async for response in self._servicer.ServerReflectionInfo(_until(requests, self._over), context):
            yield response


async def _until(requests: AsyncIterator[Any], over: asyncio.Event) -> AsyncIterator[Any]:
    """The requests that come before it is over."""
    ended = asyncio.ensure_future(over.wait())
    try:
        while True:
            following = asyncio.ensure_future(anext(requests, None))
            await asyncio.wait((following, ended), return_when=asyncio.FIRST_COMPLETED)
            if not following.done() or (request := following.result()) is None:
                following.cancel()
                return
            yield request
    finally:
        ended.cancel()
