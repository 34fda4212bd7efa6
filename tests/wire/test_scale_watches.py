"""Tests with many streams, many connections and stalled readers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import resource
from collections.abc import AsyncIterator, Iterator

import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import eventually, takes
from tests.wire.frames import data, message, request, window_update
from tests.wire.pairs import GRPCIO, Rig, Wire, collect, path, soon
from tests.wire.pubsub_service import PubSubService, pubsub_process
from tests.wire.serving import served

WATCHES = 500
PUBLISHED = [b"notice %d" % number for number in range(5)] + [b"END"]
CONNECTIONS = {"grpcio": 500, "kvwire": 2_000}
CONNECTION_KIB_MAX = {"grpcio": 64, "kvwire": 32}
"""The memory that an idle connection may cost a server, in KiB."""
MIB = 1 << 20


@pytest.mark.slow
async def test_hundreds_of_watches_receive_every_message_in_order(rig: Rig) -> None:
    """Unary calls on the same channel keep working, and all handlers end with their streams."""
    pubsub = PubSubService()
    channel = rig.connect(await rig.serve(pubsub.handler()))
    echo = channel.unary_unary(path("Echo"))
    publish = channel.unary_unary(path("Publish"))
    watches = [aiter(channel.unary_stream(path("Watch"))(b"")) for _ in range(WATCHES)]
    firsts = await soon(asyncio.gather(*map(anext, watches)))
    assert (firsts, pubsub.watching) == ([b""] * WATCHES, WATCHES)
    reading = asyncio.gather(*map(collect, watches))
    for published in PUBLISHED:
        await soon(publish(published))
        assert await soon(echo(b"beside")) == b"beside"
    assert await soon(reading) == [PUBLISHED] * WATCHES
    await eventually(lambda: not pubsub.watching)


@contextlib.asynccontextmanager
async def stalled(address: str, stall: str) -> AsyncIterator[raw.Peer]:
    """Open a watch whose client stops consuming, by exhausting its window or by not reading its socket."""
    window = h2.WINDOW if stall == "window" else 256 * MIB
    async with raw.connect(address, settings={h2.INITIAL_WINDOW_SIZE: window}) as peer:
        peer.refills = False
        await peer.send(window_update(0, 1024 * MIB), request(1, path("Watch")), data(1, message(), end=True))
        await peer.take(h2.DATA, 1)
        if stall == "socket":
            await peer.stop_reading()
        yield peer


def received(peer: raw.Peer) -> int:
    """Return the number of DATA bytes received on the stalled stream."""
    return sum(len(frame.payload) for frame in peer.seen if frame.type == h2.DATA and frame.stream == 1)


@pytest.mark.parametrize("stall", ["window", "socket"])
async def test_stalled_watcher_does_not_slow_down_others(server_wire: Wire, stall: str) -> None:
    pubsub = PubSubService()
    async with served(server_wire, pubsub.handler()) as address, stalled(address, stall) as peer:
        channel = server_wire.insecure_channel(address)
        try:
            publish, echo = channel.unary_unary(path("Publish")), channel.unary_unary(path("Echo"))
            watch = channel.unary_stream(path("Watch"))(b"")
            assert await soon(watch.read()) == b""
            for number in range(40):
                published = b"%d" % number + bytes(200_000)
                await soon(publish(published))
                assert await soon(watch.read()) == published
                with takes(0):
                    assert await soon(echo(b"x")) == b"x"
            if stall == "window":
                # The stalled stream's own connection serves calls, too.
                assert (await peer.call(3, path("Echo"), b"beside")).messages == [b"beside"]
                assert (
                    sum(
                        len(frame.payload)
                        for frame in peer.seen
                        if frame.type == h2.DATA and frame.stream == 1
                    )
                    <= h2.WINDOW
                )
            watch.cancel()
        finally:
            await channel.close()
        # The stalled client has lost no data.
        if stall == "socket":
            peer.resume_reading()
            assert await peer.until(lambda: received(peer) >= 8_000_000 or None)


@contextlib.contextmanager
def open_file_limit(count: int) -> Iterator[None]:
    """Raise the open file limit of this process and its children to at least `count`."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard == resource.RLIM_INFINITY or hard >= count, (
        f"the test needs {count} open files; raise `ulimit -Hn` from {hard}"
    )
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
@pytest.mark.usefixtures("real_clock")
async def test_thousands_of_connections_are_served(server_wire: Wire) -> None:
    """Each connection makes two calls, a later client is also served, and memory use stays low."""
    connections = CONNECTIONS[server_wire.name]
    with open_file_limit(connections + 500):
        async with pubsub_process(server_wire) as server, contextlib.AsyncExitStack() as stack:
            async with raw.connect(server.target) as warm:
                assert (await warm.call(1, path("Echo"), b"x")).status == 0
            before = server.rss_kib
            peers: list[raw.Peer] = []
            for _ in range(connections // 100):
                peers += await asyncio.gather(
                    *(stack.enter_async_context(raw.connect(server.target)) for _ in range(100))
                )
            # A grpcio server cancels calls when thousands arrive at once.
            at_once = 100 if server_wire.name == GRPCIO else connections
            for stream, at in itertools.product((1, 3), range(0, connections, at_once)):
                asked = peers[at : at + at_once]
                answers = await asyncio.gather(*(peer.call(stream, path("Echo"), b"x") for peer in asked))
                assert [answer.messages for answer in answers] == [[b"x"]] * len(asked)
            async with raw.connect(server.target) as late:
                assert (await late.call(1, path("Echo"), b"x")).messages == [b"x"]
            assert (server.rss_kib - before) / connections <= CONNECTION_KIB_MAX[server_wire.name]
