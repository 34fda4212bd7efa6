"""Tests of structured logging: formats, levels, trace ids and output to the systemd journal."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import socket
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from grpc._cython import cygrpc

from kvnode.config.settings import Log
from kvnode.observability.logging import configure_logging, get_logger, set_level
from kvnode.observability.span_context import CURRENT_SPAN, span_context_of

TRACE = "0af7651916cd43dd8448eb211c80319c"
SPAN = "b7ad6b7169203331"


@pytest.fixture(autouse=True)
def _standard_logging_as_before() -> Iterator[None]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.captureWarnings(False)


def lines(stream: io.BytesIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().decode().splitlines()]


def test_logger_writes_one_json_object_per_line() -> None:
    """Timestamp, level, node and event come first, followed by the other fields."""
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    get_logger("raft").bind(shard=3).info("became leader", term=7)
    (line,) = lines(stream)
    assert list(line)[:4] == ["timestamp", "level", "node", "event"]
    assert line.pop("timestamp").endswith("Z")
    assert line == {
        "level": "info",
        "node": "n1",
        "event": "became leader",
        "component": "raft",
        "shard": 3,
        "term": 7,
    }


def test_messages_below_the_level_are_dropped() -> None:
    """The level applies to both structlog and standard library loggers."""
    stream = io.BytesIO()
    configure_logging(Log(level="warning"), node="n1", stream=stream)
    get_logger("raft").info("not said")
    logging.getLogger("grpc").info("not said")
    assert stream.getvalue() == b""


def test_log_lines_inside_a_trace_carry_its_ids() -> None:
    """The ids correlate a request's lines across nodes even if the trace is not sampled."""
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    span = span_context_of(f"00-{TRACE}-{SPAN}-00")
    assert span is not None
    token = CURRENT_SPAN.set(span)
    try:
        get_logger("api").warning("slow")
    finally:
        CURRENT_SPAN.reset(token)
    get_logger("api").warning("idle")
    inside, outside = lines(stream)
    assert (inside["trace_id"], inside["span_id"]) == (TRACE, SPAN)
    assert "trace_id" not in outside


def test_values_without_a_json_type_are_converted() -> None:
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    get_logger("kv").info("odd", key=b"\xffa", names={"b", "a"}, error=ValueError("x"), surrogate="\udc80")
    (line,) = lines(stream)
    assert (line["key"], line["names"], line["error"]) == ("\\xffa", ["a", "b"], "x")


def test_standard_library_records_are_written_as_json() -> None:
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    logging.getLogger("asyncio").warning("slow callback: %d ms", 120)
    try:
        raise OSError("gone")
    except OSError:
        logging.getLogger("grpc").exception("failed")
    warnings.warn("old", DeprecationWarning, stacklevel=1)
    slow, failed, *_ = lines(stream)
    assert (slow["component"], slow["event"], slow["level"]) == (
        "asyncio",
        "slow callback: 120 ms",
        "warning",
    )
    assert failed["exception"].endswith("OSError: gone")


@pytest.mark.parametrize(
    ("message", "level"),
    [('Failed "execute_batch": (operations)', "debug"), ("Failed grpc_call_start_batch: 8", "error")],
)
def test_grpcio_send_to_a_disconnected_client_is_not_an_error(message: str, level: str) -> None:
    """A client may disconnect at any moment. Only a misuse of grpcio is logged with a traceback."""
    stream = io.BytesIO()
    configure_logging(Log(level="debug"), node="n1", stream=stream)
    logging.getLogger("grpc._cython.cygrpc").error(
        "raised in core", exc_info=cygrpc.ExecuteBatchError(message)
    )
    (line,) = lines(stream)
    assert (line["level"], "exception" in line) == (level, level == "error")


def test_console_format_has_no_colours_without_a_terminal() -> None:
    stream = io.BytesIO()
    configure_logging(Log(format="console"), node="n1", stream=stream)
    get_logger("raft").info("became leader", term=7)
    text = stream.getvalue().decode()
    assert "became leader" in text
    assert "term=7" in text
    assert "\x1b" not in text


def test_logging_to_a_closed_stream_does_not_raise() -> None:
    stream = io.BytesIO()
    configure_logging(Log(), node="n1", stream=stream)
    stream.close()
    get_logger("raft").error("unheard")


