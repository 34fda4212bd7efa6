"""Decompresses and deserializes request messages as a handler reads them."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import grpc.aio

from kvwire.core import compression
from kvwire.core.codes import RESOURCE_EXHAUSTED, UNKNOWN
from kvwire.core.stream import MessageRejected
from kvwire.server.method import Method
from kvwire.server.responses import rejection_details

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall


async def read_request(call: ServerCall) -> Any:
    """Return the next request of a stream, or `grpc.aio.EOF` at its end. Raises `MessageRejected`."""
    received = None if call.request_queue is None else await call.request_queue.get()
    if received is None:
        return grpc.aio.EOF
    compressed, message = received
    if compressed:
        message = await decompress_request(call, compressed, message)
    return deserialized(call.method, message)


async def request_stream(call: ServerCall) -> AsyncIterator[Any]:
    """Yield the requests of a stream until it ends."""
    while (request := await read_request(call)) is not grpc.aio.EOF:
        yield request


async def decompress_request(call: ServerCall, compressed: int, message: bytes) -> bytes:
    """Decompress a message in a worker thread. Raises `MessageRejected` if it is invalid or too large."""
    work = functools.partial(
        compression.decompress, compressed, message, call.head.encoding, call.message_size_max
    )
    try:
        # The lock ensures that each result is charged to the memory quota before the thread produces another.
        async with next(call.server.decompression_locks):
            content = await call.server.loop.run_in_executor(call.server.decompression_executor, work)
            # The handler is done with the previous message.
            call.charge(len(content) - call.decompressed_size)
            call.decompressed_size = len(content)
    except MessageRejected as error:
        if error.code == RESOURCE_EXHAUSTED:
            call.server.on_limit("message_size")
        raise MessageRejected(error.code, rejection_details(error)) from None
    if call.done:
        raise asyncio.CancelledError("the call has ended")
    return content


def deserialized(method: Method, message: bytes) -> Any:
    """Deserialize a request.

    A failure raises `MessageRejected` and is not logged, because any client can send invalid data.
    """
    if method.deserialize is None:
        return message
    try:
        return method.deserialize(message)
    except Exception as error:
        raise MessageRejected(UNKNOWN, f"Unexpected {type(error)}: {error}") from None
