"""Tests of relay streams over loopback, for every pair of client and server gRPC implementations."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import pytest

import kvwire
from kvcommon.credentials import Credentials
from kvcommon.transport import TRANSPORTS
from kvnode import limits
from kvnode.api.listener import SERVER_OPTIONS
from kvnode.api.peer_service import PeerService
from kvnode.api.validation.malformed import DecodingServer
from kvnode.errors import NotLeader, Unavailable
from kvnode.memory_budget import MemoryBudget
from kvnode.peer import grpc_transport
from kvnode.peer.grpc_transport import GrpcTransport
from tests.support.relay_pair import Caller, Peer
from tests.wire.tcp_proxy import proxied

SERVERS: dict[str, Any] = {"kvwire": kvwire.server, "grpcio": grpc.aio.server}
NEW_CREDENTIALS = Credentials(token=f"kvt_{'a' * 12}_{'b' * 64}")

pytestmark = pytest.mark.parametrize("pair", list(itertools.product(TRANSPORTS, SERVERS)), ids="-to-".join)


class Link(Caller):
    """Node "a" with a real transport to the real server of node "b"."""

    def __init__(self, client: str, server: str) -> None:
        self.peer = Peer("b")
        endpoint: Any = self.peer
        self.service = PeerService(endpoint, MemoryBudget())
        self.server = SERVERS[server](options=SERVER_OPTIONS)
        self.service.add_to(DecodingServer(self.server))
        if server == "kvwire":
            for service, handlers in self.service.inline_handlers().items():
                self.server.add_inline_handlers(service, handlers)
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.transport = GrpcTransport(
            {"b": f"127.0.0.1:{self.port}"}, client, asyncio.get_running_loop(), 30.0
        )
        super().__init__(self.transport)

    async def start(self, *requests: bytes) -> None:
        """Make calls, and wait until they run on the peer."""
        for request in requests:
            self.call(request)
        await until(lambda: requests[-1] in self.peer.calls)

    async def start_on_another_connection(self, earlier: bytes) -> bytes:
        """Make calls until one uses another connection than the call `earlier`, and return its request."""
        async with asyncio.timeout(30):
            while True:
                request = b"call %d" % len(self.peer.started)
                await self.start(request)
                if self.peer.calls[request].peer != self.peer.calls[earlier].peer:
                    return request

    async def outcome(self, request: bytes) -> Any:
        """Wait for the outcome of a call."""
        await until(lambda: request in self.outcomes)
        return self.outcomes[request]


async def until(condition: Callable[[], object]) -> None:
    """Wait until `condition()` is true. The timeout is shorter than that of a call."""
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)


@asynccontextmanager
async def linked(pair: tuple[str, str]) -> AsyncIterator[Link]:
    """Start the server, and yield a link to it."""
    link = Link(*pair)
    await link.server.start()
    try:
        yield link
    finally:
        await link.transport.close()
        await link.server.stop(None)


async def test_results_errors_and_cancellations_reach_the_other_side(pair: tuple[str, str]) -> None:
    async with linked(pair) as link:
        cancelled = link.call(b"cancelled")
        await link.start(b"slow", b"fast")
        link.peer.calls[b"fast"].respond(b"done")
        assert await link.outcome(b"fast") == b"done"
        cancelled.cancel()
        link.peer.calls[b"slow"].fail(NotLeader("not me", leader="c:1"))
        assert (await link.outcome(b"slow")).metadata["leader"] == "c:1"
        await until(lambda: link.peer.cancelled == [b"cancelled"])


async def test_blocked_calls_do_not_delay_other_calls(pair: tuple[str, str]) -> None:
    """More calls are blocked than one connection has streams (invariant 21)."""
    async with linked(pair) as link:
        await link.start(*(b"%d" % number for number in range(1_100)))
        await link.start(b"other")
        link.peer.calls[b"other"].respond(b"done")
        assert await link.outcome(b"other") == b"done"


async def test_calls_and_results_of_one_iteration_may_exceed_the_message_limit(pair: tuple[str, str]) -> None:
    size = limits.REQUEST_SIZE_BYTES_MAX
    requests = [bytes([number]) * size for number in range(limits.PEER_MESSAGE_SIZE_BYTES_MAX // size + 1)]
    async with linked(pair) as link:
        await link.start(*requests)
        for request in requests:
            link.peer.calls[request].respond(request)
        assert [await link.outcome(request) == request for request in requests] == [True] * len(requests)


async def test_call_to_a_peer_that_is_not_listening_is_refused(pair: tuple[str, str]) -> None:
    async with linked(pair) as link:
        await link.server.stop(None)
        for request in (b"first", b"during the reconnect backoff"):
            link.call(request)
            await link.outcome(request)
            assert link.is_refused(request)


async def test_running_call_is_lost_and_cancelled_when_the_server_is_killed(pair: tuple[str, str]) -> None:
    async with linked(pair) as link:
        await link.start(b"running")
        await link.server.stop(None)
        assert (await link.outcome(b"running")).lost
        assert not link.is_refused(b"running")
        await until(lambda: link.peer.cancelled == [b"running"])
        link.call(b"later")
        await link.outcome(b"later")
        assert link.is_refused(b"later")


@pytest.mark.parametrize("reason", ["stopping", "peer removed"])
async def test_closing_the_connection_fails_and_cancels_its_calls(pair: tuple[str, str], reason: str) -> None:
    async with linked(pair) as link:
        await link.start(b"running")
        if reason == "stopping":
            await link.transport.close()
        else:
            link.transport.set_peers({})
        await link.outcome(b"running")
        assert not link.is_refused(b"running")
        await until(lambda: link.peer.cancelled == [b"running"])


async def test_stopping_peer_answers_running_calls_and_ends_the_stream(pair: tuple[str, str]) -> None:
    """An open stream would keep the server from stopping before the end of its grace period."""
    async with linked(pair) as link:
        await link.start(b"running")
        link.service.end_streams()
        link.call(b"new")
        assert type(await link.outcome(b"new")) is Unavailable
        link.peer.calls[b"running"].respond(b"done")
        assert await link.outcome(b"running") == b"done"
        await asyncio.wait_for(link.server.stop(60), 30)
        assert link.peer.started == [b"running"]


@pytest.mark.slow
async def test_call_in_flight_survives_new_credentials(pair: tuple[str, str]) -> None:
    async with linked(pair) as link:
        await link.start(b"old")
        link.transport.use(NEW_CREDENTIALS)
        for request in (await link.start_on_another_connection(b"old"), b"old"):
            link.peer.calls[request].respond(b"done")
            assert await link.outcome(request) == b"done"


async def test_old_connection_takes_calls_until_the_one_with_new_credentials_is_ready(
    pair: tuple[str, str],
) -> None:
    """A busy peer may need several attempts to complete a handshake. No call may be refused meanwhile."""
    async with linked(pair) as link, proxied(link) as proxy:
        link.transport.set_peers({"b": proxy.target})
        await link.start(b"before")
        proxy.hold()
        link.transport.use(NEW_CREDENTIALS)
        await until(lambda: proxy.connections > 1)
        await link.start(b"during")
        assert link.peer.calls[b"during"].peer == link.peer.calls[b"before"].peer
        proxy.release()
        await link.start_on_another_connection(b"before")


async def test_old_connection_is_replaced_even_if_the_new_one_never_becomes_ready(
    pair: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old credentials may trust a peer that the new ones reject."""
    monkeypatch.setattr(grpc_transport, "RECONNECT_WAIT_MAX", 0.01)
    async with linked(pair) as link, proxied(link) as proxy:
        link.transport.set_peers({"b": proxy.target})
        await link.start(b"before")
        stream = link.transport.open_relay("b", False, lambda _: None, lambda _: None)
        proxy.hold()
        link.transport.use(NEW_CREDENTIALS)
        await until(lambda: stream.is_retired)
        stream.close()


@pytest.mark.parametrize("rejected_by", ["caller", "peer"])
async def test_no_call_starts_between_nodes_that_reject_each_other(
    pair: tuple[str, str], rejected_by: str
) -> None:
    async with linked(pair) as link:
        if rejected_by == "caller":
            link.headers.uids["b"] = "another-disk"
        else:
            link.peer.headers.uids["a"] = "another-disk"
        link.call(b"1")
        assert "lost its disk" in str(await link.outcome(b"1"))
        assert (link.is_refused(b"1"), link.peer.started) == (True, [])
