"""The gRPC transport between nodes.

Each peer gets two connections: a control connection for heartbeats, votes and other small messages, and a
data connection for the rest. Heartbeats and appends use long-lived streams, which are cheaper than unary
calls and preserve order. When a stream breaks, its outstanding requests fail and the next request reopens it.

Calls on behalf of clients travel on relay streams (`peer.relay`), one on each connection.

A snapshot has a connection of its own. It may take hours on a slow disk, where appends time out, and such a
timeout closes the data connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import grpc

import kvwire
from kvapi.v1 import members_pb2, replication_pb2
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.errors import Unavailable
from kvcommon.member_names import node_of
from kvcommon.transport import async_channel
from kvcommon.watch_client import OnEnd, OnResponse, WatchStream
from kvcommon.watch_stream import AsyncWatchStream
from kvnode import limits
from kvnode.codec.messages import RelayRequest
from kvnode.errors import Unauthenticated
from kvnode.grpc_status import from_rpc_error
from kvnode.peer.rpcs import DATA, PEER_RPCS
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, RelayStream, ResponseCallback
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Seconds

CLOSE_GRACE: Seconds = 10.0
"""The time that calls in flight get to finish when their connection is replaced for new credentials."""
RECONNECT_WAIT_MAX: Seconds = 5.0
"""The maximum time that a connection takes new calls while its replacement with new credentials connects."""

_FIXED_OPTIONS: Sequence[tuple[str, Any]] = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Reconnect quickly, because no other node can be restarted until a returning peer has caught up. An
    # attempt to connect to a dead peer costs almost nothing.
    ("grpc.max_reconnect_backoff_ms", 300),
    ("kvwire.handshake_patience_ms", 0),
    ("grpc.max_receive_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
)


def channel_options(heartbeat_timeout: Seconds) -> Sequence[tuple[str, Any]]:
    """Return the options of a channel to a peer.

    The failure detector suspects a peer at once if a connection attempt or a keepalive ping fails. Both
    therefore wait longer than the two heartbeats after which a new connection is replaced.
    """
    timeout_ms = round(2_250 * heartbeat_timeout)
    return (
        *_FIXED_OPTIONS,
        # This option is the timeout of a connection attempt. With TLS, an attempt takes three round trips and
        # CPU time on both sides. If that could exceed the timeout, busy or distant nodes would never connect.
        ("grpc.min_reconnect_backoff_ms", timeout_ms),
        ("grpc.keepalive_timeout_ms", max(5_000, timeout_ms)),
        ("grpc.http2.ping_timeout_ms", max(5_000, timeout_ms)),
    )


class _Duplex:
    """Gives a bidirectional call of grpc.aio an interface with callbacks, by running two tasks.

    `on_end` receives None if the call has ended with OK.
    """

    post: Callable[[Any], None]
    """Sends a request without waiting. `start` sets it."""

    def __init__(
        self,
        call: Any,
        loop: asyncio.AbstractEventLoop,
        on_response: Callable[[Any], None],
        on_end: Callable[[Exception | None], None],
    ) -> None:
        self._call = call
        self._loop = loop
        self._on_response = on_response
        self._on_end = on_end
        self._tasks: tuple[asyncio.Task[None], ...] = ()

    def start(self) -> None:
        """Begin to deliver responses."""
        self._outgoing: asyncio.Queue[Any] = asyncio.Queue()
        self.post = self._outgoing.put_nowait
        self._tasks = (self._loop.create_task(self._write()), self._loop.create_task(self._read()))

    def cancel(self) -> None:
        """Cancel the call, and drop the callbacks, which refer back to this object."""
        self._on_response = self._on_end = _ignore
        self._call.cancel()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()

    async def _write(self) -> None:
        try:
            while True:
                await self._call.write(await self._outgoing.get())
        except grpc.RpcError, asyncio.InvalidStateError:
            pass  # The reader gets the same error and reports it.

    async def _read(self) -> None:
        try:
            while (response := await self._call.read()) is not grpc.aio.EOF:
                self._on_response(response)
        except grpc.RpcError as error:
            self._on_end(error)
        except asyncio.CancelledError:  # Closing the channel cancels its calls.
            self._on_end(PeerUnreachable("the connection was closed during the call", lost=True))
            raise
        else:
            self._on_end(None)


class _WireDuplex(_Duplex):
    """The same for a call of kvwire, which has callbacks and needs no tasks."""

    def start(self) -> None:
        """Begin to deliver responses."""
        self.post = self._call.post
        self._call.listen(self._on_response)
        self._call.add_done_callback(lambda call: self._on_end(call.failure))


def _duplex(
    call: Any,
    loop: asyncio.AbstractEventLoop,
    on_response: Callable[[Any], None],
    on_end: Callable[[Exception | None], None],
) -> _Duplex:
    make = _WireDuplex if isinstance(call, kvwire.StreamStreamCall) else _Duplex
    return make(call, loop, on_response, on_end)


def _ignore(_: object) -> None:
    """Do nothing."""


class _Stream:
    """A bidirectional stream whose responses arrive in the order of the requests."""

    def __init__(
        self, peer: NodeName, call: Any, loop: asyncio.AbstractEventLoop, on_timeout: Callable[[], None]
    ) -> None:
        """Start to use `call`. `on_timeout` is called if a response is overdue."""
        self.peer = peer
        self._loop = loop
        self._on_timeout = on_timeout
        self._waiting: deque[tuple[ResponseCallback, Seconds]] = deque()
        """The callback and deadline of each outstanding request. All have the same timeout."""
        self._watchdog: asyncio.TimerHandle | None = None
        self.broken = False
        self.was_open = False
        self._duplex = _duplex(call, loop, self._on_response, self._on_end)
        self._duplex.start()

    def send(self, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Send a request. `callback` receives the response or an exception."""
        if self.broken:  # The connection was lost while the stream was being opened.
            callback(PeerUnreachable(f"{self.peer}: the connection was lost", lost=True))
            return
        due = self._loop.time() + timeout
        self._waiting.append((callback, due))
        if self._watchdog is None:
            self._watchdog = self._loop.call_at(due, self._check_deadline)
        self._duplex.post(request)

    def _check_deadline(self) -> None:
        """Check the oldest request's deadline. One timer is enough, because timeouts are rare."""
        self._watchdog = None
        if self._waiting:
            due = self._waiting[0][1]
            if self._loop.time() >= due:
                self._on_timeout()
            else:
                self._watchdog = self._loop.call_at(due, self._check_deadline)

    def _on_response(self, response: Any) -> None:
        self.was_open = True
        if self._waiting:
            self._waiting.popleft()[0](response)

    def _on_end(self, error: Exception | None) -> None:
        if error is None:
            self.fail(PeerUnreachable(f"{self.peer} closed the stream", lost=True))
        elif isinstance(error, grpc.RpcError):
            self.fail(translate(self.peer, error, was_open=self.was_open))
        else:
            self.fail(error)

    def fail(self, error: Exception) -> None:
        """Close the stream, and fail its outstanding requests with `error`."""
        if self.broken:
            return
        self.broken = True
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._duplex.cancel()
        waiting = self._waiting
        self._waiting = deque()
        for callback, _ in waiting:
            callback(error)


