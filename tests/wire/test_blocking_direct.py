"""Tests of the calls that a thread makes itself, on a connection from the channel's thread."""

from __future__ import annotations

import asyncio
import linecache
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import FrameType, SimpleNamespace
from typing import Any

import grpc
import pytest

import kvwire
from kvclient._backend import sync
from kvclient._backend.channels import ChannelClosed
from kvcommon.credentials import NO_CREDENTIALS
from kvwire.client import direct
from kvwire.client.connection import ClientConnection
from kvwire.client.loop_thread import LoopThread
from kvwire.client.subchannel import ClientProtocol
from kvwire.core import frames
from kvwire.core.callbacks import noop
from tests.support.harness import until
from tests.wire.certificates import SERVER_NAME, Authority, authority
from tests.wire.clock import GUARD_S_REAL
from tests.wire.test_blocking_channel import code_of
from tests.wire.test_keepalive_sdk import Nat

pytestmark = pytest.mark.usefixtures("real_clock")
UNLIMITED = (("grpc.max_receive_message_length", -1),)


class Server:
    """A kvwire server on its own thread. Its methods echo, fail, or wait until the call is cancelled."""

    def __init__(self, issuer: Authority | None) -> None:
        self.authority = issuer
        self.began = threading.Event()
        self.cancelled = threading.Event()
        self.thread = LoopThread(on_stop=self.stop)
        self.run(self.start())

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the server's thread and return its result."""
        return self.thread.submit(coroutine).result(GUARD_S_REAL)

    async def start(self) -> None:
        """Listen on a free port."""
        methods = {"Echo": self._echo, "Refuse": self._refuse, "Wait": self._wait}
        handlers: Any = {
            name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()
        }
        self.server = kvwire.server(
            handlers=[grpc.method_handlers_generic_handler("t.T", handlers)], options=UNLIMITED
        )
        address = "127.0.0.1:0"
        if self.authority is None:
            self.port = self.server.add_insecure_port(address)
        else:
            credentials = kvwire.ssl_server_credentials([self.authority.server])
            self.port = self.server.add_secure_port(address, credentials)
        await self.server.start()

    async def stop(self) -> None:
        """Close all connections at once."""
        await self.server.stop(None)

    def connect(self, *options: tuple[str, Any], port: int = 0) -> kvwire.BlockingChannel:
        """Return a channel that has made one call, so that its connection has been handed over."""
        target = f"127.0.0.1:{port or self.port}"
        options += (*UNLIMITED, ("grpc.ssl_target_name_override", SERVER_NAME))
        if self.authority is None:
            channel = kvwire.BlockingChannel(kvwire.insecure_channel(target, options))
        else:
            credentials = kvwire.ssl_channel_credentials(self.authority.root)
            channel = kvwire.BlockingChannel(kvwire.secure_channel(target, credentials, options))
        channel.unary_unary("/t.T/Echo")(b"")
        assert channel.shared.pool.has_idle
        return channel

    async def _echo(self, request: bytes, context: Any) -> bytes:
        return request

    async def _refuse(self, request: bytes, context: Any) -> None:
        context.set_trailing_metadata(tuple(context.invocation_metadata())[-1:])
        await context.abort(grpc.StatusCode.NOT_FOUND, "no")

    async def _wait(self, request: bytes, context: Any) -> None:
        self.began.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()


@pytest.fixture(params=["plaintext", "tls"])
def server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    # A call that arrives during the check of idle connections would go through the channel's thread.
    monkeypatch.setattr(direct, "IDLE_CHECK_S", float("inf"))
    made = Server(authority() if request.param == "tls" else None)
    yield made
    made.thread.stop()
    made.thread.join(GUARD_S_REAL)


@contextmanager
def stalled(owner: kvwire.BlockingChannel | Server) -> Iterator[None]:
    """Block the thread of a server or a channel. On such a channel, only direct calls can complete."""
    resume = threading.Event()
    wait: Callable[[], Any] = resume.wait
    owner.thread.call_soon(wait)
    try:
        yield
    finally:
        resume.set()


