"""Simulated gRPC: a server for grpc.aio servicers and channels for their stubs, on top of `network`.

It models connections, deadlines, cancellation, status and metadata. `streams` carries the messages of
bidirectional calls. Both sides behave like grpcio, because the SDK infers from gRPC's errors whether a
request may have been executed:

- A call waits for its channel's connection. "failed to connect" is reported only if no connection could be
  made, and then the call was not sent. Later calls fail at once until the channel reconnects. Any failure
  after sending is ambiguous.
- A deadline applies on both sides. The server counts the timeout from the request's arrival, and cancels the
  handler when it expires or when the caller's cancellation arrives. It then sends no response.
- A connection belongs to one process. A request that arrives after a restart gets a reset.
- A stopping server accepts no new calls, lets those in flight finish, and cancels the rest after the grace
  period.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
from collections.abc import Callable, Generator, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import grpc
import grpc.aio

from kvapi.v1.kv_pb2 import WatchResponse
from kvnode.errors import Overloaded
from kvnode.etcd.services import METHODS
from kvnode.grpc_status import DETAILS_KEY, to_status
from kvnode.peer.transport import PeerUnreachable
from tests.support.messages import parse_kv_request, parse_kv_response

from .named_crash_points import ANSWERED, ARRIVED
from .network import Endpoint, Network
from .streams import Pipe

CONNECT_S_MAX = 1.0
"""The timeout of a connection attempt, which is about that of kvnode's real channels."""
BACKOFF_S_MIN = 0.1
BACKOFF_S_MAX = 2.0
BACKOFF_FACTOR = 1.6
BACKOFF_JITTER = 0.2
"""The reconnection backoff follows gRPC's connection-backoff.md, with the SDK's bounds."""

Code = grpc.StatusCode
Pairs = tuple[tuple[str, str | bytes], ...]
Watch = Callable[[Any], Callable[[Any], None]]
"""Takes a request, and returns the function that checks its response."""
WatchRights = Callable[[Pairs, Any], Callable[[Any], None] | None]
"""Takes a call's metadata and its request, or None for a stream. Returns the response's check, if any."""
INLINE_CALLS = "calls answered by inline handlers"
ETCD_METHODS = {method.path: method for method in METHODS}
"""The server checks only the permissions of these calls. `workloads.keyspaces` checks the rest."""
AWAITED_EVERY = 4
"""Every fourth call of a channel bypasses the inline handlers, as all calls do on grpcio."""


class Status(NamedTuple):
    """The final status of a call, with its response."""

    code: grpc.StatusCode
    details: str = ""
    trailing: Pairs = ()
    response: bytes = b""


