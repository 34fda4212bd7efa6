"""Fuzz tests of kvwire's server and client, with mutated recordings and generated conversations.

`wire_bench.py` defines the invariants. Inputs that once failed are kept in `REGRESSIONS` and in the unit
tests.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fuzz import wire_bench, wire_corpus
from tests.fuzz.wire_core import Outcome, play
from tests.fuzz.wire_corpus import TO_CLIENT, TO_SERVER
from tests.support.hypothesis_profile import fuzz
from tests.wire import frames as h2

ECHO = h2.block(h2.request_fields("/wire.test.Service/Echo"))
RECORDED = wire_corpus.names()


@pytest.mark.parametrize("size", [1 << 20, 7], ids=["one chunk", "small chunks"])
@pytest.mark.parametrize(
    ("direction", "bench"),
    [(TO_SERVER, wire_bench.serve), (TO_CLIENT, wire_bench.ask)],
    ids=["server", "client"],
)
def test_wire_accepts_recorded_conversations(direction: bytes, bench: Any, size: int) -> None:
    """Real traffic to kvwire must not close the connection, however it is split into chunks.

    Traffic sent to other implementations is excluded, because it uses HPACK tables that kvwire does not
    allow.
    """
    for name in [
        name
        for name in RECORDED
        if ("to-kvwire" in name if direction == TO_SERVER else name.startswith("kvwire"))
    ]:
        data = wire_corpus.one_side(name, direction)[: 3_000 if size == 7 else None]
        script = [(data[at : at + size], True) for at in range(0, len(data), size)]
        wire_bench.run(bench(script, is_valid=True))


REGRESSIONS = {
    "invalid base64 in a binary header raised out of `receive`": (
        TO_SERVER,
        h2.PREFACE + h2.settings() + h2.request(1, "/no/method", (("a-bin", "!!!"),), end=True),
    ),
    "a padded, fragmented header block was released without its padding": (
        TO_SERVER,
        h2.PREFACE
        + h2.settings()
        + h2.frame(h2.HEADERS, h2.PADDED, 1, b"\x20" + ECHO + bytes(32))
        + h2.frame(h2.CONTINUATION, h2.END_HEADERS, 1),
    ),
    "an :authority after a cached header prefix was treated as malformed": (
        TO_SERVER,
        h2.PREFACE
        + h2.settings()
        + h2.settings_ack()
        + b"".join(
            h2.headers(
                number,
                h2.block([*fields, *also, ("te", "trailers"), ("content-type", "application/grpc")]),
                end=True,
            )
            for number, also in ((1, []), (3, [(":authority", "a")]), (5, [(":authority", "a")]))
            for fields in ([(":method", "POST"), (":scheme", "http"), (":path", "/wire.test.Service/Echo")],)
        ),
    ),
    "readers of retried calls were not woken": (TO_CLIENT, h2.settings() + h2.goaway(0)),
    "writers blocked on flow control were not woken when their call ended unread": (
        TO_CLIENT,
        h2.headers(7, h2.block([(":status", "200"), ("content-type", "application/grpc")]))
        + h2.data(7, h2.message(b"hello")),
    ),
    "resets were sent after a GOAWAY": (TO_CLIENT, h2.settings() + h2.headers(1, b"\xff", end=True)),
    "the window of closed streams was granted to others after a GOAWAY": (
        TO_SERVER,
        h2.PREFACE
        + h2.settings()
        + b"".join(
            h2.request(number, "/wire.test.Service/Deaf") + h2.data(number, h2.message(b"", length=290_000))
            for number in range(1, 39, 2)
        )
        + h2.frame(h2.PUSH_PROMISE, 0, 1, bytes(4)),
    ),
}
"""Minimized inputs that once exposed a bug, keyed by a description of the bug."""


@pytest.mark.parametrize("name", REGRESSIONS)
def test_wire_regression_input_passes(name: str) -> None:
    """Each input is fed as one chunk and then byte by byte."""
    direction, data = REGRESSIONS[name]
    for size in (len(data), 1):
        script = [(data[at : at + size], True) for at in range(0, len(data), size)]
        wire_bench.run(wire_bench.serve(script) if direction == TO_SERVER else wire_bench.ask(script))
    assert play(direction, data, [1]) == play(direction, data, [len(data)])


@pytest.mark.slow
@fuzz(120)
@given(wire_corpus.scripts(TO_SERVER))
def test_wire_server_survives_arbitrary_bytes(script: list[tuple[bytes, bool]]) -> None:
    """The server responds, rejects the call or closes the connection, and leaks nothing."""
    wire_bench.run(wire_bench.serve(script))


@pytest.mark.slow
@fuzz(120)
@given(wire_corpus.scripts(TO_CLIENT))
def test_wire_client_completes_every_call_on_arbitrary_bytes(script: list[tuple[bytes, bool]]) -> None:
    """Every call ends with a status, and the client leaks nothing."""
    wire_bench.run(wire_bench.ask(script))


@pytest.mark.slow
@pytest.mark.parametrize("direction", [TO_SERVER, TO_CLIENT], ids=["server", "client"])
@fuzz(100)
@given(st.data())
def test_wire_outcome_does_not_depend_on_chunk_boundaries(direction: bytes, data: st.DataObject) -> None:
    whole = data.draw(wire_corpus.conversations(direction))
    sizes = data.draw(st.lists(st.integers(1, 3_000), min_size=1, max_size=5))
    expected: Outcome = play(direction, whole, [len(whole) or 1])
    assert play(direction, whole, sizes) == expected
    if len(whole) <= 2_000:
        assert play(direction, whole, [1]) == expected


def test_wire_corpus_is_small_and_complete() -> None:
    """The corpus covers every pair of transports and the common command-line clients."""
    assert {
        f"{client}-to-{server}-unary" for client in ("grpcio", "kvwire") for server in ("grpcio", "kvwire")
    } <= {*RECORDED}
    assert {f"{program}-to-kvwire" for program in ("grpcurl", "curl", "h2load")} <= {*RECORDED}
    assert sum(Path(file).stat().st_size for file in wire_corpus.CORPUS.glob("*")) < 500_000
