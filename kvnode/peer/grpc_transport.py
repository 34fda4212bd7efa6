"""The peer protocols over gRPC: two connections to each peer, one for heartbeats and votes, one for everything else.

Heartbeats and appends go through long-lived streams, whose messages are cheaper than calls and keep their order; everything
else is a unary call. A stream that breaks fails what is unanswered on it and is opened anew by the next call.

Calls that do not fit on the second connection get further ones. A call may wait on the peer for a session, a lock or a turn,
and no other call may have to queue behind it (invariant 21).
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
from kvcommon.credentials import PLAIN, Credentials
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
from kvnode.peer.transport import Answered, PeerUnreachable
from kvnode.protocol.placement.cluster_map import node_of
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Seconds

CALLS_END_WITHIN: Seconds = 10.0
CALLS_PER_CONNECTION_MAX = 768
"""Unary calls in flight on a connection for data. A peer allows 1,024 streams; the rest is kept for appends and snapshots."""
CHANNEL_OPTIONS: Sequence[tuple[str, Any]] = (
    ("grpc.initial_reconnect_backoff_ms", 100),
    # (So long an attempt to connect may take: more than a round trip around the world.)
    ("grpc.min_reconnect_backoff_ms", 600),
    # A peer that is back must be heard and fed soon: until it has caught up, no other may go. An attempt on a dead one costs
    # next to nothing.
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
    """One open stream: requests in, answers out, in the same order."""

    def __init__(
        self, peer: NodeName, call: Any, loop: asyncio.AbstractEventLoop, give_up: Callable[[], None]
    ) -> None:
        """`give_up` is called when an answer does not come in time."""
        self.peer = peer
        self._call = call
        self._loop = loop
        self._give_up = give_up
        self._waiting: deque[tuple[Answered, Seconds]] = deque()
        """Who waits for each answer, and until when; all requests of a stream have the same time."""
        self._watchdog: asyncio.TimerHandle | None = None
        self.broken = False
        self._was_open = False
        self._start()

    def _start(self) -> None:
        self._outgoing: asyncio.Queue[Any] = asyncio.Queue()
        self._tasks = (self._loop.create_task(self._write()), self._loop.create_task(self._read()))

    def _post(self, request: Any) -> None:
        self._outgoing.put_nowait(request)

    def send(self, request: Any, timeout: Seconds, answered: Answered) -> None:
        """Sends a request; `answered` gets the answer, or why there is none."""
        if self.broken:  # Its connection was lost while it began.
            answered(PeerUnreachable(f"{self.peer}: the connection was lost", lost=True))
            return
        due = self._loop.time() + timeout
        self._waiting.append((answered, due))
        if self._watchdog is None:
            self._watchdog = self._loop.call_at(due, self._watch)
        self._post(request)

    def _watch(self) -> None:
        """Looks after the oldest request. (One timer for all: nearly every answer comes long before it rings.)"""
        self._watchdog = None
        if self._waiting:
            due = self._waiting[0][1]
            if self._loop.time() >= due:
                self._give_up()
            else:
                self._watchdog = self._loop.call_at(due, self._watch)

    async def _write(self) -> None:
        try:
            while True:
                await self._call.write(await self._outgoing.get())
        except (grpc.RpcError, asyncio.InvalidStateError):
            pass  # The reader sees why, and says so.

    async def _read(self) -> None:
        error = None
        try:
            while (answer := await self._call.read()) is not grpc.aio.EOF:
                self._on_answer(answer)
        except grpc.RpcError as broken:
            error = broken
        self._on_end(error)

    def _on_answer(self, answer: Any) -> None:
        self._was_open = True
        if self._waiting:
            self._waiting.popleft()[0](answer)

    def _on_end(self, error: grpc.RpcError | None) -> None:
        if error is None:
            self.fail(PeerUnreachable(f"{self.peer} ended the stream", lost=True))
        else:
            self.fail(translate(self.peer, error, was_open=self._was_open))

    def fail(self, error: Exception) -> None:
        """Ends the stream; what is unanswered fails with the error."""
        if self.broken:
            return
        self.broken = True
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._call.cancel()
        self._stop()
        waiting = self._waiting
        self._waiting = deque()
        for answered, _ in waiting:
            answered(error)

    def _stop(self) -> None:
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()


class _PromptStream(_Stream):
    """The same with kvwire, which needs no tasks for it."""

    def _start(self) -> None:
        self._call.listen(self._on_answer)
        self._call.add_done_callback(lambda call: self._on_end(call.failure))

    def _post(self, request: Any) -> None:
        self._call.post(request)

    def _stop(self) -> None:
        """There is nothing else."""


def translate(peer: NodeName, error: grpc.RpcError, was_open: bool = False) -> Exception:
    """What a failed call says about the peer: its own error, that nobody listens, or that the connection was lost."""
    answered = from_rpc_error(error)
    if isinstance(answered, Unauthenticated):  # (Nothing for this node's own callers to hear.)
        return PeerUnreachable(f"{peer}: {answered.message}", refused=not was_open)
    if answered is not None:
        return answered
    details = error.details() or ""
    refused = "failed to connect" in details.lower() or "connection refused" in details.lower()
    return PeerUnreachable(
        f"{peer}: {error.code().name}: {details}", refused=refused, lost=was_open and not refused
    )


class _Connection:
    """One channel to a peer, with the streams that are open on it."""

    def __init__(self, peer: NodeName, channel: grpc.aio.Channel, loop: asyncio.AbstractEventLoop) -> None:
        self.peer = peer
        self.channel = channel
        self._loop = loop
        self.methods = {kind: rpc.on(channel) for kind, rpc in (PEER_RPCS | FORWARDED_RPCS).items()}
        """What calls them, by the type of the request."""
        self._open: dict[type, _Stream] = {}
        self.calls = 0
        """Unary calls in flight."""

    @property
    def backs_off(self) -> bool:
        """Whether calls fail at once, as the last attempt to connect did."""
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def stream(self, kind: type, give_up: Callable[[], None]) -> _Stream:
        """The open stream for requests of a kind; `give_up` is told when one is not answered in time."""
        stream = self._open.get(kind)
        if stream is None or stream.broken:
            call = self.methods[kind]()
            make = _PromptStream if isinstance(call, kvwire.StreamStreamCall) else _Stream
            stream = self._open[kind] = make(self.peer, call, self._loop, give_up)
        return stream

    async def call(
        self, request: Any, timeout: Seconds, metadata: Sequence[tuple[str, str]] | None = None
    ) -> Any:
        """Make a unary call. Raises the peer's error or `PeerUnreachable`."""
        self.calls += 1
        try:
            return await self.methods[type(request)](request, timeout=timeout, metadata=metadata)
        except grpc.RpcError as error:
            raise translate(self.peer, error) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                # It was not us who was cancelled: the connection was replaced by a new one.
                raise PeerUnreachable(
                    f"{self.peer}: the connection was closed during the call", lost=True
                ) from None
            raise
        finally:
            self.calls -= 1

    def fail(self, kind: type, error: Exception) -> None:
        """Ends the stream for requests of a kind."""
        self._open[kind].fail(error)

    async def close(self, why: str, grace: Seconds | None = None) -> None:
        """Ends streams and channel; what is unanswered fails, calls after `grace`."""
        for stream in self._open.values():
            stream.fail(PeerUnreachable(f"{self.peer}: {why}"))
        await self.channel.close(grace)