OVERDUE = Status(Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
CANCELLED = Status(Code.CANCELLED, "Locally cancelled by application!")


def checked(metadata: Iterable[tuple[str, str | bytes]] | None) -> Pairs:
    """Validate metadata as gRPC does: keys are lower case, and exactly the `-bin` keys have bytes values."""
    pairs = tuple((key, value) for key, value in metadata or ())
    for key, value in pairs:
        if key != key.lower() or not key:
            raise ValueError(f"metadata key {key!r} is not in lower case")
        if isinstance(value, bytes) is not key.endswith("-bin"):
            raise TypeError(
                f"metadata {key!r} is {type(value).__name__}: bytes go with keys in -bin, str with all others"
            )
    return pairs


# ---- The server ----


class ServerContext:
    """The subset of `grpc.aio.ServicerContext` that the handlers use."""

    def __init__(
        self, network: Network, metadata: Pairs, timeout: float, answer: Callable[[Status], None], peer: str
    ) -> None:
        self._network = network
        self._metadata = metadata
        self._answer = answer
        self._peer = peer
        self._deadline = network._loop.now + timeout
        self._code = Code.OK
        self._details = ""
        self._trailing: Pairs = ()
        self.aborted: grpc.aio.AbortError | None = None

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is none."""
        return None if self._deadline == math.inf else max(self._deadline - self._network._loop.now, 0.0)

    def invocation_metadata(self) -> Pairs:
        """Return the request's metadata."""
        return self._metadata

    def peer(self) -> str:
        """Return the caller's address."""
        return self._peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return nothing, because simulated connections have no TLS."""
        return {}

    def done(self) -> bool:
        """Return True if the handler has aborted the call."""
        return self.aborted is not None

    def set_code(self, code: grpc.StatusCode) -> None:
        """Set the call's status code."""
        self._code = code

    def code(self) -> grpc.StatusCode:
        """Return the call's status code."""
        return self._code

    def set_details(self, details: str) -> None:
        """Set the call's status message."""
        self._details = details

    def details(self) -> str:
        """Return the call's status message."""
        return self._details

    def set_trailing_metadata(self, metadata: Iterable[tuple[str, str | bytes]]) -> None:
        """Set the metadata that is sent with the status."""
        self._trailing = checked(metadata)

    def trailing_metadata(self) -> Pairs:
        """Return the metadata that is sent with the status."""
        return self._trailing

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str = "",
        trailing_metadata: Iterable[tuple[str, str | bytes]] = (),
    ) -> NoReturn:
        """End the call with an error status, and raise `AbortError`."""
        if self.aborted is not None:
            raise grpc.aio.UsageError("Abort already called!")
        if code is Code.OK:
            raise ValueError("a call is not aborted with OK")
        self.aborted = grpc.aio.AbortError("Locally aborted.")
        self._trailing = checked(trailing_metadata) or self._trailing
        self._answer(Status(code, details or self._details, self._trailing))
        raise self.aborted

    async def abort_with_status(self, status: Any) -> NoReturn:
        """Raise NotImplementedError, as grpc.aio does."""
        raise NotImplementedError("grpc.aio does not implement abort_with_status")

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback` when the handler's task ends."""
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(callback)

    def status_of(self, response: bytes) -> Status:
        """Return the status of a call whose handler has returned `response`."""
        return Status(self._code, self._details, self._trailing, response if self._code is Code.OK else b"")


class InlineCall:
    """The subset of `kvwire.ServerCall` that an inline handler uses."""

    def __init__(self, network: Network, call: _ServerCall, peer: str) -> None:
        self.head = SimpleNamespace(metadata=call.metadata)
        self.protocol = SimpleNamespace(peer=peer, auth_context={})
        self.task = None
        self.is_blocked = False
        self.connection = SimpleNamespace(received_at=network._loop.now)
        self.deadline = None if call.timeout == math.inf else network._loop.time() + call.timeout
        """The deadline on the node's clock."""
        self.status: asyncio.Future[Status] = network._loop.create_future()
        self._response = b""
        self.on_respond: Callable[[bytes], None] = lambda data: None

    @property
    def done(self) -> bool:
        """True if the call no longer needs a response."""
        return self.status.done()

    def respond(self, data: bytes) -> None:
        """End the call with OK and a response."""
        if not self.done:
            self.on_respond(data)
        self._end(Status(Code.OK, response=data))

    def post(self, data: bytes) -> None:
        """Set the response of a call that `finish` will end."""
        if not self.done:
            self.on_respond(data)
        self._response = data

    def finish(self, code: int, details: str = "", metadata: Pairs | bytes = ()) -> None:
        """End the call with an error status. Only admission control passes pre-encoded trailers."""
        if isinstance(metadata, bytes):
            metadata = ((DETAILS_KEY, to_status(Overloaded(details)).SerializeToString()),)
        known = next(known for known in Code if known.value[0] == code)
        self._end(Status(known, details, checked(metadata), self._response))

    def shed_connection(self, ending: bytes, is_wanted: Callable[[float], bool]) -> None:
        """Do nothing. The simulator makes an admission decision for each call."""

    def _end(self, status: Status) -> None:
        if not self.status.done():
            self.status.set_result(status)

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback(None)` when the call ends."""
        self.status.add_done_callback(lambda _: callback(None))


class _ServerCall:
    """The server side of one call."""

    def __init__(
        self, connection: _Connection, number: int, path: str, metadata: Pairs, timeout: float
    ) -> None:
        self.connection = connection
        self.number = number
        self.path = path
        self.metadata = metadata
        self.timeout = timeout
        self.task: asyncio.Task[None] | None = None
        self.answered = False
        self.pipes = connection.pipes.pop(number, None)

    def answer(self, status: Status) -> None:
        """Send the status to the caller, at most once."""
        if not self.answered:
            self.answered = True
            self.connection.on_answer(f"{self.path.rsplit('/', 1)[1]} {ANSWERED}")
            self.connection.send_status(self.number, status)

    def cancel(self) -> None:
        """Cancel the handler without sending a status, because the caller is gone or has timed out."""
        if self.task is not None and not self.task.done():
            self.answered = True
            self.connection.network.faults["handler cancelled"] += 1
            self.task.cancel()


class SimulatedServer:
    """A stand-in for `grpc.aio.server` that belongs to one process of a node."""

    def __init__(
        self, network: Network, watch: Watch | None = None, watch_rights: WatchRights = lambda *_: None
    ) -> None:
        self._network = network
        self._watch = watch
        self._watch_rights = watch_rights
        self._generic: list[grpc.GenericRpcHandler] = []
        self._registered: dict[str, Any] = {}
        self._inline_handlers: dict[str, Callable[[Any, bytes], bool]] = {}
        self.calls: dict[_ServerCall, None] = {}
        self.connections: dict[_Connection, None] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Register generic handlers, as in grpc.aio."""
        self._generic += handlers

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        """Register a service's method handlers, as in grpc.aio."""
        self._registered |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    def add_inline_handlers(self, service: str, handlers: dict[str, Callable[[Any, bytes], bool]]) -> None:
        """Register a service's inline handlers, as in kvwire."""
        self._inline_handlers |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    def _handler_of(self, path: str, metadata: Pairs) -> Any:
        if path in self._registered:
            return self._registered[path]

        class Details(grpc.HandlerCallDetails):
            method = path
            invocation_metadata = metadata

        return next((found for each in self._generic if (found := each.service(Details())) is not None), None)

    async def serve(self, call: _ServerCall, data: bytes) -> None:
        """Run a call's handler and send its status."""
        self.calls[call] = None
        try:
            await self._serve(call, data)
        except asyncio.CancelledError:
            # `cancel` has already set `answered`. A handler that raises this itself resets the stream
            # instead.
            call.answer(Status(Code.CANCELLED, "Received RST_STREAM with error code 8"))
            raise
        finally:
            self.calls.pop(call, None)

    async def _serve(self, call: _ServerCall, data: bytes) -> None:
        handler = self._handler_of(call.path, call.metadata)
        if handler is None:
            call.answer(Status(Code.UNIMPLEMENTED, "Method not found!"))
            return
        if call.pipes is not None:
            await self._serve_stream(call, handler, *call.pipes)
            return
        # The handlers of `KV` take and return bytes.
        is_raw = handler.request_deserializer is None
        method = call.path.rsplit("/", 1)[1]
        request: Any = None
        checks: tuple[Callable[[Any], None] | None, ...]
        parse_response: Callable[[bytes], Any] = partial(parse_kv_response, method)
        if etcd_method := ETCD_METHODS.get(call.path):
            checks = (self._watch_rights(call.metadata, etcd_method.request.FromString(data)),)
            parse_response = etcd_method.response.FromString
        else:
            request = parse_kv_request(method, data) if is_raw else handler.request_deserializer(data)
            checks = (self._watch and self._watch(request), self._watch_rights(call.metadata, request))

        def check(response: Any) -> None:
            for each in filter(None, checks):
                each(parse_response(response) if is_raw else response)

        peer = call.connection.peer
        if call.path in self._inline_handlers and call.number % AWAITED_EVERY:
            inline_call = InlineCall(self._network, call, peer)
            inline_call.on_respond = check
            self._inline_handlers[call.path](inline_call, data)
            status = await inline_call.status
            self._network.messages[INLINE_CALLS] += 1
            call.answer(status)
            return
        context = ServerContext(self._network, call.metadata, call.timeout, call.answer, peer)
        try:
            response = await handler.unary_unary(data if is_raw else request, context)
        except Exception as error:
            if error is not context.aborted:
                code = Code.UNKNOWN if context.code() is Code.OK else context.code()
                call.answer(Status(code, f"Unexpected {type(error)}: {error}", context.trailing_metadata()))
                raise
            return
        if context.aborted is not None:
            raise RuntimeError(f"{call.path}: the handler went on after it had aborted the call")
        check(response)
        call.answer(context.status_of(response if is_raw else handler.response_serializer(response)))

    async def _serve_stream(self, call: _ServerCall, handler: Any, requests: Pipe, responses: Pipe) -> None:
        responses.on_dead = call.cancel
        statuses: list[Status] = []
        context = ServerContext(
            self._network, call.metadata, call.timeout, statuses.append, call.connection.peer
        )
        with contextlib.suppress(grpc.aio.AbortError):
            async for response in handler.stream_stream(
                requests.messages(handler.request_deserializer or bytes), context
            ):
                data = (handler.response_serializer or bytes)(response)
                if check_rights := self._watch_rights(call.metadata, None):
                    etcd_method = ETCD_METHODS.get(call.path)
                    check_rights((etcd_method.response if etcd_method else WatchResponse).FromString(data))
                await responses.write(data)
        await responses.drain()
        call.answer(statuses[0] if statuses else context.status_of(b""))

    async def stop(self, grace: float) -> None:
        """Send GOAWAY, wait up to `grace` seconds for the calls in flight, and cancel the rest.

        Unregister the node from the network first.
        """
        for connection in list(self.connections):
            connection.send_goaway()
        tasks = [call.task for call in self.calls if call.task is not None]
        if tasks:
            await asyncio.wait(tasks, timeout=grace)
        for call in list(self.calls):
            call.answer(Status(Code.UNAVAILABLE, "Cancelling all calls"))
            call.cancel()


