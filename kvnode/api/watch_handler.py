"""Serves a `KV.Watch` stream: validates its requests and yields responses as the client reads them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode.api.client_calls import sender_of
from kvnode.api.validation import kv
from kvnode.errors import InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import abort
from kvnode.routing.shard_map import ShardMap
from kvnode.watch.manager import WatchManager
from kvnode.watch.stream import Stream

REQUESTS_PER_ITERATION = 16
UNREAD_ERRORS_MAX = 10_000
"""A stream is closed when its client keeps starting watches while this many final responses are unread."""


class DeniedWatch(NamedTuple):
    """A placeholder for an unauthorized watch request. Only that watch fails, and the stream continues."""

    watch: int
    error: KvnodeError


async def serve_watches(
    watches: WatchManager, requests: AsyncIterator[kv_pb2.WatchRequest], call: Any, user: str
) -> AsyncGenerator[bytes]:
    """Yield the serialized responses of one stream.

    `user` is empty if the caller is not a user.
    """
    try:
        stream = watches.stream(user, call.peer(), sender_of(call))
    except KvnodeError as error:
        await abort(call, error)
        return
    listener = watches.loop.create_task(_listen(watches, stream, requests), name="requests of watches")

    def end(_: object) -> None:
        listener.cancel()
        stream.close()

    # A `finally` block would not run if the call is cancelled while the generator is suspended at `yield`.
    call.add_done_callback(end)
    while responses := await stream.output.responses():
        responses.reverse()
        while responses:  # The stream must not keep a response that it has sent.
            yield responses.pop()
    if stream.output.error is not None:
        await abort(call, stream.output.error)


async def _listen(
    watches: WatchManager, stream: Stream, requests: AsyncIterator[kv_pb2.WatchRequest]
) -> None:
    count = 0
    try:
        async for request in requests:
            if isinstance(request, kv_pb2.WatchRequest):
                await watches.wait_to_parse(request, stream.flow)
            _handle(stream, watches.shard_map, request)
            count += 1
            if count % REQUESTS_PER_ITERATION == 0:
                await asyncio.sleep(0)
    except KvnodeError as error:
        stream.close(error)
    except Exception as error:
        # The transport rejected a request that is too large or cannot be decompressed.
        stream.close(InvalidRequest("request", f"cannot be read: {error}"))
    stream.half_close()


def _handle(stream: Stream, shard_map: ShardMap, request: kv_pb2.WatchRequest | DeniedWatch) -> None:
    """Handle one request. An error that is raised from here closes the whole stream."""
    if isinstance(request, kv_pb2.WatchRequest) and request.stop:
        stream.end(request.watch)
    elif isinstance(request, kv_pb2.WatchRequest) and request.grant:
        stream.grant(request.watch, request.shard, request.grant)
    elif request.watch in stream.running:
        raise InvalidRequest(
            "watch", f"id {request.watch} is already in use on this stream; give each watch its own id"
        )
    elif stream.unread_errors >= UNREAD_ERRORS_MAX:
        raise Overloaded(
            f"the client has not read the final responses of {stream.unread_errors} watches on this stream; "
            "read the responses before starting more watches"
        )
    else:
        stream.admit_request()
        _begin(stream, shard_map, request)


def _begin(stream: Stream, shard_map: ShardMap, request: kv_pb2.WatchRequest | DeniedWatch) -> None:
    if isinstance(request, DeniedWatch):
        stream.end(request.watch, request.error)
    else:
        try:
            kv.check_watch(request, shard_map)
            stream.begin(request)
        except KvnodeError as error:
            stream.end(request.watch, error)
