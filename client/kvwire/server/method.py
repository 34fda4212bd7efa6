"""A registered gRPC method, with its handlers and serializers resolved once."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall

InlineHandler = Callable[["ServerCall", bytes], bool]
"""Handles a request in the loop iteration that received it, without creating a task.

`handler(call, message)` returns True if it takes the call. It then responds, now or later, with
`call.respond` for a unary response or `call.post` for a streamed one. It returns False, without side effects,
to fall back to the async handler. For a request stream, it must take every message.
"""


class Method:
    """The parts of a `grpc.RpcMethodHandler` that the server needs for each call."""

    __slots__ = (
        "behaviour",
        "deserialize",
        "inline_handler",
        "request_streaming",
        "response_streaming",
        "serialize",
    )

    def __init__(self, handler: grpc.RpcMethodHandler[Any, Any]) -> None:
        self.inline_handler: InlineHandler | None = None
        self.request_streaming = bool(handler.request_streaming)
        self.response_streaming = bool(handler.response_streaming)
        self.deserialize: Callable[[bytes], Any] | None = handler.request_deserializer
        self.serialize: Callable[[Any], bytes] | None = handler.response_serializer
        behaviour: Any
        if self.request_streaming:
            behaviour = handler.stream_stream if self.response_streaming else handler.stream_unary
        else:
            behaviour = handler.unary_stream if self.response_streaming else handler.unary_unary
        self.behaviour: Callable[..., Any] = behaviour
        """A coroutine function, or an async generator function for a response stream.

        The stubs that protoc generates for unimplemented methods are plain functions that only raise.
        """
