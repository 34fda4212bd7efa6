"""A peer endpoint wrapper that drops or delays incoming requests according to the injected faults.

A dropped request is never handled, and the peer sees no response. On a stream it blocks the later requests,
like a lost TCP segment, until the peer abandons the stream or the fault ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import HeartbeatRequest, RelayRequest
from kvnode.errors import KvnodeError, Unavailable
from kvnode.faults.links import IN, KEEPALIVE_TIMEOUT, ORDERED, Links, OrderedDelays
from kvnode.peer.header import header_of
from kvnode.peer.transport import OnRelayResponse, PeerEndpoint, RelayReceiver


class FaultyEndpoint:
    """A `PeerEndpoint` that applies injected link faults and delegates to another endpoint."""

    def __init__(self, endpoint: PeerEndpoint, links: Links) -> None:
        self._endpoint = endpoint
        self._links = links
        self._ordered = OrderedDelays(links.loop)

    async def handle(self, request: Any) -> Any:
        """Handle a request after the injected delay, unless it is dropped."""
        sender = header_of(request).from_node
        delay = self._links.sample_delay(sender, IN)
        if delay is None:
            await self._drop(request)
        lane: tuple[str, object] | None = (sender, type(request)) if type(request) in ORDERED else None
        if lane is None or (not delay and self._ordered.is_free(lane)):
            if delay:
                await self._links.wait(sender, delay)
        else:
            slot = self._ordered.enter(lane)
            try:
                if delay:
                    await self._links.wait(sender, delay)
                await slot.wait()
            finally:
                slot.leave()
        return await self._endpoint.handle(request)

    async def install_snapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse:
        """Receive a snapshot. Loss and delay apply to its first part, and a partition to every part."""
        return await self._endpoint.install_snapshot(self._parts(requests))

    def open_relay(
        self,
        peer: str,
        send: OnRelayResponse,
        end: Callable[[KvnodeError | None], None],
        is_congested: Callable[[int], bool] | None = None,
    ) -> RelayReceiver:
        """Serve a relay stream whose requests are dropped or delayed one by one."""
        return _FaultyRelayReceiver(self._endpoint.open_relay(peer, send, end, is_congested), self._links)

    async def _parts(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        first = True
        async for request in requests:
            sender = header_of(request).from_node
            delay = self._links.sample_delay(sender, IN) if first else 0.0
            if delay is None or self._links.is_partitioned(sender, IN):
                await self._drop(request)
            elif delay:
                await self._links.wait(sender, delay)
            first = False
            yield request

    async def _drop(self, request: Any) -> None:
        """Stall, then raise `Unavailable` when the fault ends or the sender must have timed out."""
        task = asyncio.current_task()
        assert task is not None
        # Retrieve the exception here, because the task's stream may be closed before it is raised.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        sender = header_of(request).from_node
        if isinstance(request, HeartbeatRequest):
            # The sender times out soon. An earlier error would give its failure detector information that a
            # silent network does not.
            await asyncio.sleep(KEEPALIVE_TIMEOUT)
        else:
            await self._links.wait(sender, KEEPALIVE_TIMEOUT)
        raise Unavailable(f"a message from {sender} was dropped by an injected fault (see kvctl fault list)")


class _FaultyRelayReceiver:
    """A `RelayReceiver` that applies injected link faults."""

    def __init__(self, receiver: RelayReceiver, links: Links) -> None:
        self._receiver = receiver
        self._links = links

    def on_request(self, request: RelayRequest) -> None:
        sender = header_of(request).from_node
        self._links.carry(sender, IN, partial(self._receiver.on_request, request))

    def drain(self) -> None:
        self._receiver.drain()

    def close(self) -> None:
        self._receiver.close()