# ---- Connections ----


class _Connection:
    """One connection from a channel to one process of a node."""

    def __init__(self, channel: SimulatedChannel) -> None:
        """Start connecting. Raise PeerUnreachable if the local endpoint is closed."""
        self.network = channel.network
        self.source = channel.endpoint.name
        self.target = channel.target
        self._channel = channel
        self._endpoint = channel.endpoint
        self.peer = f"ipv4:127.0.0.1:{self.source}"
        """The caller's address as the server sees it. Nodes accept a token without TLS only from loopback."""
        self.calls: dict[int, SimulatedCall] = {}
        self.pipes: dict[int, tuple[Pipe, Pipe]] = {}
        """The pipes of the streaming calls that have not reached the server yet."""
        self.ready = self.ended = self.is_draining = False
        self._life = -1
        self._server: SimulatedServer | None = None
        self._served: dict[int, _ServerCall] = {}
        # The network tracks the connection as a call without a response, which fails when either side dies.
        self._network_call = self.network._open(self._endpoint, self.target, math.inf)
        self._stream = f"connection {self._network_call.number}"
        assert self._network_call.future is not None
        self._network_call.future.add_done_callback(self._on_broken)
        self._timer = self.network._loop.call_at_true(
            self.network._loop.now + CONNECT_S_MAX, self._on_connect_timeout
        )
        self._send(self.source, self.target, 0, self._on_syn)

    def _send(self, source: str, target: str, size: int, deliver: Callable[..., None], *args: Any) -> None:
        self.network._send(source, target, size, deliver, *args, stream=self._stream)

    def _reply(self, size: int, deliver: Callable[..., None], *args: Any) -> None:
        self._send(self.target, self.source, size, deliver, *args)

    # The server side.

    def _on_syn(self) -> None:
        node = self.network._node(self.target)
        if node.server is None or node.context is None or not node.is_callable:
            self.network.faults["no listener"] += 1
            if (
                self.network._rng.random()
                < self.network._link(self.target, self.source).quality.reset_probability
            ):
                self._reply(0, self._on_refused)
            return
        self._life = node.life
        self._server = node.server
        node.server.connections[self] = None
        self._reply(0, self._on_ready)

    def _on_request(self, number: int, path: str, data: bytes, metadata: Pairs, timeout: float) -> None:
        node = self.network._node(self.target)
        server = self._server
        if node.life != self._life or server is None or not node.is_callable:
            self._reply(0, self.end, "recvmsg:Connection reset by peer")
            return
        if node.server is None or node.context is None:
            self._reply(0, self.end, "GOAWAY received")
            return
        if self.network.on_crash_point(self.target, f"{path.rsplit('/', 1)[1]} {ARRIVED}"):
            return
        call = self._served[number] = _ServerCall(self, number, path, metadata, timeout)
        loop = self.network._loop
        name = f"{self.target}:{path}#{self._network_call.number}.{number}"
        call.task = loop.create_task(server.serve(call, data), name=name, context=node.context.copy())
        self._network_call.handlers.append(call.task)
        deadline = self.network._later(timeout, call.cancel) if timeout < math.inf else None

        def forget(task: asyncio.Task[None]) -> None:
            self._served.pop(number, None)
            if task in self._network_call.handlers:
                self._network_call.handlers.remove(task)
            if deadline is not None:
                deadline.cancel()

        call.task.add_done_callback(forget, context=self.network._context)

    def _on_cancel(self, number: int) -> None:
        call = self._served.get(number)
        if call is not None:
            call.cancel()

    def on_answer(self, point: str) -> None:
        """Reach the crash point just before a response is sent."""
        if self.network._node(self.target).life == self._life:
            self.network.on_crash_point(self.target, point)

    def send_status(self, number: int, status: Status) -> None:
        """Send a call's status, unless the server's process has died."""
        if self.network._node(self.target).life == self._life:
            self._reply(100 + len(status.response), self._on_status, number, status)

    def send_goaway(self) -> None:
        """Notify the client that the server accepts no new calls."""
        if self.network._node(self.target).life == self._life:
            self._reply(0, self._on_goaway)

    # The client side.

    def begin(self, call: SimulatedCall) -> None:
        """Send a call now, or as soon as the connection is ready."""
        self.calls[call.number] = call
        if self.ready:
            self._transmit(call)

    def _transmit(self, call: SimulatedCall) -> None:
        call.sent = True
        if isinstance(call, SimulatedStream):
            self.pipes[call.number] = call.requests, call.responses
        arguments = call.number, call.path, call.data, call.metadata, call.deadline - self.network._loop.now
        self._send(self.source, self.target, len(call.data), self._on_request, *arguments)

    def drop(self, call: SimulatedCall) -> None:
        """Remove a call that the client has ended, and notify the server."""
        del self.calls[call.number]
        if call.sent and not self.ended:
            self._send(self.source, self.target, 0, self._on_cancel, call.number)
        self._end_if_drained()

    def _on_ready(self) -> None:
        if self.ended:
            return
        self._timer.cancel()
        self.ready = True
        self._channel.on_ready()
        for call in list(self.calls.values()):
            self._transmit(call)

    def _on_status(self, number: int, status: Status) -> None:
        call = self.calls.pop(number, None)
        if call is not None:
            call.finish(status)
        self._end_if_drained()

    def _on_goaway(self) -> None:
        if not self.ended:
            self.is_draining = True
            self._channel.on_gone(self)
            self._end_if_drained()

    def _end_if_drained(self) -> None:
        if self.is_draining and not self.calls:
            self.end("the connection is no longer needed")

    def _on_refused(self) -> None:
        self._fail("Failed to connect to remote host: connect: Connection refused (111)")

    def _on_connect_timeout(self) -> None:
        self._fail("connection attempt timed out before receiving SETTINGS frame")

    def _fail(self, reason: str) -> None:
        if not self.ended and not self.ready:
            address = f"ipv4:{self._channel.address}"
            self._channel.on_failed(
                f"failed to connect to all addresses; last error: UNKNOWN: {address}: {reason}"
            )
            self.end(self._channel.failed)

    def _on_broken(self, future: asyncio.Future[Any]) -> None:
        if future.cancelled() or future.exception() is None:
            return
        if self.ready:
            self.end("Socket closed")
        else:
            self._fail("Failed to connect to remote host: connect: Connection reset by peer (104)")

    def reset(self) -> None:
        """Reset the connection. Responses in flight are lost, and the handlers are cancelled later."""
        for call in list(self._served.values()):
            self.network._later(self.network._rng.expovariate(1 / 0.01), call.cancel)
        # This has no effect on a connection that was ready.
        self._fail("Failed to connect to remote host: connect: Connection reset by peer (104)")
        self.end("recvmsg:Connection reset by peer")

    def end(self, reason: str) -> None:
        """Close the connection and fail its calls."""
        if self.ended:
            return
        self.ended = True
        self._timer.cancel()
        self.network._calls.pop(self._network_call.number, None)
        self._endpoint.calls.pop(self._network_call.number, None)
        if self._network_call.future is not None:
            self._network_call.future.cancel()
        if self._server is not None:
            self._server.connections.pop(self, None)
        self._channel.on_gone(self)
        calls = self.calls
        self.calls = {}
        for call in calls.values():
            call.finish(Status(Code.UNAVAILABLE, reason))


