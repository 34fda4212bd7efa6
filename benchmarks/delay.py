"""A TCP proxy that adds a constant delay, and so emulates the links between the nodes of any system.

It needs neither root nor the kernel's netem module. It runs in its own process and waits with select(),
because the timers of asyncio are too coarse for a delay of one millisecond.
"""

from __future__ import annotations

import multiprocessing
import select
import socket
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

CHUNK_SIZE_BYTES = 65_536


@contextmanager
def delayed(targets: Sequence[str], round_trip_ms: float) -> Iterator[list[str]]:
    """Yield an address for each target, through which a round trip to it takes `round_trip_ms` longer.

    Without a delay there is no proxy, and the addresses are those of the targets.
    """
    if not round_trip_ms:
        yield list(targets)
        return
    listeners = {socket.create_server(("127.0.0.1", 0)): target for target in targets}
    addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    # gRPC's threads do not survive a fork.
    proxy = multiprocessing.get_context("spawn").Process(
        target=_forward, args=(listeners, round_trip_ms / 2_000), daemon=True
    )
    proxy.start()
    for listener in listeners:
        listener.close()
    try:
        yield addresses
    finally:
        proxy.kill()
        proxy.join()


def _forward(listeners: dict[socket.socket, str], delay_s: float) -> None:
    """Forward every chunk, and the end of every connection, `delay_s` seconds after its arrival."""
    sinks: dict[socket.socket, socket.socket] = {}
    in_flight: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        readable, _, _ = select.select([*listeners, *sinks], [], [], timeout)
        due_at = time.monotonic() + delay_s
        for source in readable:
            if source in listeners:
                sinks |= _accept(source, listeners[source])
                continue
            chunk = b""
            with suppress(ConnectionError):
                chunk = source.recv(CHUNK_SIZE_BYTES)
            in_flight.append((due_at, sinks[source] if chunk else sinks.pop(source), chunk))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, sink, chunk = in_flight.popleft()
            if chunk:
                with suppress(OSError):
                    sink.sendall(chunk)
            else:
                if source_of_sink := sinks.pop(sink, None):
                    source_of_sink.close()
                sink.close()


def _accept(listener: socket.socket, target: str) -> dict[socket.socket, socket.socket]:
    """Connect a caller to `target`, and return the sink of each socket. The target may be down."""
    near, _ = listener.accept()
    host, _, port = target.rpartition(":")
    try:
        far = socket.create_connection((host, int(port)))
    except ConnectionError:
        near.close()
        return {}
    for end in (near, far):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {near: far, far: near}
