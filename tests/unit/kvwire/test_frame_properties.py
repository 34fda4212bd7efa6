"""Property tests of frame encoding against independent builders, and of parsing fragmented input."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvwire.core import frames
from kvwire.core.stream import framed
from tests.support import wire_cores as cores
from tests.support.hypothesis_profile import fuzz
from tests.wire import frames as h2

streams = st.integers(0, frames.STREAM_ID_MAX)
words = st.integers(0, 2**32 - 1)


@fuzz(60)
@given(st.integers(0, 255), st.integers(0, 255), streams, st.binary(max_size=300))
def test_frame_encoding_matches_reference_and_header_round_trips(
    kind: int, flags: int, stream: int, payload: bytes
) -> None:
    whole = frames.frame(kind, flags, stream, payload)
    assert (
        whole
        == h2.frame(kind, flags, stream, payload)
        == frames.frame_header(kind, flags, stream, len(payload)) + payload
    )
    word, read_flags, read_stream = frames.read_frame_header(whole, 0)
    assert (word >> 8, word & 0xFF, read_flags, read_stream) == (len(payload), kind, flags, stream)


@fuzz(60)
@given(
    streams,
    words,
    words,
    st.binary(max_size=20),
    st.lists(st.tuples(st.integers(0, 65_535), words), max_size=5),
)
def test_control_frame_encoding_matches_reference(
    stream: int, word: int, code: int, text: bytes, pairs: list[tuple[int, int]]
) -> None:
    assert frames.rst_stream(stream, word) == h2.rst(stream, word)
    assert frames.window_update(stream, word) == h2.window_update(stream, word)
    assert frames.goaway(stream, code, text) == h2.goaway(stream, code, text)
    assert frames.word_at(h2.rst(stream, word), 9) == word
    assert list(frames.read_settings(frames.settings(pairs)[9:])) == pairs
    assert frames.settings(dict(pairs).items()) == h2.settings(dict(pairs))


@fuzz(60)
@given(streams, st.binary(max_size=2_000), st.booleans(), st.integers(1, 700))
def test_header_block_splits_into_frames_that_reassemble(
    stream: int, block: bytes, ends: bool, size_max: int
) -> None:
    """Only the last frame has END_HEADERS, and only the first may have END_STREAM."""
    whole = frames.headers(stream, block, frames.END_STREAM if ends else 0, size_max)
    parts = list(cores.FrameReader().feed(whole))
    assert b"".join(payload for _, _, _, payload in parts) == block
    assert [kind for kind, _, _, _ in parts] == [frames.HEADERS] + [frames.CONTINUATION] * (len(parts) - 1)
    assert [bool(flags & frames.END_HEADERS) for _, flags, _, _ in parts] == [False] * (len(parts) - 1) + [
        True
    ]
    assert [flags & frames.END_STREAM for _, flags, _, _ in parts] == [int(ends)] + [0] * (len(parts) - 1)
    assert all(number == stream and len(payload) <= size_max for _, _, number, payload in parts)


@pytest.mark.interpreted
@fuzz(60)
@given(
    st.lists(st.binary(max_size=400), max_size=6),
    st.lists(st.integers(1, 400), min_size=1, max_size=12),
    st.randoms(),
)
def test_request_parses_the_same_however_it_is_fragmented(
    messages: list[bytes], cuts: list[int], rng: object
) -> None:
    """The boundaries of messages, frames and reads are chosen independently."""
    from random import Random

    assert isinstance(rng, Random)
    body = b"".join(framed(message) for message in messages)
    sent = (
        h2.PREFACE
        + h2.settings()
        + b"".join(h2.cut(h2.block(h2.request_fields("/a/b")), 1, rng.randint(1, 200)))
    )
    while body:
        size = rng.randint(1, len(body))
        padding = rng.choice((None, None, 0, 7, 255))
        sent += h2.data(1, body[:size], padding=padding, end=size == len(body))
        body = body[size:]
    if not messages:
        sent += h2.data(1, end=True)
    server, memory = cores.server_core()
    position = 0
    while position < len(sent):
        size = rng.choice(cuts)
        cores.feed(server, sent[position : position + size], 0.0)
        position += size
    assert server.closed is None
    stream = server.streams[1]
    assert isinstance(stream, cores.ServedStream)
    read = []
    while (message := cores.read_now(stream.request_queue)) is not None:
        read.append(message)
    assert (read, stream.ended, memory.buffered_bytes) == (messages, True, 0)