# ---- The client ----


class SimulatedChannel:
    """The subset of `grpc.aio.Channel` that generated stubs use. `address` is "host:port".

    With an empty `target`, each connection goes to the node that has `address` at that time.
    """

    def __init__(self, network: Network, endpoint: Endpoint, target: str, address: str) -> None:
        self.network = network
        self.endpoint = endpoint
        self._target = target
        self.address = address
        self.failed = ""
        """The error of the last connection attempt, or "" if it succeeded or there was none."""
        self.closed = False
        self._connection: _Connection | None = None
        self._calls: dict[SimulatedCall, None] = {}
        self._number = 0
        self._backoff_s = BACKOFF_S_MIN
        self._retry: asyncio.TimerHandle | None = None
        self._context = contextvars.copy_context()
        """The context of the owning process, so that the channel pauses with it."""

    @property
    def target(self) -> str:
        """The name of the node to which a new connection goes."""
        return self._target or self.network.node_at(self.address)

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes] | None = None,
        response_deserializer: Callable[[bytes], Any] | None = None,
        _registered_method: bool | None = False,
    ) -> Callable[..., SimulatedCall]:
        """Return a stub method for a unary call."""

        def call(
            request: Any,
            *,
            timeout: float | None = None,
            metadata: Iterable[tuple[str, str | bytes]] | None = None,
        ) -> SimulatedCall:
            if self.closed:
                raise grpc.aio.UsageError("Channel is closed.")
            data = request if request_serializer is None else request_serializer(request)
            self._number += 1
            deadline = math.inf if timeout is None else self.network._loop.now + timeout
            new_call = SimulatedCall(
                self, self._number, method, data, response_deserializer, deadline, checked(metadata)
            )
            self._calls[new_call] = None
            self.network._loop.call_soon(self._begin, new_call)
            return new_call

        return call

    def stream_stream(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        _registered_method: bool | None = False,
    ) -> Callable[..., SimulatedStream]:
        """Return a stub method for a bidirectional stream."""

        def call(*, metadata: Iterable[tuple[str, str | bytes]] | None = None) -> SimulatedStream:
            self._number += 1
            new_call = SimulatedStream(
                self, self._number, method, request_serializer, response_deserializer, checked(metadata)
            )
            self._calls[new_call] = None
            self.network._loop.call_soon(self._begin, new_call)
            return new_call

        return call

    def _refuse_streams(self, method: str, *_: Any, **__: Any) -> Callable[..., NoReturn]:
        def call(*_: Any, **__: Any) -> NoReturn:
            raise NotImplementedError(f"{method} has a stream one way only: that is not simulated")

        return call

    unary_stream = stream_unary = _refuse_streams

    def _begin(self, call: SimulatedCall) -> None:
        if call.done():
            return
        if call.deadline <= self.network._loop.now:
            call.finish(OVERDUE)
        elif self.failed:
            call.finish(Status(Code.UNAVAILABLE, self.failed))
        else:
            if self._connection is None:
                self._connect()
            if self._connection is not None:
                call.connection = self._connection
                self._connection.begin(call)
            else:
                call.finish(Status(Code.UNAVAILABLE, self.failed))

    def _connect(self) -> None:
        self._retry = None
        if not self.closed:
            try:
                self._connection = _Connection(self)
            except PeerUnreachable as error:
                self.failed = str(error)

    def on_ready(self) -> None:
        """Reset the error and the backoff after a successful connection."""
        self.failed = ""
        self._backoff_s = BACKOFF_S_MIN

    def on_failed(self, reason: str) -> None:
        """Schedule a reconnection with backoff. Until it succeeds, every call fails at once."""
        self.failed = reason
        pause = self._backoff_s * self.network._rng.uniform(1 - BACKOFF_JITTER, 1 + BACKOFF_JITTER)
        self._backoff_s = min(self._backoff_s * BACKOFF_FACTOR, BACKOFF_S_MAX)
        if not self.closed:
            self._retry = self.network._loop.call_at_true(
                self.network._loop.now + pause, self._connect, context=self._context
            )

    def on_gone(self, connection: _Connection) -> None:
        """Drop a closed connection, so that the next call opens a new one."""
        if self._connection is connection:
            self._connection = None

    def on_finished(self, call: SimulatedCall) -> None:
        """Stop tracking a call that has ended."""
        self._calls.pop(call, None)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the connectivity state, as in grpc.aio."""
        if self.closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        if self.failed:
            return grpc.ChannelConnectivity.TRANSIENT_FAILURE
        if self._connection is None:
            return grpc.ChannelConnectivity.IDLE
        return (
            grpc.ChannelConnectivity.READY if self._connection.ready else grpc.ChannelConnectivity.CONNECTING
        )

    async def close(self, grace: float | None = None) -> None:
        """Cancel the calls in flight and close the channel."""
        self.closed = True
        if self._retry is not None:
            self._retry.cancel()
        for call in list(self._calls):
            call.cancel()
        if self._connection is not None:
            self._connection.end("Channel closed")


class SimulatedCall:
    """A stand-in for `grpc.aio.UnaryUnaryCall`."""

    def __init__(
        self,
        channel: SimulatedChannel,
        number: int,
        path: str,
        data: bytes,
        deserialize: Callable[[bytes], Any] | None,
        deadline: float,
        metadata: Pairs,
    ) -> None:
        self.number = number
        self.path = path
        self.data = data
        self.deadline = deadline
        self.metadata = metadata
        self.connection: _Connection | None = None
        self.sent = False
        self._channel = channel
        self._deserialize = deserialize
        loop = channel.network._loop
        self._status: asyncio.Future[Status] = loop.create_future()
        self._timer = loop.call_at_true(deadline, self._abort, OVERDUE) if deadline < math.inf else None

    def finish(self, status: Status) -> None:
        """End the call with `status`, unless it has already ended."""
        if not self._status.done():
            self._status.set_result(status)
            if self._timer is not None:
                self._timer.cancel()
            self._channel.on_finished(self)

    def _abort(self, status: Status) -> None:
        """End the call locally and notify the server."""
        if status is OVERDUE:
            self._channel.network.faults["deadline exceeded"] += 1
        self.finish(status)
        if self.connection is not None and self.number in self.connection.calls:
            self.connection.drop(self)

    def __await__(self) -> Generator[Any, None, Any]:
        try:
            status = yield from asyncio.shield(self._status).__await__()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if status is CANCELLED:
            raise asyncio.CancelledError
        if status.code is not Code.OK:
            metadata = grpc.aio.Metadata(*status.trailing)
            raise grpc.aio.AioRpcError(status.code, grpc.aio.Metadata(), metadata, status.details)
        return status.response if self._deserialize is None else self._deserialize(status.response)

    def cancel(self) -> bool:
        """Cancel the call. Return False if it had already ended."""
        if self._status.done():
            return False
        self._abort(CANCELLED)
        return True

    def cancelled(self) -> bool:
        """Return True if the client cancelled the call."""
        return self._status.done() and self._status.result() is CANCELLED

    def done(self) -> bool:
        """Return True if the call has ended."""
        return self._status.done()

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is none."""
        return (
            None if self.deadline == math.inf else max(self.deadline - self._channel.network._loop.now, 0.0)
        )

    async def code(self) -> grpc.StatusCode:
        """Wait for the status and return its code."""
        return (await asyncio.shield(self._status)).code

    async def details(self) -> str:
        """Wait for the status and return its message."""
        return (await asyncio.shield(self._status)).details

    async def initial_metadata(self) -> grpc.aio.Metadata:
        """Wait for the status and return empty metadata, since the server never sends any."""
        await asyncio.shield(self._status)
        return grpc.aio.Metadata()

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        """Wait for the status and return its metadata."""
        return grpc.aio.Metadata(*(await asyncio.shield(self._status)).trailing)


