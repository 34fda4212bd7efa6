"""Tests of the limits on the work and memory that a peer can cause on a sans-I/O connection."""

from __future__ import annotations

from typing import Any

import pytest

from kvwire.core import frames, limits
from kvwire.core.connection import Connection
from kvwire.core.stream import framed
from kvwire.server.connection import ServerConnection
from tests.support import wire_cores as cores
from tests.wire import frames as h2

pytestmark = pytest.mark.interpreted

BLOCK = h2.block(h2.request_fields("/wire.test.Service/Method"))


def served(streams: int = 1, **sizes: int) -> ServerConnection:
    """Return a server core after the handshake, with `streams` open calls that await their requests."""
    server, _ = cores.server_core(**sizes)
    cores.feed(server, h2.PREFACE + h2.settings() + h2.settings_ack(), 0.0)
    cores.feed(server, b"".join(h2.headers(number, BLOCK) for number in range(1, 2 * streams, 2)), 0.0)
    cores.take_output(server)
    assert len(server.streams) == streams
    return server


def goaway_code(core: Connection[Any]) -> int | None:
    """Return the code of the last GOAWAY in the core's output, if any."""
    codes = [
        int.from_bytes(payload[4:8], "big")
        for kind, _, _, payload in cores.FrameReader().feed(cores.take_output(core))
        if kind == 7
    ]
    return codes[-1] if codes else None


def test_continuous_upload_is_not_mistaken_for_a_stalled_frame() -> None:
    """Nearly every read ends within a frame, but each completed frame resets the partial frame's age."""
    server = served()
    now = 0.0
    sent = h2.data(1, framed(bytes(16_379))) * 20
    for position in range(0, len(sent), 10_000):
        now += 1.5
        cores.feed(server, sent[position : position + 10_000], now)
        stream = server.streams[1]
        assert isinstance(stream, cores.ServedStream)
        while cores.read_now(stream.request_queue) is not None:
            pass
        assert server.closed is None
        assert server.partial_frame_age(now) < limits.FRAME_SECONDS_MAX


@pytest.mark.parametrize("begun", [b"\x00\x40\x00\x00\x00\x00\x00\x00\x01", h2.headers(3, BLOCK, flags=0)])
def test_partial_frame_age_counts_from_its_first_byte(begun: bytes) -> None:
    """Trickling more bytes of a frame or header block does not reset the age."""
    server = served()
    cores.feed(server, begun, 5.0)
    for second in range(6, 30):
        # Trickle payload bytes for a DATA frame, or empty CONTINUATION frames for a header block.
        more = b"\x00" if begun[3] == frames.DATA else h2.frame(frames.CONTINUATION, 0, 3)
        cores.feed(server, more, float(second))
    assert server.closed is None
    assert server.partial_frame_age(29.0) == 24.0