def test_level_change_applies_to_existing_loggers() -> None:
    """Loggers are cached on first use, but must follow a configuration reload."""
    stream = io.BytesIO()
    configure_logging(Log(level="info"), node="n1", stream=stream)
    log = get_logger("raft").bind(shard=3)
    log.info("first")
    set_level("error")
    log.info("not wanted")
    logging.getLogger("grpc").warning("nor this")
    set_level("debug")
    log.debug("wanted now")
    assert [line["event"] for line in lines(stream)] == ["first", "wanted now"]


class Journal:
    """A socket pair that stands in for journald on a node's standard output."""

    def __init__(self) -> None:
        ours, self.socket = socket.socketpair()
        self.socket.settimeout(10)
        self.stream = ours.makefile("wb")
        # The kernel rounds this up to its minimum, which holds a few lines.
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        ours.close()

    def read(self) -> list[bytes]:
        """Read until the data ends in a newline, and return the lines."""
        data = b""
        while not data.endswith(b"\n"):
            data += self.socket.recv(1 << 20)
        return data.splitlines()


@pytest.fixture
def journal() -> Iterator[Journal]:
    journal = Journal()
    yield journal
    journal.stream.close()
    journal.socket.close()


@pytest.mark.parametrize(
    ("level", "priority"),
    [("debug", b"<7>"), ("info", b"<6>"), ("warning", b"<4>"), ("error", b"<3>"), ("critical", b"<2>")],
)
def test_journal_line_starts_with_its_priority(journal: Journal, level: str, priority: bytes) -> None:
    """`journalctl -p err` relies on the prefix."""
    configure_logging(Log(level="debug"), node="n1", stream=journal.stream, journal=True)
    getattr(get_logger("raft"), level)("said")
    (line,) = journal.read()
    assert line.startswith(priority + b"{")
    assert json.loads(line[3:])["event"] == "said"


def test_every_line_of_a_multiline_journal_message_has_the_priority(journal: Journal) -> None:
    """The journal stores each line of a console traceback as a separate entry."""
    configure_logging(Log(format="console"), node="n1", stream=journal.stream, journal=True)
    get_logger("raft").error("broken", exc_info=ValueError("why"))
    lines_read = journal.read()
    assert len(lines_read) > 1
    assert all(line.startswith(b"<3>") for line in lines_read)


def test_stalled_journal_does_not_block_and_lost_lines_are_counted(journal: Journal) -> None:
    configure_logging(Log(), node="n1", stream=journal.stream, journal=True)
    log = get_logger("raft")
    for number in range(10_000):
        log.info("line", number=number, text="x" * (number % 700))
    journal.socket.setblocking(False)
    data = b""
    with contextlib.suppress(BlockingIOError):
        while True:
            data += journal.socket.recv(1 << 20)
    log.info("after")
    journal.socket.settimeout(10)
    data += b"".join(line + b"\n" for line in journal.read())
    entries = [json.loads(line[3:]) for line in data.splitlines()]
    delivered = [line["number"] for line in entries if line["event"] == "line"]
    assert delivered == list(range(len(delivered)))
    assert [(line["event"], line.get("lost")) for line in entries[-2:]] == [
        ("the journal lost lines", 10_000 - len(delivered)),
        ("after", None),
    ]


def test_closed_journal_does_not_raise(journal: Journal) -> None:
    """A restart of journald can break the connection."""
    configure_logging(Log(), node="n1", stream=journal.stream, journal=True)
    journal.socket.close()
    for _ in range(3):
        get_logger("raft").info("said")


def test_journal_is_detected_by_device_and_inode(
    journal: Journal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A child process inherits JOURNAL_STREAM even if its output goes elsewhere."""
    with (tmp_path / "other").open("wb") as other:
        status = os.fstat(journal.stream.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        for stream in (journal.stream, other):
            configure_logging(Log(), node="n1", stream=stream)  # type: ignore[arg-type]
            get_logger("raft").info("said")
    assert journal.read()[0].startswith(b"<6>{")
    assert (tmp_path / "other").read_bytes().startswith(b"{")
