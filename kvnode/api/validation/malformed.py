"""Rejects requests that cannot be parsed with INVALID_ARGUMENT and the parser's message.

This module wraps the deserializers of all services. By default, grpcio answers such a request with UNKNOWN,
ends a stream as if it had succeeded, and logs a traceback. Any client that can reach the port could fill the
disk with those tracebacks.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, NamedTuple

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import DecodeError

from kvnode import limits
from kvnode.codec import protobuf
from kvnode.errors import InvalidRequest
from kvnode.grpc_status import abort

Behavior = Callable[[Any, Any], Any]


class MalformedRequest(NamedTuple):
    """A placeholder for a request that could not be parsed."""

    reason: str


class DecodingServer:
    """Wraps a server, and gives every registered handler a deserializer that never raises.

    Pass it to `add_…Servicer_to_server` instead of the server. If a request in a stream cannot be parsed, the
    service's request iterator raises `InvalidRequest`. A request with more than `parts_max` nested messages
    and list items counts as malformed.
    """

    def __init__(self, server: Any, parts_max: int = limits.REQUEST_PARTS_MAX) -> None:
        self._server = server
        self._parts_max = parts_max

    def add_generic_rpc_handlers(self, handlers: Iterable[Any]) -> None:
        """Ignore the handlers, which have no checks. Generated code also registers them by name."""

    def add_registered_method_handlers(
        self, service: str, handlers: dict[str, grpc.RpcMethodHandler[Any, Any]]
    ) -> None:
        """Wrap and register the handlers of a service by method name."""
        methods = descriptor_pool.Default().FindServiceByName(service).methods_by_name
        safe = {
            name: _safe(handler, methods[name].input_type, self._parts_max)
            for name, handler in handlers.items()
        }
        self._server.add_registered_method_handlers(service, safe)


def shape_of(handler: Any) -> str:
    """Return the shape of a method handler, such as "unary_stream", which also names its behavior."""
    sides = (handler.request_streaming, handler.response_streaming)
    return "_".join("stream" if is_streaming else "unary" for is_streaming in sides)


def _safe(handler: Any, request_type: Any, parts_max: int) -> Any:
    shape = shape_of(handler)
    serialize = handler.response_serializer
    return getattr(grpc, f"{shape}_rpc_method_handler")(
        _WRAPPERS[shape](getattr(handler, shape)),
        _deserializer(handler.request_deserializer, request_type, parts_max),
        _serializer(serialize) if shape == "stream_stream" else serialize,
    )


def _deserializer(inner: Callable[[bytes], Any], request_type: Any, parts_max: int) -> Callable[[bytes], Any]:
    def deserialize(data: bytes) -> Any:
        try:
            protobuf.check_parts(request_type, data, parts_max)
            return inner(data)
        except DecodeError as error:
            return MalformedRequest(str(error))

    return deserialize


def _serializer(inner: Callable[[Any], bytes]) -> Callable[[Any], bytes]:
    """Return a serializer that passes bytes through, so that a service can encode a shared response once."""
    return lambda response: response if type(response) is bytes else inner(response)


def _parse_error(request: MalformedRequest) -> InvalidRequest:
    return InvalidRequest("request", f"cannot be parsed: {request.reason}")


async def _raise_on_malformed(requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for request in requests:
        if type(request) is MalformedRequest:
            raise _parse_error(request)
        yield request


def _unary_unary(inner: Behavior) -> Behavior:
    async def behavior(request: Any, context: Any) -> Any:
        if type(request) is MalformedRequest:
            await abort(context, _parse_error(request))
        return await inner(request, context)

    return behavior


def _unary_stream(inner: Behavior) -> Behavior:
    async def behavior(request: Any, context: Any) -> AsyncIterator[Any]:
        if type(request) is MalformedRequest:
            await abort(context, _parse_error(request))
        async for response in inner(request, context):
            yield response
            del response  # The next response may be hours away.

    return behavior


def _stream_unary(inner: Behavior) -> Behavior:
    async def behavior(requests: AsyncIterator[Any], context: Any) -> Any:
        return await inner(_raise_on_malformed(requests), context)

    return behavior


def _stream_stream(inner: Behavior) -> Behavior:
    async def behavior(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        async for response in inner(_raise_on_malformed(requests), context):
            yield response
            del response

    return behavior


_WRAPPERS = {
    "unary_unary": _unary_unary,
    "unary_stream": _unary_stream,
    "stream_unary": _stream_unary,
    "stream_stream": _stream_stream,
}
