"""A gRPC channel with the interface of `grpc.aio.Channel`.

The channel creates calls and queues them until a connection can take them. While the server is unreachable, a
call fails immediately unless it sets `wait_for_ready`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from kvwire.client.call import Call, StreamStreamCall, StreamUnaryCall, UnaryStreamCall, UnaryUnaryCall
from kvwire.client.connection import ClientConnection
from kvwire.client.stream import Status
from kvwire.client.subchannel import IDLE, SHUTDOWN, TRANSIENT_FAILURE, Detached, Subchannel
from kvwire.core import addresses
from kvwire.core.callbacks import noop
from kvwire.core.codes import UNAVAILABLE
from kvwire.core.compression import ACCEPTED, IDENTITY, encoding_of
from kvwire.core.credentials import ChannelCredentials
from kvwire.core.hpack import encode
from kvwire.core.metadata import encode_metadata, timeout_field
from kvwire.core.options import Options

USER_AGENT = "grpc-python-kvwire/1"
CLOSED = "Channel is closed."


class Target:
    """A remote method with its encoded request headers and its serializers. Calling it starts a call."""

    _kind: Callable[..., Any]

    def __init__(self, channel: Channel, path: str, serialize: Any, deserialize: Any) -> None:
        self.path = path
        self._channel = channel
        self._serialize = serialize
        self._deserialize = deserialize
        self._block = channel.header_block(path)

    def __call__(
        self,
        request: Any = None,
        timeout: float | None = None,
        metadata: Any = None,
        credentials: grpc.CallCredentials | None = None,
        wait_for_ready: bool | None = None,
        compression: grpc.Compression | None = None,
    ) -> Any:
        """Start a call. Raises ValueError for invalid metadata, and UsageError on a closed channel."""
        if credentials is not None:
            raise ValueError("kvwire does not support call credentials; pass them as metadata instead")
        channel = self._channel
        channel.ensure_open()
        block = self.headers(timeout, metadata)
        encoding = channel.default_encoding if compression is None else encoding_of(compression)
        if encoding != IDENTITY:
            block += encode(b"grpc-encoding", encoding)
        call = self._kind(request, channel, self, block, timeout, bool(wait_for_ready), encoding)
        if not call.done():
            channel.start(call)
        return call

    def headers(self, timeout: float | None, metadata: Any) -> bytes:
        """Encode the header block of a call. Raises ValueError for invalid metadata."""
        block = self._block
        if timeout is not None:
            block += timeout_field(timeout)
        if metadata:
            block += encode_metadata(metadata)
        return block

    def serialized(self, request: Any) -> bytes:
        """Serialize a request. Raises TypeError if the result is not bytes, and any serializer error."""
        data = self._serialize(request) if self._serialize is not None else request
        if not isinstance(data, bytes):
            raise TypeError(f"a request to {self.path} must serialize to bytes, not {type(data).__name__}")
        return data

    def deserialized(self, message: bytes) -> Any:
        """Deserialize a response. Errors of the deserializer propagate."""
        return message if self._deserialize is None else self._deserialize(message)


if TYPE_CHECKING:
    UnaryUnaryBase = grpc.aio.UnaryUnaryMultiCallable[Any, Any]
    UnaryStreamBase = grpc.aio.UnaryStreamMultiCallable[Any, Any]
    StreamUnaryBase = grpc.aio.StreamUnaryMultiCallable[Any, Any]
    StreamStreamBase = grpc.aio.StreamStreamMultiCallable[Any, Any]
else:  # These classes are not generic at run time in grpcio 1.76.
    UnaryUnaryBase = grpc.aio.UnaryUnaryMultiCallable
    UnaryStreamBase = grpc.aio.UnaryStreamMultiCallable
    StreamUnaryBase = grpc.aio.StreamUnaryMultiCallable
    StreamStreamBase = grpc.aio.StreamStreamMultiCallable


class UnaryUnaryMultiCallable(Target, UnaryUnaryBase):
    """Starts calls with one request and one response."""

    _kind = UnaryUnaryCall


class UnaryStreamMultiCallable(Target, UnaryStreamBase):
    """Starts calls with one request and a stream of responses."""

    _kind = UnaryStreamCall


class StreamUnaryMultiCallable(Target, StreamUnaryBase):
    """Starts calls with a stream of requests and one response."""

    _kind = StreamUnaryCall


class StreamStreamMultiCallable(Target, StreamStreamBase):
    """Starts calls with a stream of requests and a stream of responses."""

    _kind = StreamStreamCall


class Channel(grpc.aio.Channel):
    """An implementation of `grpc.aio.Channel`. It is bound to the event loop that first uses it."""

    def __init__(
        self,
        target: str,
        credentials: ChannelCredentials | None,
        options: Sequence[tuple[str, Any]] | None,
        default_compression: grpc.Compression | None,
    ) -> None:
        self.options = Options(options)
        self._credentials = credentials
        self.default_encoding = encoding_of(default_compression)
        self._address = addresses.parse(target)
        self._waiting: dict[Call, None] = {}
        self._subchannel: Subchannel | None = None
        self.loop: asyncio.AbstractEventLoop
        """The channel's event loop, which is set on first use."""
        self.on_connection_lost: Callable[[], None] = noop
        """Called when a connection ends without GOAWAY, before its calls fail. Set it before first use."""
        self._closed = False
        self._closing: asyncio.Task[None] | None = None

    # ---- making calls --------------------------------------------------------------------------------------

    def header_block(self, path: str) -> bytes:
        """Encode the headers that are the same for every call to a method."""
        authority = self.options.authority or self.options.target_name or self._address.authority
        user_agent = f"{self.options.user_agent} {USER_AGENT}".strip()
        fields = (
            (b":method", b"POST"),
            (b":scheme", b"http" if self._credentials is None else b"https"),
            (b":path", path.encode()),
            (b":authority", authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            (b"user-agent", user_agent.encode()),
            (b"grpc-accept-encoding", ACCEPTED),
        )
        return b"".join(encode(name, value) for name, value in fields)

    def ensure_open(self) -> None:
        """Bind the channel to the running loop at its first use. Raises UsageError if it is closed."""
        if self._closed:
            raise grpc.aio.UsageError(CLOSED)
        if self._subchannel is None:
            self._open()

    def _open(self) -> Subchannel:
        if self._subchannel is None:
            self.loop = asyncio.get_running_loop()
            self._subchannel = Subchannel(
                self.loop,
                self._address,
                self._credentials,
                self.options,
                self._start_waiting,
                self._fail_waiting,
                self.on_connection_lost,
                lambda: bool(self._waiting),
            )
        return self._subchannel

    def start(self, call: Call) -> None:
        """Start a call now, or queue it until a connection can take it."""
        subchannel = self._subchannel or self._open()
        connection = subchannel.connection
        if connection is not None and not self._waiting:
            call.begin(connection)
        elif self._closed:
            self.loop.call_soon(call.end, Status(UNAVAILABLE, CLOSED))
        elif subchannel.state is TRANSIENT_FAILURE and not call.wait_for_ready:
            # Fail in a later loop iteration, so that a tight retry loop cannot starve the reconnection.
            self.loop.call_soon(call.end, Status(UNAVAILABLE, subchannel.failure_reason))
            subchannel.connect()
        else:
            self._waiting[call] = None
            subchannel.connect()

    def withdraw(self, call: Call) -> None:
        """Remove an ended call from the queue."""
        self._waiting.pop(call, None)

    def detach(self) -> Detached | None:
        """Release the channel's connection if it is ready and no call needs it. Otherwise return None."""
        return None if self._subchannel is None or self._waiting else self._subchannel.detach()

    def on_detached_ended(self, connection: ClientConnection, keepalive_interval: float) -> None:
        """Learn from the end of a connection that `detach` has returned."""
        self._open().on_detached_ended(connection, keepalive_interval)

    def _start_waiting(self) -> None:
        waiting = self._waiting
        subchannel = self._open()
        while waiting:
            connection = subchannel.connection
            if connection is None:
                subchannel.connect()
                return
            call = next(iter(waiting))
            del waiting[call]
            call.begin(connection)

    def _fail_waiting(self, reason: str) -> None:
        for call in [call for call in self._waiting if not call.wait_for_ready]:
            call.end(Status(UNAVAILABLE, reason))

    # ---- grpc.aio.Channel ----------------------------------------------------------------------------------

    def unary_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = False,
    ) -> UnaryUnaryMultiCallable:
        """Return a callable for a method with one request and one response."""
        return UnaryUnaryMultiCallable(self, method, request_serializer, response_deserializer)

    def unary_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = False,
    ) -> UnaryStreamMultiCallable:
        """Return a callable for a method with one request and a stream of responses."""
        return UnaryStreamMultiCallable(self, method, request_serializer, response_deserializer)

    def stream_unary(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = False,
    ) -> StreamUnaryMultiCallable:
        """Return a callable for a method with a stream of requests and one response."""
        return StreamUnaryMultiCallable(self, method, request_serializer, response_deserializer)

    def stream_stream(
        self,
        method: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = False,
    ) -> StreamStreamMultiCallable:
        """Return a callable for a method with a stream of requests and a stream of responses."""
        return StreamStreamMultiCallable(self, method, request_serializer, response_deserializer)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connectivity state. With `try_to_connect`, an idle channel starts connecting."""
        if self._closed:
            return SHUTDOWN
        if try_to_connect:
            self._open().connect()
        return IDLE if self._subchannel is None else self._subchannel.state

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the state differs from `last_observed_state`. Raises UsageError if closed."""
        if self._closed:
            raise grpc.aio.UsageError(CLOSED)
        while self.get_state() is last_observed_state:
            await self._open().changed()

    async def channel_ready(self) -> None:
        """Connect, and wait until the channel is ready."""
        while (state := self.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
            if state is SHUTDOWN:
                raise grpc.aio.UsageError(CLOSED)
            await self.wait_for_state_change(state)

    async def __aenter__(self) -> Channel:
        """Return the channel."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the channel."""
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        """Close the channel. Calls in flight get `grace` seconds to finish and are then cancelled."""
        if grace is not None and grace < 0:
            raise ValueError(f"grace must be non-negative, got {grace}")
        self._closed = True
        if self._subchannel is not None:
            if self._closing is None:
                self._closing = asyncio.get_running_loop().create_task(self._close(self._subchannel, grace))
            await asyncio.shield(self._closing)  # Closing completes even if the caller is cancelled.

    async def _close(self, subchannel: Subchannel, grace: float | None) -> None:
        calls = [*self._waiting, *subchannel.calls()]
        if grace and calls:
            await asyncio.wait([asyncio.ensure_future(call.code()) for call in calls], timeout=grace)
        for call in calls:
            call.cancel()
        await subchannel.close()


def insecure_channel(
    target: str,
    options: Sequence[tuple[str, Any]] | None = None,
    compression: grpc.Compression | None = None,
) -> Channel:
    """Create a plaintext channel, like `grpc.aio.insecure_channel`.

    Args:
        target: The server's address, such as "host:port" or "unix:path".
        options: gRPC channel arguments as (name, value) pairs. Unknown names are ignored.
        compression: The default compression for requests.

    Returns:
        A channel that connects on first use.
    """
    return Channel(target, None, options, compression)


def secure_channel(
    target: str,
    credentials: Any,
    options: Sequence[tuple[str, Any]] | None = None,
    compression: grpc.Compression | None = None,
) -> Channel:
    """Create a TLS channel, like `grpc.aio.secure_channel`.

    Args:
        target: The server's address, such as "host:port" or "unix:path".
        credentials: The result of `kvwire.ssl_channel_credentials`.
        options: gRPC channel arguments as (name, value) pairs. Unknown names are ignored.
        compression: The default compression for requests.

    Returns:
        A channel that connects on first use.

    Raises:
        TypeError: The credentials were not created by kvwire.
    """
    if not isinstance(credentials, ChannelCredentials):
        raise TypeError("credentials must come from kvwire.ssl_channel_credentials(), not from grpc")
    return Channel(target, credentials, options, compression)
