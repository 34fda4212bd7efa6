"""The gRPC transport between nodes.

Each peer gets two connections: a control connection for heartbeats, votes and other small messages, and a
data connection for the rest. Heartbeats and appends use long-lived streams, which are cheaper than unary
calls and preserve order. When a stream breaks, its outstanding requests fail and the next request reopens it.

Unary calls that do not fit on the data connection get additional connections. A call may wait on the peer for
a session, a lock or a reservation, and no other call may have to queue behind it (invariant 21).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import grpc

import kvwire
from kvapi.v1 import members_pb2, replication_pb2
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.errors import Unavailable
from kvcommon.transport import async_channel
from kvcommon.watch_client import OnEnd, OnResponse, WatchStream
from kvcommon.watch_stream import AsyncWatchStream
from kvnode import limits
from kvnode.errors import Unauthenticated
from kvnode.grpc_status import from_rpc_error
from kvnode.observability.rpc import ACCESS_EPOCH, HOPS
from kvnode.observability.tracing import inject
from kvnode.peer.rpcs import DATA, FORWARDED_RPCS, PEER_RPCS
from kvnode.peer.transport import PeerUnreachable, ResponseCallback
from kvnode.protocol.placement.cluster_map import node_of
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Seconds

CLOSE_GRACE: Seconds = 10.0
"""The time that calls in flight get to finish when their connection is replaced for new credentials."""
CALLS_PER_CONNECTION_MAX = 768
"""The limit of unary calls in flight on a data connection.

A peer allows 1,024 streams. The rest are reserved for appends and snapshots.
"""
CHANNEL_OPTIONS: Sequence[tuple[str, Any]] = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    # This option is the timeout of a connection attempt. It exceeds a round trip around the world.
    ("grpc.min_reconnect_backoff_ms", 600),
    # Reconnect quickly, because no other node can be restarted until a returning peer has caught up. An
    # attempt to connect to a dead peer costs almost nothing.
    ("grpc.max_reconnect_backoff_ms", 300),
    ("kvwire.handshake_patience_ms", 0),
    ("grpc.max_receive_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.PEER_MESSAGE_SIZE_BYTES_MAX),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
)


class _Stream:
    """A bidirectional stream whose responses arrive in the order of the requests."""

    def __init__(
        self, peer: NodeName, call: Any, loop: asyncio.AbstractEventLoop, on_timeout: Callable[[], None]
    ) -> None:
        """Start to use `call`. `on_timeout` is called if a response is overdue."""
        self.peer = peer
        self._call = call
        self._loop = loop
        self._on_timeout = on_timeout
        self._waiting: deque[tuple[ResponseCallback, Seconds]] = deque()
        """The callback and deadline of each outstanding request. All have the same timeout."""
        self._watchdog: asyncio.TimerHandle | None = None
        self.broken = False
        self.was_open = False
        self._start()

    def _start(self) -> None:
        self._outgoing: asyncio.Queue[Any] = asyncio.Queue()
        self._tasks = (self._loop.create_task(self._write()), self._loop.create_task(self._read()))

    def _post(self, request: Any) -> None:
        self._outgoing.put_nowait(request)

    def send(self, request: Any, timeout: Seconds, callback: ResponseCallback) -> None:
        """Send a request. `callback` receives the response or an exception."""
        if self.broken:  # The connection was lost while the stream was being opened.
            callback(PeerUnreachable(f"{self.peer}: the connection was lost", lost=True))
            return
        due = self._loop.time() + timeout
        self._waiting.append((callback, due))
        if self._watchdog is None:
            self._watchdog = self._loop.call_at(due, self._check_deadline)
        self._post(request)

    def _check_deadline(self) -> None:
        """Check the oldest request's deadline. One timer is enough, because timeouts are rare."""
        self._watchdog = None
        if self._waiting:
            due = self._waiting[0][1]
            if self._loop.time() >= due:
                self._on_timeout()
            else:
                self._watchdog = self._loop.call_at(due, self._check_deadline)

    async def _write(self) -> None:
        try:
            while True:
                await self._call.write(await self._outgoing.get())
        except (grpc.RpcError, asyncio.InvalidStateError):
            pass  # The reader gets the same error and reports it.

    async def _read(self) -> None:
        error = None
        try:
            while (response := await self._call.read()) is not grpc.aio.EOF:
                self._on_response(response)
        except grpc.RpcError as broken:
            error = broken
        self._on_end(error)

    def _on_response(self, response: Any) -> None:
        self.was_open = True
        if self._waiting:
            self._waiting.popleft()[0](response)

    def _on_end(self, error: grpc.RpcError | None) -> None:
        if error is None:
            self.fail(PeerUnreachable(f"{self.peer} closed the stream", lost=True))
        else:
            self.fail(translate(self.peer, error, was_open=self.was_open))

    def fail(self, error: Exception) -> None:
        """Close the stream, and fail its outstanding requests with `error`."""
        if self.broken:
            return
        self.broken = True
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._call.cancel()
        self._stop()
        waiting = self._waiting
        self._waiting = deque()
        for callback, _ in waiting:
            callback(error)

    def _stop(self) -> None:
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()


