"""A model-based test of flow control between the client and server cores.

The model is a list of sent messages per stream and direction. Every message must arrive once, intact and in
order, no side may exceed its windows (`cores.Flow`), and no bytes may stay buffered at the end.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvwire.client.stream import ClientStream
from kvwire.core import frames, limits
from kvwire.core.stream import PREFIX_SIZE, Stream
from tests.support import wire_cores as cores
from tests.support.hypothesis_profile import fuzz

LARGE_BYTES = 300_000
"""A large-message quota so small that one or two messages fill it and further ones wait."""
MESSAGE_BYTES_MAX = 700_000
STREAMS = 5

sizes = st.one_of(
    st.sampled_from(
        (
            0,
            1,
            16_379,
            16_380,
            65_530,
            65_531,
            limits.STREAM_WINDOW_BYTES - PREFIX_SIZE,
            limits.STREAM_WINDOW_BYTES,
        )
    ),
    st.integers(0, 2_000),
    st.integers(0, MESSAGE_BYTES_MAX),
)
cuts = st.one_of(st.integers(1, 40), st.integers(1, 70_000), st.just(1 << 20))
indexes = st.integers(0, STREAMS - 1)
sides = st.sampled_from(("client", "server"))
steps = st.lists(
    st.one_of(
        st.tuples(st.just("open"), indexes, sides, st.just(0)),
        st.tuples(st.just("send"), indexes, sides, sizes),
        st.tuples(st.just("send"), indexes, sides, sizes),
        st.tuples(
            st.just("send"), indexes, sides, st.integers(limits.STREAM_WINDOW_BYTES, MESSAGE_BYTES_MAX)
        ),
        st.tuples(st.just("read"), indexes, sides, st.integers(1, 5)),
        st.tuples(st.just("deliver"), indexes, sides, cuts),
        st.tuples(st.just("deliver"), indexes, sides, cuts),
        st.tuples(st.just("end"), indexes, sides, st.just(0)),
        st.tuples(st.just("reset"), indexes, st.just("client"), st.just(0)),
        st.tuples(st.just("writable"), indexes, sides, st.integers(0, 1)),
        st.tuples(
            st.just("window"), indexes, sides, st.sampled_from((0, 1, 70_000, limits.STREAM_WINDOW_BYTES))
        ),
    ),
    min_size=40,
    max_size=100,
)
"""Random steps. An impossible step does nothing, which lets Hypothesis shrink examples well."""


def body(stream: int, number: int, size: int) -> bytes:
    """Return a message of `size` bytes whose prefix identifies its stream and position."""
    start = b"%d:%d:" % (stream, number)
    return (start + bytes(range(256)) * (size // 256 + 1))[:size]


class FlowModel:
    """A pair of cores, together with the messages that each side sent and received."""

    def __init__(self) -> None:
        self.pair = cores.Pair()
        self.pair.settle()
        self.callers: list[cores.FakeCall] = []
        self.sent: dict[tuple[str, int], list[bytes]] = {}
        self.got: dict[tuple[str, int], list[bytes]] = {}
        self.headers_sent: set[int] = set()
        self.reset_ids: set[int] = set()
        self.step("open", 0, "client", 0)

    def stream(self, index: int, side: str) -> Stream | None:
        """Return one side's stream of the call at `index`, or None if it is not open on that side."""
        if not self.callers:
            return None
        caller = self.callers[index % len(self.callers)]
        assert caller.stream is not None
        streams: dict[int, Any] = self.pair.client.streams if side == "client" else self.pair.server.streams
        return streams.get(caller.stream.id)

    def step(self, action: str, index: int, side: str, number: int) -> None:
        """Run one step and check the invariants."""
        core = self.pair.client if side == "client" else self.pair.server
        stream = self.stream(index, side)
        if action == "open":
            if len(self.callers) < STREAMS:
                caller = cores.FakeCall()
                caller.begin(self.pair.client)
                self.callers.append(caller)
        elif action == "deliver":
            self.pair.deliver(side, number)
        elif action == "writable":
            core.set_writable(bool(number))
        elif action == "window":
            # Announce a window no larger than the real one. This can make stream windows negative.
            core.put(frames.settings(((frames.INITIAL_WINDOW_SIZE, number),)))
        elif action == "read":
            self.read(side, index, number)
        elif stream is not None:
            self._act(action, stream, side, number)
        self.pair.collect()
        self.check()

    def _act(self, action: str, stream: Stream, side: str, number: int) -> None:
        key = (side, stream.id)
        if action == "send" and not stream.local_ended:
            if side == "server" and stream.id not in self.headers_sent:
                assert isinstance(stream, cores.ServedStream)
                self.headers_sent.add(stream.id)
                stream.send_headers()
            messages = self.sent.setdefault(key, [])
            messages.append(body(stream.id, len(messages), number))
            stream.send(messages[-1])
        elif action == "end" and not stream.local_ended:
            if isinstance(stream, cores.ServedStream):
                # Ending the stream any earlier could drop unread requests.
                if stream.remote_ended and stream.ended and stream.request_queue.is_empty:
                    if stream.id not in self.headers_sent:
                        self.headers_sent.add(stream.id)
                        stream.send_headers()
                    stream.send_trailers()
            else:
                stream.end(b"")
        elif action == "reset" and isinstance(stream, ClientStream):
            self.reset_ids.add(stream.id)
            stream.reset(8)
            caller = stream.call
            assert isinstance(caller, cores.FakeCall)
            assert caller.request_queue is not None
            caller.request_queue.clear()

    def read(self, side: str, index: int, count: int) -> None:
        """Read up to `count` messages, and assert that each is the next one that the other side sent."""
        if not self.callers:
            return
        caller = self.callers[index % len(self.callers)]
        other = "server" if side == "client" else "client"
        assert caller.stream is not None
        stream_id = caller.stream.id
        request_queue = caller.request_queue
        if side == "server":
            served = self.pair.server.streams.get(stream_id)
            request_queue = served.request_queue if isinstance(served, cores.ServedStream) else None
        got = self.got.setdefault((side, stream_id), [])
        for _ in range(count):
            message = None if request_queue is None else cores.read_now(request_queue)
            if message is None:
                return
            got.append(message)
            assert message == self.sent[other, stream_id][len(got) - 1]

    def check(self) -> None:
        """Assert the invariants that must hold after every step."""
        for core in (self.pair.client, self.pair.server):
            assert core.closed is None, core.closed
            granted = [stream.granted for stream in core.streams.values()]
            assert sum(granted) == core.large_messages._granted
            assert sum(granted) <= LARGE_BYTES or sum(map(bool, granted)) == 1
            waiting = list(core.large_messages._waiting)
            assert all(not stream.is_closed and not stream.granted for stream in waiting)
            for stream in core.streams.values():
                partial = 0 if stream._partial is None else stream._partial.size
                assert stream.receive_window >= 0
                # Each stream may keep one unread large message after its grant has ended.
                assert stream.unread + partial <= limits.STREAM_WINDOW_BYTES + MESSAGE_BYTES_MAX + PREFIX_SIZE
        assert self.pair.memory.buffered_bytes == self.pair.server.buffered_bytes

    def finish(self) -> None:
        """Open the windows, then deliver and read until nothing more moves."""
        for side in ("client", "server"):
            self.step("writable", 0, side, 1)
            self.step("window", 0, side, limits.STREAM_WINDOW_BYTES)
        moved = True
        while moved:
            before = {key: len(got) for key, got in self.got.items()}
            self.pair.settle()
            for index, _ in enumerate(self.callers):
                self.read("client", index, 1 << 20)
                self.read("server", index, 1 << 20)
            self.check()
            moved = before != {key: len(got) for key, got in self.got.items()} or bool(
                self.pair.in_flight("client") + self.pair.in_flight("server")
            )