def test_calls_need_neither_the_channel_thread_nor_another_connection(server: Server) -> None:
    """The large message exceeds the flow-control windows and the socket buffers."""
    with server.connect() as channel, stalled(channel):
        for request in (b"", b"small", bytes(range(256)) * 50_000):
            assert channel.unary_unary("/t.T/Echo")(request, timeout=GUARD_S_REAL) == request
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            channel.unary_unary("/t.T/Refuse")(b"", timeout=GUARD_S_REAL, metadata=(("why", "because"),))
        error = caught.value
        assert (error.code(), error.details()) == (grpc.StatusCode.NOT_FOUND, "no")
        assert list(error.trailing_metadata()) == [("why", "because")]
        garbled = channel.unary_unary("/t.T/Echo", response_deserializer=int)
        assert code_of(lambda: garbled(b"x", timeout=GUARD_S_REAL)) is grpc.StatusCode.INTERNAL
        assert server.server.connections == 1


def test_connection_is_reused_after_a_deadline(server: Server) -> None:
    with server.connect() as channel, stalled(channel):
        wait = channel.unary_unary("/t.T/Wait")
        assert code_of(lambda: wait(b"", timeout=0.05)) is grpc.StatusCode.DEADLINE_EXCEEDED
        assert channel.unary_unary("/t.T/Echo")(b"x", timeout=GUARD_S_REAL) == b"x"


def test_close_ends_a_direct_call_on_both_sides(server: Server) -> None:
    with server.connect() as channel, ThreadPoolExecutor(1) as threads:
        wait = channel.unary_unary("/t.T/Wait")
        call = threads.submit(wait, b"", GUARD_S_REAL)
        assert server.began.wait(GUARD_S_REAL)
        channel.close()
        assert code_of(call.result) is grpc.StatusCode.CANCELLED
        assert server.cancelled.wait(GUARD_S_REAL)
        with pytest.raises(ValueError, match="closed channel"):
            wait(b"")


def test_request_is_not_sent_on_a_connection_that_the_server_has_closed(server: Server) -> None:
    """The call would fail, and the caller could not know that the request had no effect."""
    with server.connect() as channel:
        (protocol,) = server.server._protocols
        server.thread.call_soon(protocol.abort, "a crash sends no GOAWAY")
        until(lambda: not server.server.connections)
        assert channel.unary_unary("/t.T/Echo")(b"x", timeout=GUARD_S_REAL) == b"x"


