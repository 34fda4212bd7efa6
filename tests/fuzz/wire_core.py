"""Feeds bytes in chunks of any size to a kvwire connection core, and returns an outcome to compare."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvwire.core.connection import Connection
from kvwire.core.headers import RequestHeaders
from kvwire.core.message_queue import MessageQueue
from kvwire.server.connection import ServerConnection
from tests.fuzz.wire_bench import MESSAGE_BYTES_MAX, STREAMS_MAX, check
from tests.fuzz.wire_corpus import TO_SERVER
from tests.support import wire_cores as cores

CALLS = 10


class Outcome(NamedTuple):
    """The results that must not depend on how the input was split into chunks."""

    closed: str | None
    output: bytes
    delivered: list[tuple[int, bytes]]
    held: int
    streams: list[int]


class EchoStream(cores.ServedStream):
    """A server stream that echoes each message, but never reads if its id is a multiple of five."""

    def __init__(
        self, connection: ServerConnection, stream_id: int, delivered: list[tuple[int, bytes]]
    ) -> None:
        super().__init__(connection, stream_id, MESSAGE_BYTES_MAX)
        self._delivered = delivered

    def on_request(self, head: RequestHeaders, ended: bool) -> None:
        super().on_request(head, ended)
        self.send_headers()
        if ended:
            self.send_trailers()

    def on_message(self, compressed: int, message: bytes) -> None:
        super().on_message(compressed, message)
        self._delivered.append((self.id, message))
        if self.id % 5 and not self.is_closed:
            _read(self.request_queue)
            self.send(message)

    def on_end(self) -> None:
        super().on_end()
        self.send_trailers()


class ReadingCaller(cores.FakeCall):
    """A client call that reads each response immediately."""

    def __init__(self, delivered: list[tuple[int, bytes]]) -> None:
        super().__init__()
        self._delivered = delivered

    def on_message(self, compressed: int, message: bytes) -> None:
        super().on_message(compressed, message)
        assert self.stream is not None
        self._delivered.append((self.stream.id, message))
        assert self.request_queue is not None
        _read(self.request_queue)


def _read(request_queue: MessageQueue) -> None:
    while not request_queue.is_empty:
        reading = request_queue.get()
        try:
            reading.send(None)
            reading.send(None)  # The first step may only have yielded to other tasks.
        except StopIteration:
            pass


def play(direction: bytes, data: bytes, sizes: Sequence[int]) -> Outcome:
    """Feed `data` to a new core in chunks whose sizes cycle through `sizes`, and return the outcome."""
    delivered: list[tuple[int, bytes]] = []
    output = b""
    core: Connection[Any]
    if direction == TO_SERVER:
        core, _ = cores.server_core(
            streams_max=STREAMS_MAX,
            accept=lambda connection, stream_id: EchoStream(connection, stream_id, delivered),
        )
    else:
        core = client = cores.client_core()
        for _ in range(CALLS):
            stream = ReadingCaller(delivered).begin(client, MESSAGE_BYTES_MAX)
            stream.send(b"request", ends=stream.id % 4 == 1)
    at = 0
    for size in itertools.cycle(sizes):
        cores.feed(core, data[at : at + size], 0.0)
        check(core)
        output += cores.take_output(core)
        at += size
        if at >= len(data):
            break
    return Outcome(core.closed, output, delivered, core.buffered_bytes, sorted(core.streams))