@pytest.fixture(autouse=True, scope="module")
def _small_quota() -> Any:
    patch = pytest.MonkeyPatch()
    patch.setattr(limits, "LARGE_MESSAGES_SIZE_BYTES_MAX", LARGE_BYTES)
    yield
    patch.undo()


@pytest.mark.slow
@pytest.mark.interpreted
@fuzz(60)
@given(steps=steps)
@example(
    [
        ("send", 0, "client", 262_144),
        ("deliver", 0, "server", 1 << 20),
        ("window", 0, "server", 0),
        ("deliver", 0, "client", 1 << 20),
    ]
)
def test_messages_arrive_once_intact_and_in_order_under_any_schedule(
    steps: list[tuple[str, int, str, int]],
) -> None:
    model = FlowModel()
    for step in steps:
        model.step(*step)
    model.finish()
    for (side, stream_id), messages in model.sent.items():
        other = "server" if side == "client" else "client"
        if stream_id not in model.reset_ids:
            assert len(model.got.get((other, stream_id), [])) == len(messages), "messages are missing"
    for core in (model.pair.client, model.pair.server):
        assert core.buffered_bytes == 0
        assert core.large_messages._granted == 0
        assert not core.large_messages._waiting
        assert not any(stream.is_blocked for stream in core.streams.values())
    for caller in model.callers:
        stream = caller.stream
        assert stream is not None
        if not stream.is_closed and not stream.local_ended:
            stream.end(b"")
    model.finish()
    for index, _ in enumerate(model.callers):
        model.step("end", index, "server", 0)
    model.finish()
    assert not model.pair.client.streams
    assert not model.pair.server.streams
    assert all(
        caller.status is not None
        for caller in model.callers
        if caller.stream and caller.stream.id not in model.reset_ids
    )