def test_idle_connection_obeys_goaway(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with server.connect() as channel:
        (connection,) = channel.shared.pool._idle
        monkeypatch.setattr(direct, "IDLE_CHECK_S", 0.0)
        server.thread.call_soon(server.server.evict, lambda _: True, 10 * GUARD_S_REAL)
        until(lambda: not connection.is_open)


@pytest.mark.parametrize("timeout", [None, 0.02], ids=["one long call", "many short calls"])
def test_keepalive_drops_all_connections_to_a_silent_server(server: Server, timeout: float | None) -> None:
    """The channel has a direct connection and one on its thread. A retry must not wait for the second."""
    nat = Nat(server.port)
    listening = server.run(asyncio.start_server(nat.connect, "127.0.0.1", 0))
    keepalive = (("grpc.keepalive_time_ms", 100), ("grpc.keepalive_timeout_ms", 1_000))
    try:
        with server.connect(*keepalive, port=listening.sockets[0].getsockname()[1]) as channel:
            echo = channel.unary_unary("/t.T/Echo")
            echo.future(b"").result()
            server.thread.call_soon(nat.forget)
            server.run(asyncio.sleep(0))
            until(lambda: code_of(lambda: echo(b"", timeout)) is grpc.StatusCode.UNAVAILABLE)
            assert echo(b"x", GUARD_S_REAL) == b"x"
    finally:
        server.thread.call_soon(listening.close)
        server.run(nat.close())


def fill_pool(channel: kvwire.BlockingChannel, size: int) -> None:
    """Make the channel's thread hand over connections until `size` are idle."""
    idle = channel.shared.pool._idle
    held = [idle.pop()]
    while len(held) < size:
        channel.unary_unary("/t.T/Echo")(b"", GUARD_S_REAL)
        held.append(idle.pop())
    idle.extend(held)


def on_wait(channel: kvwire.BlockingChannel, handler: Callable[[], None]) -> None:
    """Run `handler` once, as a signal would, when the next direct call starts to wait for its response."""
    (connection,) = channel.shared.pool._idle
    real = connection._poll

    def poll(timeout_ms: float) -> Any:
        if timeout_ms:
            connection._poll = real
            handler()
        return real.poll(timeout_ms)

    stand_in: Any = SimpleNamespace(poll=poll, modify=real.modify)
    connection._poll = stand_in


def raise_value_error(*_: object, **__: object) -> None:
    raise ValueError("from a signal handler")


def test_sdk_does_not_mistake_a_value_error_for_a_closed_channel(server: Server) -> None:
    """The request has been sent, and `ChannelClosed` would report a definite failure."""
    with server.connect() as channel:
        on_wait(channel, raise_value_error)
        with pytest.raises(ValueError, match="signal handler"):
            sync.invoke(channel.unary_unary("/t.T/Echo"), b"", GUARD_S_REAL, None)
    with pytest.raises(ValueError, match="signal handler"):
        sync.Background().call(SimpleNamespace(future=raise_value_error), b"", None, None, lambda *_: None)


def test_stream_does_not_mistake_a_value_error_for_a_closed_channel(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with server.connect() as channel:
        stream = channel.stream_stream("/t.T/Wait")(iter([b""]))
        assert server.began.wait(GUARD_S_REAL)

        def submit(coroutine: Coroutine[Any, Any, Any]) -> None:
            coroutine.close()
            raise_value_error()

        monkeypatch.setattr(channel.thread, "submit", submit)
        for step in (stream.__next__, stream.cancel):
            with pytest.raises(ValueError, match="signal handler"):
                step()


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
def test_sdk_recognizes_a_closed_channel(transport: str) -> None:
    channel = sync.open_channel("127.0.0.1:1", transport, NO_CREDENTIALS)
    method = channel.unary_unary("/t.T/Echo", request_serializer=bytes, response_deserializer=bytes)
    channel.close()
    with pytest.raises(ChannelClosed) as caught:
        sync.invoke(method, b"", GUARD_S_REAL, None)
    errors: list[Any] = [caught.value]
    sync.Background().call(method, b"", GUARD_S_REAL, None, lambda _, error: errors.append(error))
    assert [error.sent for error in errors] == [False, False]


@pytest.mark.parametrize("first", ["direct", "future"])
def test_host_reboot_fails_only_one_call(server: Server, first: str) -> None:
    """The host has forgotten all connections, and drops each one only when the client sends on it."""

    async def reboot() -> None:
        for protocol in server.server._protocols:
            protocol._receive = lambda *_, lost=protocol: lost.abort("unknown connection")

    with server.connect() as channel:
        echo = channel.unary_unary("/t.T/Echo")
        fill_pool(channel, 3)
        echo.future(b"").result()
        server.run(reboot())
        call = echo if first == "direct" else lambda *arguments: echo.future(*arguments).result()
        assert code_of(lambda: call(b"", GUARD_S_REAL)) is grpc.StatusCode.UNAVAILABLE
        assert echo(b"x", GUARD_S_REAL) == b"x"


@pytest.fixture
def sigpipes() -> Iterator[list[int]]:
    """Record the signals that would end a program that has restored the default action of SIGPIPE."""
    received: list[int] = []
    before = signal.signal(signal.SIGPIPE, lambda number, _: received.append(number))
    yield received
    signal.signal(signal.SIGPIPE, before)


def test_direct_call_on_a_dead_socket_raises_no_sigpipe(server: Server, sigpipes: list[int]) -> None:
    with server.connect() as channel, stalled(server):
        channel.shared.pool._idle[0]._socket.shutdown(socket.SHUT_WR)
        echo = channel.unary_unary("/t.T/Echo")
        assert code_of(lambda: echo(b"", GUARD_S_REAL)) is grpc.StatusCode.UNAVAILABLE
    assert not sigpipes


def test_channel_thread_raises_no_sigpipe(server: Server, sigpipes: list[int]) -> None:
    async def send() -> None:
        near, far = socket.socketpair()
        far.close()
        with near, pytest.raises(BrokenPipeError):
            near.send(b"x")

    with server.connect() as channel:
        channel.thread.submit(send()).result(GUARD_S_REAL)
    assert not sigpipes


def test_keepalive_waits_for_a_slow_upload(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link carries 10 kB in each simulated second. The peer is silent, so the call fails afterwards."""
    now = time.monotonic()
    carried = 0
    near, far = socket.socketpair()
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2_048)
    near.setblocking(False)
    far.setblocking(False)

    def poll(timeout_ms: float) -> Any:
        nonlocal now, carried
        now += 0.1
        with suppress(BlockingIOError):
            carried += len(far.recv(1_000))
        return [(near.fileno(), select.POLLOUT)]

    link: Any = SimpleNamespace(poll=poll, modify=lambda *_: None)
    keepalive = (("grpc.keepalive_time_ms", 500), ("grpc.keepalive_timeout_ms", 1_500))
    with server.connect(*keepalive) as channel, far:
        (connection,) = channel.shared.pool._idle
        connection._socket.close()
        connection._socket = near
        connection._poll = link
        monkeypatch.setattr(direct, "time", SimpleNamespace(monotonic=lambda: now))
        with pytest.raises(grpc.RpcError, match="keepalive"):
            channel.unary_unary("/t.T/Echo")(bytes(60_000))
        assert carried > 60_000


async def test_keepalive_of_the_event_loop_waits_while_the_write_buffer_drains() -> None:
    loop = asyncio.get_running_loop()
    protocol = ClientProtocol(loop, ClientConnection(8_192, noop), noop, noop)
    protocol.keepalive._pinged_at = loop.time() - 100
    protocol.resume_writing()
    now = loop.time()
    assert all(protocol.keepalive.check(now + late, 1, 10) for late in (0, 1))
    assert not all(protocol.keepalive.check(now + late, 1, 10) for late in (11, 12))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("child_raises", [True, False], ids=["child raises", "child returns"])
def test_child_of_a_signal_handler_leaves_the_connection_alone(server: Server, child_raises: bool) -> None:
    parent = os.getpid()

    def fork() -> None:
        if child := os.fork():
            os.waitpid(child, 0)
        elif child_raises:
            raise SystemExit

    with server.connect() as channel:
        echo = channel.unary_unary("/t.T/Echo")
        on_wait(channel, fork)
        try:
            assert echo(b"x", GUARD_S_REAL) == b"x"
        finally:
            if os.getpid() != parent:
                os._exit(0)
        with stalled(channel):
            assert echo(b"y", GUARD_S_REAL) == b"y"


def test_too_many_pings_on_several_connections_doubles_the_interval_once(server: Server) -> None:
    async def complain() -> None:
        for protocol in list(server.server._protocols):
            protocol.connection.fail(frames.ENHANCE_YOUR_CALM, "too_many_pings", "pings")

    with server.connect(("grpc.keepalive_time_ms", 100_000)) as channel:
        echo = channel.unary_unary("/t.T/Echo")
        fill_pool(channel, 3)
        echo.future(b"").result()
        server.run(complain())
        idle = channel.shared.pool._idle
        until(lambda: len(select.select([each._socket for each in idle], [], [], 0)[0]) == 3)
        until(lambda: channel.shared.channel.get_state() is grpc.ChannelConnectivity.IDLE)
        echo(b"", GUARD_S_REAL)
        assert [each.keepalive_interval for each in idle] == [200]


def test_metadata_iterator_survives_the_fallback_to_the_channel_thread(server: Server) -> None:
    with server.connect() as channel:
        channel.shared.pool._idle[0].shut_down()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            channel.unary_unary("/t.T/Refuse")(b"", GUARD_S_REAL, iter([("why", "because")]))
        assert list(caught.value.trailing_metadata()) == [("why", "because")]


def interrupted_at(line: int, call: Callable[[], Any]) -> bool:
    """Raise `TimeoutError` before the `line`-th line that `call` executes in kvwire, as an alarm might.

    Return False if `call` executes fewer lines. No signal arrives between the end of a `with` block and the
    release of its lock, so those lines are skipped.
    """
    left = line

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        path = frame.f_code.co_filename
        if "/kvwire/" not in path or frame.f_code.co_name == "__del__":
            return None
        if event == "line" and "with self._" not in linecache.getline(path, frame.f_lineno):
            left -= 1
            if left == 0:
                raise TimeoutError
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except TimeoutError:
        return True
    finally:
        sys.settrace(before)
    assert left > 0, f"the exception at line {line} did not reach the caller"
    return False


@pytest.mark.parametrize("server", ["plaintext", pytest.param("tls", marks=pytest.mark.slow)], indirect=True)
def test_interruption_at_any_line_reaches_the_caller_and_affects_no_other_call(server: Server) -> None:
    """`TimeoutError` is an `OSError`, so it could be mistaken for an error of the socket."""
    with server.connect() as channel:
        echo = channel.unary_unary("/t.T/Echo")
        line = 1
        while interrupted_at(line, lambda: echo(b"interrupted", GUARD_S_REAL)):
            assert echo(b"%d" % line, GUARD_S_REAL) == b"%d" % line
            assert channel.shared.pool.has_idle
            line += 1
        assert line > 50
        until(lambda: server.server.connections <= 2, what="the interrupted connections to be closed")