class _CallbackStream(_Stream):
    """A stream over kvwire, which uses callbacks instead of reader and writer tasks."""

    def _start(self) -> None:
        self._call.listen(self._on_response)
        self._call.add_done_callback(lambda call: self._on_end(call.failure))

    def _post(self, request: Any) -> None:
        self._call.post(request)

    def _stop(self) -> None:
        """Do nothing, because there are no tasks to cancel."""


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
        self.methods = {kind: rpc.on(channel) for kind, rpc in (PEER_RPCS | FORWARDED_RPCS).items()}
        """The callable of each RPC, by request type."""
        self.streams: dict[type, _Stream] = {}
        self.calls = 0
        """The number of unary calls in flight."""

    @property
    def is_backing_off(self) -> bool:
        """True if calls fail immediately because the last connection attempt failed."""
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def stream(self, kind: type, on_timeout: Callable[[], None]) -> _Stream:
        """Return the stream for a request type, and open it if necessary."""
        stream = self.streams.get(kind)
        if stream is None or stream.broken:
            call = self.methods[kind]()
            make = _CallbackStream if isinstance(call, kvwire.StreamStreamCall) else _Stream
            stream = make(self.peer, call, self._loop, on_timeout)
            self.streams[kind] = stream
        return stream

    async def call(
        self, request: Any, timeout: Seconds, metadata: Sequence[tuple[str, str]] | None = None
    ) -> Any:
        """Make a unary call. Raise the peer's error or `PeerUnreachable`."""
        self.calls += 1
        try:
            return await self.methods[type(request)](request, timeout=timeout, metadata=metadata)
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
        finally:
            self.calls -= 1

    def fail(self, kind: type, error: Exception) -> None:
        """Fail the stream for a request type."""
        self.streams[kind].fail(error)

    async def close(self, reason: str, grace: Seconds | None = None) -> None:
        """Fail the streams and close the channel. Unary calls get `grace` seconds to finish."""
        for stream in self.streams.values():
            stream.fail(PeerUnreachable(f"{self.peer}: {reason}"))
        await self.channel.close(grace)


class _Peer:
    """The control connection and the data connections to one peer.

    A connection can die silently, for example when a firewall drops its state, and TCP needs a minute or more
    to notice. A stream that times out therefore causes its whole connection to be replaced.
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
        self._overflow: list[_Connection] = []
        """Additional data connections. They are closed together with the first one."""
        self._closing = BackgroundTasks(loop)

    def _connect(self) -> _Connection:
        return _Connection(self.name, self.open_channel(), self._loop)

    def connection(self, kind: type) -> _Connection:
        """Return the connection for a request type."""
        return self.data if PEER_RPCS[kind].type == DATA else self.control

    def data_with_room(self) -> _Connection:
        """Return a data connection that can start a unary call at once."""
        for connection in (self.data, *self._overflow):
            if connection.calls < CALLS_PER_CONNECTION_MAX:
                return connection
        self._overflow.append(self._connect())
        return self._overflow[-1]

    def renew(self, connection: _Connection) -> None:
        """Replace a connection with a new one. Do nothing if it has been replaced already."""
        old = [connection]
        if connection is self.control:
            self.control = self._connect()
        elif connection is self.data:
            old += self._overflow
            self.data = self._connect()
            self._overflow = []
        else:
            return
        for stale in old:
            self._closing.start(
                stale.close("the connection was closed after a timeout"), f"close a connection to {self.name}"
            )

    def reconnect(self) -> None:
        """Open new connections for future calls. Unary calls in flight finish on the old ones."""
        old = (self.control, self.data, *self._overflow)
        self.control = self._connect()
        self.data = self._connect()
        self._overflow = []
        for connection in old:
            self._closing.start(
                connection.close("credentials have changed", CLOSE_GRACE), f"reconnect to {self.name}"
            )

    async def close(self) -> None:
        """Close all connections."""
        for connection in (self.control, self.data, *self._overflow):
            await connection.close("this node is stopping")
        await self._closing.finish()


class GrpcTransport:
    """A `Transport` over gRPC. `carrier` selects the implementation: "kvwire" or "grpcio"."""

    def __init__(
        self,
        peers: Mapping[NodeName, str],
        carrier: str,
        loop: asyncio.AbstractEventLoop,
        credentials: Credentials = NO_CREDENTIALS,
    ) -> None:
        self._credentials = credentials
        self.access_epoch = 0
        """The epoch of the access rules with which this node authorizes the requests that it forwards."""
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
        return async_channel(self._carrier, address, CHANNEL_OPTIONS, self._credentials, node_of(name))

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
        connection.stream(kind, partial(self._on_timeout, peer, connection, kind, timeout)).send(
            request, timeout, callback
        )

    def _on_timeout(self, peer: _Peer, connection: _Connection, kind: type, timeout: Seconds) -> None:
        connection.fail(kind, PeerUnreachable(f"{peer.name} did not respond within {timeout:.1f} s"))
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
        connection = peer.data_with_room() if PEER_RPCS[kind].type == DATA else peer.control
        return await connection.call(request, max(timeout, 0.001))

    def _peer(self, name: NodeName) -> _Peer:
        peer = self._peers.get(name)
        if peer is None:
            raise _not_a_member(name)
        return peer

    async def forward(self, to: NodeName, request: Any, timeout: Seconds, hops: int) -> Any:
        """Forward a client's request with its hop count, the access epoch and the trace context."""
        metadata = [(HOPS, str(hops)), (ACCESS_EPOCH, str(self.access_epoch)), *inject()]
        return await self._peer(to).data_with_room().call(request, timeout, metadata)

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """Open a watch stream on a new connection."""
        if to not in self._peers:
            raise Unavailable(str(_not_a_member(to)))
        peer = self._peers[to]
        return AsyncWatchStream(peer.open_channel(), peer.address, on_response, on_end)

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Stream a snapshot on the data connection."""
        try:
            call = self._peer(to).data.methods[replication_pb2.InstallSnapshotRequest](
                requests, timeout=timeout
            )
            response: replication_pb2.InstallSnapshotResponse = await call
            return response
        except grpc.RpcError as error:
            raise translate(to, error) from None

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