def test_frames_of_locally_ended_stream_are_not_a_flood() -> None:
    """A whole window of tiny frames may be in flight when one side ends a stream early."""
    server = served()
    stream = server.streams[1]
    frame = h2.data(1, framed(b"x" * 20))
    stream.send_trailers()
    cores.feed(server, frame * (limits.STREAM_WINDOW_BYTES // 25), 1.0)
    assert server.closed is None


def test_requests_of_shed_calls_are_not_a_flood() -> None:
    """A server that sheds load ends calls before their request messages arrive."""
    server = served(0)
    for number in range(1, 20_001, 2):
        cores.feed(server, h2.headers(number, BLOCK), 1.0)
        server.streams[number].send_trailers(b"8")
        cores.feed(server, h2.data(number, framed(b"request"), end=True), 1.0)
        cores.take_output(server)
    assert server.closed is None


@pytest.mark.parametrize(
    "provoke",
    [
        lambda number: h2.headers(number, BLOCK),
        lambda number: h2.window_update(number, 0),
        lambda number: h2.window_update(number, frames.WINDOW_MAX),
    ],
    ids=["headers within a request", "zero window increment", "a window that overflows"],
)
def test_provoked_resets_count_against_the_peer(provoke: Any) -> None:
    """CVE-2025-8671 (MadeYouReset): a reset counts against the side that caused it, not its sender."""
    server = served(0)
    for number in range(1, 4 * limits.RESETS_PER_SECOND_MAX, 2):
        cores.feed(server, h2.headers(number, BLOCK) + provoke(number), 1.0)
        if server.closed is not None:
            assert goaway_code(server) == frames.ENHANCE_YOUR_CALM
            return
        cores.take_output(server)
    raise AssertionError("the server never closed the connection")


def test_settings_with_thousands_of_window_sizes_update_each_stream_once() -> None:
    """Otherwise a 16 KiB frame would update 1,024 windows 2,730 times, which takes half a second."""
    changes = 0

    class Counting(cores.ServedStream):
        def __setattr__(self, name: str, value: Any) -> None:
            nonlocal changes
            changes += name == "send_window"
            super().__setattr__(name, value)

    server, _ = cores.server_core(accept=lambda connection, number: Counting(connection, number, 1 << 20))
    cores.feed(
        server,
        h2.PREFACE + h2.settings() + b"".join(h2.headers(number, BLOCK) for number in range(1, 200, 2)),
        0.0,
    )
    changes = 0
    cores.feed(
        server,
        frames.settings((frames.INITIAL_WINDOW_SIZE, 1_000 + number % 2) for number in range(2_700)),
        0.0,
    )
    assert server.closed is None
    assert changes <= len(server.streams)
    assert {stream.send_window for stream in server.streams.values()} == {1_001}


@pytest.mark.parametrize("flags", [0, h2.PADDED, h2.PRIORITISED], ids=["plain", "padded", "prioritised"])
def test_partial_header_block_is_charged_until_complete(flags: int) -> None:
    """The padding and priority fields of the first frame are released with the block."""
    server = served(0)
    around = {0: b"", h2.PADDED: b"\x20", h2.PRIORITISED: bytes(4) + b"\x10"}[flags]
    padding = bytes(32 if flags == h2.PADDED else 0)
    cores.feed(server, h2.frame(h2.HEADERS, flags, 1, around + BLOCK[:20] + padding), 0.0)
    assert server.buffered_bytes >= 20
    cores.feed(server, h2.frame(h2.CONTINUATION, h2.END_HEADERS, 1, BLOCK[20:]), 0.0)
    assert 1 in server.streams
    assert server.buffered_bytes == 0


def test_partly_sent_message_is_charged_in_full() -> None:
    """A memoryview of the last byte keeps the whole message in memory."""
    server = served()
    cores.feed(server, h2.window_update(0, 1 << 20) + h2.settings({frames.INITIAL_WINDOW_SIZE: 500_004}), 0.0)
    stream = server.streams[1]
    stream.send(bytes(500_000))
    assert stream.is_blocked
    assert server.buffered_bytes >= 500_000
    cores.feed(server, h2.window_update(1, 1), 0.0)
    assert not stream.is_blocked
    stream.send_trailers()
    cores.feed(server, h2.data(1, end=True), 0.0)
    assert server.buffered_bytes == 0


@pytest.mark.parametrize("is_last", [False, True], ids=["new field first", "new field last"])
def test_header_cache_bounds_total_number_of_fields(is_last: bool) -> None:
    """A static table field takes one byte on the wire, but about a hundred bytes once decoded."""
    server = served(0)
    number = -1
    many = h2.indexed(60) * 300
    for count in range(200):
        literal = h2.literal(f"a{count}", "b")
        block = BLOCK + (many + literal if is_last else literal + many)
        for _ in range(2):
            number += 2
            cores.feed(server, h2.headers(number, block) + h2.rst(number), count * 1.0)
    assert server.closed is None
    decoder = server._decoder
    cached = [len(made.fields) for made in [*decoder.blocks.values(), *decoder._prefixes.values()]]
    assert (
        sum(cached)
        <= (limits.HEADER_CACHE_ENTRIES_MAX + limits.HEADER_CACHE_FIELDS_MAX) * limits.HEADER_CACHE_FIELDS_MAX
    )


def test_failed_connection_sends_nothing_after_goaway() -> None:
    """Streams that wait for large-message quota must not get window updates during the close."""
    size = 4 * limits.MIB
    server = served(40)
    for number in range(1, 80, 2):
        cores.feed(server, h2.data(number, h2.message(bytes(10), length=size)), 0.0)
    assert server.large_messages._waiting
    cores.take_output(server)
    cores.feed(server, h2.frame(frames.PUSH_PROMISE, 0, 1, bytes(8)), 0.0)
    assert server.closed is not None
    kinds = [kind for kind, _, _, _ in cores.FrameReader().feed(cores.take_output(server))]
    assert kinds == [frames.GOAWAY]
    assert server.buffered_bytes == 0


def test_window_updates_for_two_gigabyte_message_stay_legal() -> None:
    """Even without a message size limit, the window has a maximum (RFC 9113 §6.9.1)."""
    server = served(message_size_max=limits.UNLIMITED_MESSAGE_BYTES)
    cores.feed(server, h2.data(1, h2.message(b"begin", length=limits.UNLIMITED_MESSAGE_BYTES)), 0.0)
    assert server.closed is None
    updates = [
        payload
        for kind, _, _, payload in cores.FrameReader().feed(cores.take_output(server))
        if kind == frames.WINDOW_UPDATE
    ]
    assert updates
    assert all(
        0 < int.from_bytes(payload, "big") <= frames.WINDOW_MAX - limits.STREAM_WINDOW_BYTES
        for payload in updates
    )


def test_window_consumed_by_padding_is_returned() -> None:
    """Padding counts against the window (RFC 9113 §6.9.1), and no application read ever releases it."""
    server = served()
    stream = server.streams[1]
    for _ in range(limits.STREAM_WINDOW_BYTES // 256 - 1):
        cores.feed(server, h2.data(1, padding=255), 0.0)
    updates = [
        number
        for kind, _, number, _ in cores.FrameReader().feed(cores.take_output(server))
        if kind == frames.WINDOW_UPDATE
    ]
    assert server.closed is None
    assert stream.receive_window > limits.STREAM_WINDOW_BYTES // 4
    assert 1 in updates
