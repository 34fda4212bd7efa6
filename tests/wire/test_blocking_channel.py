"""Tests of `kvwire.BlockingChannel`: calls from threads, deadlines, cancellation and its own thread."""

from __future__ import annotations

import gc
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

import kvwire
from kvwire.client import blocking
from tests.wire.clock import GUARD_S_REAL


class Server:
    """A grpcio server whose methods echo, fail, or block until the call ends."""

    def __init__(self) -> None:
        self.began = threading.Event()
        self.ended = threading.Event()
        handlers = {
            "Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
            "Refuse": grpc.unary_unary_rpc_method_handler(
                lambda _, context: context.abort(grpc.StatusCode.NOT_FOUND, "no")
            ),
            "Wait": grpc.unary_unary_rpc_method_handler(self._wait),
            "Stream": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
        }
        self.server = grpc.server(
            ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("t.T", handlers)]
        )
        self.target = f"localhost:{self.server.add_insecure_port('127.0.0.1:0')}"

    def _wait(self, request: bytes, context: Any) -> bytes:
        context.add_callback(self.ended.set)
        self.began.set()
        self.ended.wait(GUARD_S_REAL)
        return request


@pytest.fixture
def server() -> Iterator[Server]:
    made = Server()
    made.server.start()
    yield made
    made.server.stop(None).wait()


@pytest.fixture
def channel(server: Server) -> Iterator[kvwire.BlockingChannel]:
    with kvwire.BlockingChannel(kvwire.insecure_channel(server.target)) as made:
        yield made


def code_of(call: Any) -> grpc.StatusCode:
    """Return the status with which `call()` fails."""
    with pytest.raises(grpc.RpcError) as caught:
        call()
    return caught.value.code()


def test_each_thread_gets_its_own_response_or_error(channel: kvwire.BlockingChannel) -> None:
    """A done callback also runs exactly once, whether it is added before or after the call ends."""
    echo = channel.unary_unary("/t.T/Echo")
    requests = [b"%d" % number for number in range(100)]
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(echo, requests)) == requests
    assert code_of(lambda: channel.unary_unary("/t.T/Refuse")(b"")) is grpc.StatusCode.NOT_FOUND
    results: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    future = echo.future(b"x")
    for _ in range(2):
        future.add_done_callback(lambda done: results.put(done.result()))
        assert results.get(timeout=GUARD_S_REAL) == b"x"
    assert results.empty()


@pytest.mark.parametrize("how", ["cancel", "close"])
def test_cancel_or_close_ends_the_call_on_both_sides(
    server: Server, channel: kvwire.BlockingChannel, how: str
) -> None:
    future = channel.unary_unary("/t.T/Wait").future(b"")
    assert server.began.wait(GUARD_S_REAL)
    (future.cancel if how == "cancel" else channel.close)()
    assert code_of(future.result) is grpc.StatusCode.CANCELLED
    assert server.ended.wait(GUARD_S_REAL)


def test_deadline_expires_while_channel_thread_is_blocked(
    channel: kvwire.BlockingChannel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An application callback can block the channel's thread."""
    monkeypatch.setattr(blocking, "DEADLINE_SLACK_S", 0.05)
    unblock = threading.Event()
    channel.thread.call_soon(unblock.wait)
    try:
        assert (
            code_of(lambda: channel.unary_unary("/t.T/Echo")(b"", timeout=0.01))
            is grpc.StatusCode.DEADLINE_EXCEEDED
        )
    finally:
        unblock.set()


def test_stream_delivers_in_order_until_it_ends_or_is_cancelled(channel: kvwire.BlockingChannel) -> None:
    """A closed channel also rejects new calls with ValueError, as grpcio does."""
    stream = channel.stream_stream("/t.T/Stream")
    assert list(stream(iter([b"a", b"b"]))) == [b"a", b"b"]
    requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    call = stream(iter(requests.get, None))
    requests.put(b"c")
    assert next(call) == b"c"
    call.cancel()
    assert code_of(lambda: next(call)) is grpc.StatusCode.CANCELLED
    requests.put(None)
    channel.close()
    with pytest.raises(ValueError, match="closed channel"):
        stream(iter(()))


def test_garbage_collected_channel_stops_its_thread(server: Server) -> None:
    """A call in flight keeps the channel alive until the call completes."""
    before = set(threading.enumerate())
    channel = kvwire.BlockingChannel(kvwire.insecure_channel(server.target))
    (thread,) = (
        candidate for candidate in set(threading.enumerate()) - before if candidate.name == "kvwire channel"
    )
    future = channel.unary_unary("/t.T/Echo").future(b"x")
    del channel
    assert future.result() == b"x"
    del future
    gc.collect()
    thread.join(GUARD_S_REAL)
    assert not thread.is_alive()