class SimulatedStream(SimulatedCall):
    """A stand-in for `grpc.aio.StreamStreamCall`, without a deadline."""

    def __init__(
        self,
        channel: SimulatedChannel,
        number: int,
        path: str,
        serialize: Callable[[Any], bytes],
        parse: Callable[[bytes], Any],
        metadata: Pairs,
    ) -> None:
        super().__init__(channel, number, path, b"", None, math.inf, metadata)
        self._serialize = serialize
        self._parse = parse
        self.requests = Pipe(channel.network, channel.endpoint.name, channel.target)
        self.responses = Pipe(channel.network, channel.target, channel.endpoint.name)
        self.requests.on_dead = lambda: self._abort(Status(Code.UNAVAILABLE, "keepalive watchdog timeout"))

    def finish(self, status: Status) -> None:
        """End the call and abort both directions."""
        super().finish(status)
        self.requests.break_off()
        self.responses.break_off()

    async def write(self, request: Any) -> None:
        """Send one request."""
        if self.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        await self.requests.write(self._serialize(request))

    async def done_writing(self) -> None:
        """Half-close the stream."""
        await self.requests.write(None)

    async def read(self) -> Any:
        """Return the next response or EOF. Raise the call's error if it failed."""
        if (data := await self.responses.read()) is not None:
            return self._parse(data)
        await self
        return grpc.aio.EOF