class _Peer:
    """The two connections to one peer: a quick one for what is small and urgent, one for the bulk.

    A connection can be dead without a word (a cable, a firewall that forgot it); TCP takes a minute or more to find out. So a
    stream that got no answer in time takes its connection with it, and the next call opens a new one.
    """

    def __init__(
        self, name: NodeName, address: str, open_channel: Callable[[], Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        self.name = name
        self.address = address
        self.open_channel = open_channel
        self._loop = loop
        self.quick = self._connect()
        self.bulk = self._connect()
        self._overflow: list[_Connection] = []
        """Further connections for data. They are closed together with `bulk`."""
        self._closing = BackgroundTasks(loop)

    def _connect(self) -> _Connection:
        return _Connection(self.name, self.open_channel(), self._loop)

    def connection(self, kind: type) -> _Connection:
        """Where requests of a kind go."""
        return self.bulk if PEER_RPCS[kind].type == DATA else self.quick

    def bulk_with_room(self) -> _Connection:
        """Return a connection for data that can start a unary call at once."""
        for connection in (self.bulk, *self._overflow):
            if connection.calls < CALLS_PER_CONNECTION_MAX:
                return connection
        self._overflow.append(self._connect())
        return self._overflow[-1]

    def renew(self, connection: _Connection) -> None:
        """Gives a connection up for a new one; a second word about the same one changes nothing."""
        old = [connection]
        if connection is self.quick:
            self.quick = self._connect()
        elif connection is self.bulk:
            old += self._overflow
            self.bulk = self._connect()
            self._overflow = []
        else:
            return
        for one in old:
            self._closing.start(
                one.close("the connection did not answer in time"), f"close a connection to {self.name}"
            )

    def reconnect(self) -> None:
        """New connections for what comes; calls under way end on the old ones."""
        old = (self.quick, self.bulk, *self._overflow)
        self.quick = self._connect()
        self.bulk = self._connect()
        self._overflow = []
        for connection in old:
            self._closing.start(
                connection.close("credentials have changed", CALLS_END_WITHIN), f"reconnect to {self.name}"
            )

    async def close(self) -> None:
        """Ends streams and connections."""
        for connection in (self.quick, self.bulk, *self._overflow):
            await connection.close("this node is stopping")
        await self._closing.finish()


class GrpcTransport:
    """`Transport` over gRPC, carried by `carrier`: "kvwire" or "grpcio"."""

    def __init__(
        self,
        peers: Mapping[NodeName, str],
        carrier: str,
        loop: asyncio.AbstractEventLoop,
        credentials: Credentials = PLAIN,
    ) -> None:
        self._credentials = credentials
        self.access_epoch = 0
        """Of the rules by which this node lets requests in."""
        self._peers: dict[NodeName, _Peer] = {}
        self._carrier = carrier
        self._loop = loop
        self._leaving = BackgroundTasks(loop)
        self.set_peers(peers)

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """See `Transport.set_peers`."""
        for name in [name for name, peer in self._peers.items() if addresses.get(name) != peer.address]:
            self._leaving.start(self._peers.pop(name).close(), f"close the connections to {name}")
        for name, address in addresses.items():
            if name not in self._peers:
                self._peers[name] = _Peer(
                    name, address, partial(self._open_channel, name, address), self._loop
                )

    def _open_channel(self, name: NodeName, address: str) -> grpc.aio.Channel:
        return async_channel(self._carrier, address, CHANNEL_OPTIONS, self._credentials, node_of(name))

    def use(self, credentials: Credentials) -> None:
        """Calls with these from now on."""
        if credentials != self._credentials:
            self._credentials = credentials
            for peer in self._peers.values():
                peer.reconnect()

    def post(self, to: NodeName, request: Any, timeout: Seconds, answered: Answered) -> None:
        """See `Transport.post`."""
        peer = self._peers.get(to)
        kind = type(request)
        if peer is None:
            answered(_stranger(to))
            return
        connection = peer.connection(kind)
        if connection.backs_off:
            answered = _repeated(answered)
        connection.stream(kind, partial(self._give_up, peer, connection, kind, timeout)).send(
            request, timeout, answered
        )

    def _give_up(self, peer: _Peer, connection: _Connection, kind: type, timeout: Seconds) -> None:
        connection.fail(kind, PeerUnreachable(f"{peer.name} did not answer within {timeout:.1f} s"))
        peer.renew(connection)

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """See `Transport.call`."""
        kind = type(request)
        if PEER_RPCS[kind].shape == "stream_stream":
            future: asyncio.Future[Any] = self._loop.create_future()
            self.post(to, request, timeout, partial(_settle, future))
            return await future
        peer = self._peer(to)
        if kind is members_pb2.IntroduceRequest and peer.connection(kind).backs_off:
            peer.renew(peer.connection(kind))  # An operator may wait for this, who has just started the peer.
        connection = peer.bulk_with_room() if PEER_RPCS[kind].type == DATA else peer.quick
        return await connection.call(request, max(timeout, 0.001))

    def _peer(self, name: NodeName) -> _Peer:
        peer = self._peers.get(name)
        if peer is None:
            raise _stranger(name)
        return peer

    async def forward(self, to: NodeName, request: Any, timeout: Seconds, hops: int) -> Any:
        """See `Transport.forward`."""
        metadata = [(HOPS, str(hops)), (ACCESS_EPOCH, str(self.access_epoch)), *inject()]
        return await self._peer(to).bulk_with_room().call(request, timeout, metadata)

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """See `Transport.watch`."""
        if to not in self._peers:
            raise Unavailable(str(_stranger(to)))
        peer = self._peers[to]
        return AsyncWatchStream(peer.open_channel(), peer.address, on_response, on_end)

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """See `Transport.install_snapshot`."""
        try:
            call = self._peer(to).bulk.methods[replication_pb2.InstallSnapshotRequest](
                requests, timeout=timeout
            )
            response: replication_pb2.InstallSnapshotResponse = await call
            return response
        except grpc.RpcError as error:
            raise translate(to, error) from None

    async def close(self) -> None:
        """See `Transport.close`."""
        await asyncio.gather(*(peer.close() for peer in self._peers.values()), self._leaving.finish())


def _stranger(name: NodeName) -> PeerUnreachable:
    return PeerUnreachable(f"{name} is no member of the cluster, as far as this node knows", refused=True)


def _settle(future: asyncio.Future[Any], answer: Any) -> None:
    if not future.done():
        future.set_exception(answer) if isinstance(answer, Exception) else future.set_result(answer)


def _repeated(answered: Answered) -> Answered:
    """What fails while nobody tries to connect repeats why the last attempt failed."""

    def repeat(answer: Any) -> None:
        if isinstance(answer, PeerUnreachable):
            answer.repeated = True
        answered(answer)

    return repeat
