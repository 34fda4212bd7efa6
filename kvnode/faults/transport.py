"""A transport wrapper that drops or delays outgoing requests and their responses, as injected.

A dropped request fails as on a silent network: with `PeerUnreachable`, at its timeout or the keepalive
timeout. A dropped response fails in the same way, although the peer has handled the request. A request that
is delayed beyond its timeout is never sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from kvapi.v1 import replication_pb2
from kvcommon.watch_client import OnEnd, OnResponse, WatchStream
from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.errors import KvnodeError
from kvnode.faults.links import IN, KEEPALIVE_TIMEOUT, ORDERED, OUT, Links, OrderedDelays
from kvnode.peer.transport import (
    OnRelayEnd,
    OnRelayResponse,
    PeerUnreachable,
    PostsByCall,
    RelayStream,
    Transport,
)
from kvnode.types import NodeName, Seconds


class FaultyTransport(PostsByCall):
    """A `Transport` that applies injected link faults and delegates to another transport."""

    def __init__(self, transport: Transport, links: Links) -> None:
        super().__init__()
        self._transport = transport
        self._links = links
        self._loop = links.loop
        self._ordered = OrderedDelays(links.loop)

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        lane = (to, type(request)) if type(request) in ORDERED else None
        return await self._send_with_faults(
            to, timeout, lambda remaining: self._transport.call(to, request, remaining), lane
        )

    def open_relay(
        self, to: NodeName, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> RelayStream:
        """Open a relay stream whose messages are dropped or delayed one by one."""
        return _FaultyRelayStream(self._transport, self._links, to, is_control, on_response, on_end)

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Send a snapshot. A partition ends the stream early, and the peer discards what it received."""
        was_cut = False

        async def until_partitioned() -> AsyncIterator[replication_pb2.InstallSnapshotRequest]:
            nonlocal was_cut
            async for request in requests:
                if self._links.is_partitioned(to, OUT):
                    was_cut = True
                    return
                yield request

        async def send(remaining: Seconds) -> replication_pb2.InstallSnapshotResponse:
            response = await self._transport.install_snapshot(to, until_partitioned(), remaining)
            if was_cut:
                await self._drop(to, self._loop.time() + remaining)
            return response

        response: replication_pb2.InstallSnapshotResponse = await self._send_with_faults(to, timeout, send)
        return response

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """Open a watch stream. It stays silent after a partition, because a stream cannot have gaps."""
        was_cut = False

        def arrive(response: Any) -> None:
            nonlocal was_cut
            was_cut = was_cut or self._links.is_partitioned(to, IN) or self._links.is_partitioned(to, OUT)
            if not was_cut:
                on_response(response)

        return self._transport.watch(to, arrive, on_end)

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        self._transport.set_peers(addresses)

    async def close(self) -> None:
        await self._transport.close()

    async def _send_with_faults(
        self, to: NodeName, timeout: Seconds, send: Callable[[Seconds], Awaitable[Any]], lane: object = None
    ) -> Any:
        deadline = self._loop.time() + timeout
        await self._delay_request(to, deadline, lane)
        # No other task runs between `_delay_request` and the first step of `send`, which preserves the lane's
        # order.
        try:
            response = await send(max(0.001, deadline - self._loop.time()))
        except KvnodeError:
            await self._delay_response(to, deadline)
            raise
        await self._delay_response(to, deadline)
        return response

    async def _delay_request(self, to: NodeName, deadline: Seconds, lane: object) -> None:
        """Wait for the request's injected delay. Raises `PeerUnreachable` if the request is dropped."""
        delay = self._links.sample_delay(to, OUT)
        if delay is None:
            await self._drop(to, deadline)
        elif lane is None or (not delay and self._ordered.is_free(lane)):
            await self._wait(to, delay, deadline)
        else:
            slot = self._ordered.enter(lane)
            try:
                await self._wait(to, delay, deadline)
                async with asyncio.timeout(deadline - self._loop.time()):
                    await slot.wait()
            except TimeoutError:
                raise _unreachable(to) from None
            finally:
                slot.leave()

    async def _delay_response(self, to: NodeName, deadline: Seconds) -> None:
        """Wait for the response's injected delay. Raises `PeerUnreachable` if the response is dropped."""
        delay = self._links.sample_delay(to, IN)
        if delay is None:
            await self._drop(to, deadline)
        else:
            await self._wait(to, delay, deadline)

    async def _wait(self, to: NodeName, delay: Seconds, deadline: Seconds) -> None:
        if delay:
            await self._links.wait(to, min(delay, max(0.0, deadline - self._loop.time())))
            if self._loop.time() >= deadline:
                raise _unreachable(to)

    async def _drop(self, to: NodeName, deadline: Seconds) -> None:
        await asyncio.sleep(min(KEEPALIVE_TIMEOUT, max(0.0, deadline - self._loop.time())))
        raise _unreachable(to)


class _FaultyRelayStream:
    """A `RelayStream` that applies injected link faults."""

    def __init__(
        self,
        transport: Transport,
        links: Links,
        to: NodeName,
        is_control: bool,
        on_response: OnRelayResponse,
        on_end: OnRelayEnd,
    ) -> None:
        self._links = links
        self._to = to
        self._on_response = on_response
        self._on_end = on_end
        self._is_closed = False
        self._has_missed_response = False
        self._stream = transport.open_relay(to, is_control, self._receive, self._end)

    @property
    def is_retired(self) -> bool:
        return self._stream.is_retired

    def send(self, request: RelayRequest) -> None:
        self._links.carry(self._to, OUT, partial(self._unless_closed, self._stream.send, request))

    def close(self) -> None:
        self._is_closed = True
        self._stream.close()

    def _unless_closed(self, deliver: Callable[[Any], None], message: Any) -> None:
        if not self._is_closed:
            deliver(message)

    def _receive(self, response: RelayResponse) -> None:
        if not self._links.carry(self._to, IN, partial(self._unless_closed, self._on_response, response)):
            self._has_missed_response = True

    def _end(self, error: Exception | None) -> None:
        # An end with OK would claim that the calls without a result were never started.
        self._on_end(_unreachable(self._to) if error is None and self._has_missed_response else error)


def _unreachable(peer: NodeName) -> PeerUnreachable:
    return PeerUnreachable(f"{peer} did not respond in time: a fault is injected (see kvctl fault list)")
