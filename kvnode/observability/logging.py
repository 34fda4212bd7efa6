"""Configures structured logging: one line per event on standard output, as JSON or as coloured text.

This covers both structlog and the standard library. Logging never raises, and a line that cannot be written
is dropped. Every line has `timestamp` (ISO 8601, UTC), `level`, `node` and `event`. Events that belong to a
request also have `trace_id` and `span_id`.

Call `bind` only after `configure_logging`, because a bound logger keeps the settings that it was created
with. A call below the configured level costs 0.1 µs, so `log.debug` is acceptable anywhere except in the pure
protocol cores. Pass values as fields instead of formatting them into the event.

Example:
    log = get_logger("raft").bind(shard=3)
    log.info("became leader", term=7)
"""

from __future__ import annotations

import json
import logging
import os
import socket
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from typing import BinaryIO, cast

import structlog
from structlog.typing import EventDict, FilteringBoundLogger, WrappedLogger

from kvnode.config.settings import Log
from kvnode.observability.span_context import CURRENT_SPAN
from kvnode.observability.systemd_journal import is_journal, priority

__all__ = ["FilteringBoundLogger", "configure_logging", "get_logger", "set_level"]

_LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}
_FIRST = ("timestamp", "level", "node", "event")


_Render = Callable[[WrappedLogger, str, EventDict], bytes]


class _Logger(structlog.BoundLoggerBase):
    """The class of all loggers.

    `set_level` replaces its methods, which reaches cached loggers and keeps disabled calls nearly free.
    """


def get_logger(component: str) -> FilteringBoundLogger:
    """Return a logger that adds `component` to its lines. It may be created before `configure_logging`."""
    return cast(FilteringBoundLogger, structlog.get_logger(component=component))


def configure_logging(
    config: Log, *, node: str, stream: BinaryIO | None = None, journal: bool | None = None
) -> None:
    """Set up all logging of this process.

    Args:
        config: The level and format.
        node: The node name to add to each line.
        stream: The output. The default is standard output.
        journal: Whether the output is the systemd journal. None detects it. Lines for the journal get a
            priority prefix such as "<6>" for `journalctl -p`, and are dropped if the journal would block.
    """
    stream = sys.stdout.buffer if stream is None else stream
    journal = is_journal(stream) if journal is None else journal
    render = _render_json if config.format == "json" else _console(colors=stream.isatty())
    render = _with_priority(render) if journal else render

    def add_node(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        event.setdefault("node", node)
        return event

    def render_lost(lines: int) -> bytes:
        fields = {"timestamp": datetime.now(UTC).isoformat(), "level": "warning", "node": node}
        return render(None, "warning", {**fields, "event": "the journal lost lines", "lost": lines})

    writer = _JournalWriter(stream, render_lost) if journal else _LineWriter(stream)
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            add_node,
            add_trace,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            render,
        ],
        wrapper_class=_Logger,
        logger_factory=lambda *_arguments: writer,
        cache_logger_on_first_use=True,
    )
    logging.getLogger().handlers[:] = [_FromStandardLibrary()]
    set_level(config.level)
    logging.captureWarnings(True)
    # This logger prints each malformed `tracestate` in full, which would let any client fill the disk.
    logging.getLogger("opentelemetry.trace.span").setLevel(logging.ERROR)


def set_level(level: str) -> None:
    """Set the minimum log level of all loggers, including existing ones."""
    chosen = structlog.make_filtering_bound_logger(_LEVELS[level])
    for name, method in vars(chosen).items():
        if not name.startswith("__"):
            setattr(_Logger, name, method)
    logging.getLogger().setLevel(_LEVELS[level])


