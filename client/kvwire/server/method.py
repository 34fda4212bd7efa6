"""A method as the server calls it: what a registered handler is made of, looked at once."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall

InlineHandler = Callable[["ServerCall", bytes], bool]
"""Serves a message in the very turn of the event loop that brought it, without a task: `prompt(call, message)` answers with
`call.respond` (the one response of a call) or `call.post` (one of a stream's), now or later, and says True. False: it did
nothing, and the method's handler serves the call. (Of a stream of requests a prompt takes every message.)"""


class Method:
    """One handler, prepared."""

    __slots__ = ("behaviour", "deserialize", "prompt", "request_streaming", "response_streaming", "serialize")

    def __init__(self, handler: grpc.RpcMethodHandler[Any, Any]) -> None:
        self.prompt: InlineHandler | None = None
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
        """A coroutine function, or for a stream of responses an async generator. (What protoc generates for methods that a
        servicer does not have are plain functions, which only raise.)"""