def translate(peer: NodeName, error: grpc.RpcError, was_open: bool = False) -> Exception:
    """Convert a failed call to the error that the peer returned, or to `PeerUnreachable`."""
    remote_error = from_rpc_error(error)
    # The peer rejected this node's credentials. This node's clients must not take that for their own failure.
    if isinstance(remote_error, Unauthenticated):
        return PeerUnreachable(f"{peer}: {remote_error.message}", refused=not was_open)
    if remote_error is not None:
        return remote_error
    details = error.details() or ""
    refused = "failed to connect" in details.lower() or "connection refused" in details.lower()
    return PeerUnreachable(
        f"{peer}: {error.code().name}: {details}", refused=refused, lost=was_open and not refused
    )


class _Connection:
    """A channel to a peer, and the streams that are open on it."""

    def __init__(self, peer: NodeName, channel: grpc.aio.Channel, loop: asyncio.AbstractEventLoop) -> None:
        self.peer = peer
        self.channel = channel
        self._loop = loop
        self.methods = {kind: rpc.on(channel) for kind, rpc in PEER_RPCS.items()}
        """The callable of each RPC, by request type."""
        self.streams: dict[type, _Stream] = {}
        self.is_closing = False
        self.has_timed_out = False

    @property
    def is_ready(self) -> bool:
        """True if the connection is established."""
        return self.channel.get_state() is grpc.ChannelConnectivity.READY

    @property
    def is_backing_off(self) -> bool:
        """True if calls fail immediately because the last connection attempt failed."""
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def stream(self, kind: type, on_timeout: Callable[[], None]) -> _Stream:
        """Return the stream for a request type, and open it if necessary."""
        stream = self.streams.get(kind)
        if stream is None or stream.broken:
            stream = _Stream(self.peer, self.methods[kind](), self._loop, on_timeout)
            self.streams[kind] = stream
        return stream

    async def call(self, kind: type, request: Any, timeout: Seconds) -> Any:
        """Make a call with a single response. Raise the peer's error or `PeerUnreachable`."""
        try:
            return await self.methods[kind](request, timeout=timeout)
        except grpc.RpcError as error:
            raise translate(self.peer, error) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                # This task was not cancelled. The call was, because its connection has been replaced.
                raise PeerUnreachable(
                    f"{self.peer}: the connection was closed during the call", lost=True
                ) from None
            raise

    def fail(self, kind: type, error: Exception) -> None:
        """Fail the stream for a request type."""
        self.streams[kind].fail(error)

    async def close(self, reason: str, grace: Seconds | None = None) -> None:
        """Fail the streams and close the channel. Other calls get `grace` seconds to finish."""
        self.is_closing = True
        for stream in self.streams.values():
            stream.fail(PeerUnreachable(f"{self.peer}: {reason}"))
        await self.channel.close(grace)


