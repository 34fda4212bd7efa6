"""One call of `KV.Watch`: checks its requests as they come, and hands its responses to the transport as that takes them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvnode.api.validation import kv
from kvnode.errors import InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import abort
from kvnode.watch.manager import WatchManager
from kvnode.watch.stream import Stream

REQUESTS_PER_TURN = 16
ENDS_UNREAD_MAX = 10_000
"""Who asks on and on, and reads none of the refusals, loses its stream."""


class RefusedWatch(NamedTuple):
    """In place of a request that its caller may not make: the other watches of the stream go on."""

    watch: int
    error: KvnodeError


async def serve_watches(
    watches: WatchManager, shards: int, requests: AsyncIterator[kv_pb2.WatchRequest], call: Any, user: str
) -> AsyncGenerator[bytes, None]:
    """The responses, serialized. `shards`: how many the cluster has. `user` is empty if the caller is no user."""
    try:
        stream = watches.stream(user)
    except KvnodeError as error:
        await abort(call, error)
        return
    listener = watches.loop.create_task(_listen(stream, shards, requests), name="requests of watches")

    def end(_: object) -> None:
        listener.cancel()
        stream.close()

    call.add_done_callback(
        end
    )  # (Not `finally`: a generator whose call is cancelled while it yields is left as it is.)
    while responses := await stream.responses():
        for response in responses:
            yield response
    if stream.error is not None:
        await abort(call, stream.error)


async def _listen(stream: Stream, shards: int, requests: AsyncIterator[kv_pb2.WatchRequest]) -> None:
    count = 0
    try:
        async for request in requests:
            _take(stream, shards, request)
            count += 1
            if count % REQUESTS_PER_TURN == 0:
                await asyncio.sleep(0)
    except KvnodeError as error:
        stream.close(error)
    except Exception as error:  # The transport's: a request that is too large, or cannot be unpacked.
        stream.close(InvalidRequest("request", f"cannot be read: {error}"))
    stream.half_close()


def _take(stream: Stream, shards: int, request: kv_pb2.WatchRequest | RefusedWatch) -> None:
    """Raises what ends the whole stream."""
    if isinstance(request, kv_pb2.WatchRequest) and request.stop:
        stream.end(request.watch)
    elif isinstance(request, kv_pb2.WatchRequest) and request.grant:
        stream.grant(request.watch, request.shard, request.grant)
    elif request.watch in stream.running:
        raise InvalidRequest(
            "watch", f"number {request.watch} runs on this stream already; give each watch its own"
        )
    elif stream.ends_unread >= ENDS_UNREAD_MAX:
        raise Overloaded(
            f"{stream.ends_unread} watches of this stream have ended, and its caller has not read that"
        )
    elif isinstance(request, RefusedWatch):
        stream.end(request.watch, request.error)
    else:
        try:
            kv.check_watch(request, shards)
            stream.begin(request)
        except KvnodeError as error:
            stream.end(request.watch, error)