def add_trace(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Add the current trace and span ids to an event, so that the logs of all nodes can be correlated."""
    span = CURRENT_SPAN.get()
    if span is not None:
        event.setdefault("trace_id", span.trace_id)
        event.setdefault("span_id", span.span_id)
    return event


def _render_json(_logger: WrappedLogger, _method: str, event: EventDict) -> bytes:
    ordered = {**{name: event.pop(name) for name in _FIRST if name in event}, **event}
    line = json.dumps(ordered, default=_json_default, ensure_ascii=False, separators=(",", ":"))
    return line.encode("utf-8", "backslashreplace")


def _json_default(value: object) -> object:
    """Convert a value that JSON cannot encode. Sets are sorted to make the output deterministic."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).decode("utf-8", "backslashreplace")
    if isinstance(value, set | frozenset):
        return sorted(map(str, value))
    return str(value)


def _console(*, colors: bool) -> _Render:
    renderer = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=structlog.dev.plain_traceback)

    def render(logger: WrappedLogger, method: str, event: EventDict) -> bytes:
        return renderer(logger, method, event).encode("utf-8", "backslashreplace")

    return render


def _with_priority(render: _Render) -> _Render:
    def prefixed(logger: WrappedLogger, method: str, event: EventDict) -> bytes:
        prefix = priority(event.get("level", "")).encode()
        # Prefix every line, because a line without a prefix would get the stream's default priority.
        return b"\n".join(prefix + line for line in render(logger, method, event).split(b"\n"))

    return prefixed


class _LineWriter:
    """A thread-safe writer of whole lines."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._lock = threading.Lock()

    def msg(self, line: bytes) -> None:
        try:
            with self._lock:
                self._stream.write(line + b"\n")
                self._stream.flush()
        except OSError, ValueError:
            # The reader is gone or the stream is closed, so the error cannot be reported.
            pass

    debug = info = warning = warn = error = err = critical = fatal = exception = log = msg


class _JournalWriter(_LineWriter):
    """A writer of whole lines to the systemd journal that never blocks.

    The journal's disk may hang while the node's disk is healthy. Lines that the journal does not accept are
    dropped, and their number is logged once it accepts lines again.
    """

    def __init__(self, stream: BinaryIO, render_lost: Callable[[int], bytes]) -> None:
        self._socket = socket.socket(fileno=os.dup(stream.fileno()))
        self._lock = threading.Lock()
        self._render_lost = render_lost
        self._rest = b""
        """The unsent remainder of a partially written line, which must be sent first."""
        self._lost = 0

    def msg(self, line: bytes) -> None:
        with self._lock:
            if self._lost and self._send(self._render_lost(self._lost) + b"\n"):
                self._lost = 0
            if self._lost or not self._send(line + b"\n"):
                self._lost += 1

    debug = info = warning = warn = error = err = critical = fatal = exception = log = msg

    def _send(self, line: bytes) -> bool:
        """Return True if the journal accepted at least the start of the line."""
        self._rest = self._rest[self._push(self._rest) :] if self._rest else b""
        if self._rest or not (taken := self._push(line)):
            return False
        self._rest = line[taken:]
        return True

    def _push(self, data: bytes) -> int:
        try:
            return self._socket.send(data, socket.MSG_DONTWAIT)
        except OSError:  # The journal's queue is full, or the journal is gone.
            return 0


class _FromStandardLibrary(logging.Handler):
    """Forwards records of the `logging` module, such as those of grpc and asyncio, to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            level = min((number for number in _LEVELS.values() if number >= record.levelno), default=50)
            if _is_send_to_closed_call(record):
                get_logger(record.name).debug(record.getMessage())
            else:
                get_logger(record.name).log(level, record.getMessage(), exc_info=record.exc_info)
        except Exception:
            self.handleError(record)


def _is_send_to_closed_call(record: logging.LogRecord) -> bool:
    """Return True if grpcio reports that it could not respond because the client has disconnected.

    grpcio ignores that failure if it has already noticed the closed call, and otherwise logs it as an error
    with a traceback. The exception's class is private. With another message, the same class reports a misuse
    of the API, which stays an error.
    """
    error = record.exc_info[1] if record.exc_info else None
    return type(error).__name__ == "ExecuteBatchError" and str(error).startswith('Failed "execute_batch"')