class _RelayStream:
    """A `RelayStream` on a connection."""

    def __init__(
        self,
        connection: _Connection,
        loop: asyncio.AbstractEventLoop,
        on_response: OnRelayResponse,
        on_end: OnRelayEnd,
    ) -> None:
        self._connection = connection
        self._on_end: OnRelayEnd | None = on_end
        self._duplex = _duplex(connection.methods[RelayRequest](), loop, on_response, self._end)
        self._duplex.start()

    @property
    def is_retired(self) -> bool:
        """True if the connection has been replaced."""
        return self._connection.is_closing

    def send(self, request: RelayRequest) -> None:
        """Send a message without waiting."""
        self._duplex.post(request)

    def close(self) -> None:
        """Cancel the stream."""
        self._on_end = None
        self._duplex.cancel()

    def _end(self, error: Exception | None) -> None:
        on_end = self._on_end
        self.close()
        if on_end is not None:
            on_end(translate(self._connection.peer, error) if isinstance(error, grpc.RpcError) else error)


class _Peer:
    """The control connection and the data connection to one peer.

    A connection can die silently, for example when a firewall drops its state, and TCP needs a minute or more
    to notice. A stream that times out therefore causes its whole established connection to be replaced.
    """

    def __init__(
        self, name: NodeName, address: str, open_channel: Callable[[], Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        self.name = name
        self.address = address
        self.open_channel = open_channel
        self._loop = loop
        self.control = self._connect()
        self.data = self._connect()
        self._snapshots: dict[_Connection, None] = {}
        self._closing = BackgroundTasks(loop)
        self._reconnecting = BackgroundTasks(loop)

    def _connect(self) -> _Connection:
        return _Connection(self.name, self.open_channel(), self._loop)

    def connection(self, kind: type) -> _Connection:
        """Return the connection for a request type."""
        return self.data if PEER_RPCS[kind].type == DATA else self.control

    async def install_snapshot(self, requests: Any, timeout: Seconds) -> Any:
        """Stream a snapshot on a new connection."""
        connection = self._connect()
        self._snapshots[connection] = None
        try:
            return await connection.call(replication_pb2.InstallSnapshotRequest, requests, timeout)
        finally:
            del self._snapshots[connection]
            await connection.close("the snapshot has ended")

    def renew(self, connection: _Connection) -> None:
        """Replace a connection with a new one. Do nothing if it has been replaced already."""
        if connection is self.control:
            self.control = self._connect()
        elif connection is self.data:
            self.data = self._connect()
        else:
            return
        self._closing.start(
            connection.close("the connection was closed after a timeout"),
            f"close a connection to {self.name}",
        )

    def reconnect(self) -> None:
        """Open new connections for future calls. Unary and relayed calls finish on the old ones."""
        self._reconnecting.cancel()
        for is_control in (True, False):
            old = self.control if is_control else self.data
            if old.is_ready:
                self._reconnecting.start(self._replace_when_ready(is_control), f"reconnect to {self.name}")
            else:
                self._replace(is_control, self._connect())

    async def _replace_when_ready(self, is_control: bool) -> None:
        """Keep using a working connection during the new one's handshake, which is slow on a busy peer."""
        new = self._connect()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(RECONNECT_WAIT_MAX):
                    await new.channel.channel_ready()
        except asyncio.CancelledError:
            await new.channel.close()
            raise
        self._replace(is_control, new)

    def _replace(self, is_control: bool, new: _Connection) -> None:
        old = self.control if is_control else self.data
        if is_control:
            self.control = new
        else:
            self.data = new
        self._closing.start(
            old.close("credentials have changed", CLOSE_GRACE), f"close a connection to {self.name}"
        )

    async def close(self) -> None:
        """Close all connections."""
        await self._reconnecting.stop()
        for connection in (self.control, self.data, *self._snapshots):
            await connection.close("this node is stopping")
        await self._closing.finish()


class GrpcTransport:
    """A `Transport` over gRPC. `carrier` selects the implementation: "kvwire" or "grpcio"."""

    def __init__(
        self,
        peers: Mapping[NodeName, str],
        carrier: str,
        loop: asyncio.AbstractEventLoop,
        heartbeat_timeout: Seconds,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        self._options = channel_options(heartbeat_timeout)
        self._credentials = credentials
        self._peers: dict[NodeName, _Peer] = {}
        self._carrier = carrier
        self._loop = loop
        self._closing = BackgroundTasks(loop)
        self.set_peers(peers)

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """Connect to new or moved peers, and close the connections that are no longer needed."""
        for name in [name for name, peer in self._peers.items() if addresses.get(name) != peer.address]:
            self._closing.start(self._peers.pop(name).close(), f"close the connections to {name}")
        for name, address in addresses.items():
            if name not in self._peers:
                self._peers[name] = _Peer(
                    name, address, partial(self._open_channel, name, address), self._loop
                )

    def _open_channel(self, name: NodeName, address: str) -> grpc.aio.Channel:
        # Only a TLS handshake ends a connection to a stale address that another node has taken over.
        options = (*self._options, ("kvwire.use_stale_addresses", int(bool(self._credentials.ca_certs))))
        return async_channel(self._carrier, address, options, self._credentials, node_of(name))

    def use(self, credentials: Credentials) -> None:
        """Use `credentials` for future calls, and reconnect if they have changed."""
        if credentials != self._credentials:
            self._credentials = credentials
            for peer in self._peers.values():
                peer.reconnect()

    def post(self, to: NodeName, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Send a heartbeat or an append on its stream."""
        peer = self._peers.get(to)
        kind = type(request)
        if peer is None:
            callback(_not_a_member(to))
            return
        connection = peer.connection(kind)
        stream = connection.streams.get(kind)
        if stream is not None and stream.was_open and not stream.broken:
            stream.send(request, timeout, callback)
            return
        if connection.is_backing_off:
            callback = _flag_repeated(callback)
        on_timeout = partial(self._on_timeout, peer, connection, kind, timeout, connection.is_ready)
        connection.stream(kind, on_timeout).send(request, timeout, callback)

    def _on_timeout(
        self, peer: _Peer, connection: _Connection, kind: type, timeout: Seconds, was_ready: bool
    ) -> None:
        """Fail the stream, and replace its connection unless the time was spent on connecting.

        A handshake takes many iterations of both event loops. If every timeout restarted it, busy nodes would
        stay disconnected for as long as their load lasts (invariant 49). If the other connection is down too,
        the cause is probably the network, and frequent attempts notice sooner that it has healed.
        """
        was_connecting = not was_ready and not connection.streams[kind].was_open
        other = peer.data if connection is peer.control else peer.control
        is_kept = was_connecting and other.is_ready and (connection.is_ready or not connection.has_timed_out)
        connection.has_timed_out = True
        connection.fail(kind, PeerUnreachable(f"{peer.name} did not respond within {timeout:.1f} s"))
        if not is_kept:
            peer.renew(connection)

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """Send a request, on its stream if it has one, and return the response."""
        kind = type(request)
        if PEER_RPCS[kind].shape == "stream_stream":
            future: asyncio.Future[Any] = self._loop.create_future()
            self.post(to, request, timeout, partial(_resolve_future, future))
            try:
                return await future
            finally:
                del future  # Its error's traceback refers to this frame, which would be a reference cycle.
        peer = self._peer(to)
        if kind is members_pb2.JoinRequest and peer.connection(kind).is_backing_off:
            # Skip the reconnect backoff: an operator may have just started the peer and be waiting.
            peer.renew(peer.connection(kind))
        return await peer.connection(kind).call(kind, request, max(timeout, 0.001))

    def _peer(self, name: NodeName) -> _Peer:
        peer = self._peers.get(name)
        if peer is None:
            raise _not_a_member(name)
        return peer

    def open_relay(
        self, to: NodeName, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> RelayStream:
        """Open a relay stream on the control connection or the data connection."""
        peer = self._peer(to)
        return _RelayStream(peer.control if is_control else peer.data, self._loop, on_response, on_end)

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """Open a watch stream on a new connection."""
        if to not in self._peers:
            raise Unavailable(str(_not_a_member(to)))
        peer = self._peers[to]
        return AsyncWatchStream(peer.open_channel(), peer.address, on_response, on_end)

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Stream a snapshot on a new connection."""
        response: replication_pb2.InstallSnapshotResponse = await self._peer(to).install_snapshot(
            requests, timeout
        )
        return response

    async def close(self) -> None:
        """Close the connections to all peers."""
        await asyncio.gather(*(peer.close() for peer in self._peers.values()), self._closing.finish())


def _not_a_member(name: NodeName) -> PeerUnreachable:
    return PeerUnreachable(f"{name} is not a member according to this node's cluster map", refused=True)


def _resolve_future(future: asyncio.Future[Any], response: Any) -> None:
    if not future.done():
        future.set_exception(response) if isinstance(response, Exception) else future.set_result(response)


def _flag_repeated(callback: ResponseCallback) -> ResponseCallback:
    """Wrap a callback to flag `PeerUnreachable` errors that repeat the last failed connection attempt."""

    def repeat(response: Any) -> None:
        if isinstance(response, PeerUnreachable):
            response.repeated = True
        callback(response)

    return repeat
