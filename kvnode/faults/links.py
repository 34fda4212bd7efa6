"""Decides which messages the injected link faults drop, and delays the others.

The faults of a link add up: a message is dropped if any fault drops it, and is delayed by the sum of their
delays. A delay ends early when a fault of that link ends.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Hashable, Mapping

from kvapi.v1 import fault_pb2
from kvcommon.futures import shield
from kvnode.codec.messages import AppendRequest, HeartbeatRequest
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.timeouts import Timer
from kvnode.runtime.waiters import resolve
from kvnode.types import NodeName, Seconds

Direction = fault_pb2.LinkDirection
IN = fault_pb2.LINK_DIRECTION_IN
OUT = fault_pb2.LINK_DIRECTION_OUT
BOTH_WAYS = (fault_pb2.LINK_DIRECTION_UNSPECIFIED, fault_pb2.LINK_DIRECTION_BOTH)
ORDERED = (HeartbeatRequest, AppendRequest)
"""The request types that must arrive in the order in which they were sent (see `peer.transport`)."""
KEEPALIVE_TIMEOUT: Seconds = 15.0
"""The time after which gRPC's keepalive closes a silent connection (see `peer.grpc_transport`)."""


class Links:
    """The active faults of all links between this node and its peers."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        self.loop = loop
        self._rng = rng
        self._faults: Mapping[str, fault_pb2.LinkFault] = {}
        self._waiting: dict[asyncio.Future[None], NodeName] = {}
        self._carried = BackgroundTasks(loop)

    def set(self, faults: Mapping[str, fault_pb2.LinkFault]) -> None:
        """Replace the active faults, keyed by id, and release the messages delayed on a healed link."""
        ended = [fault.peer for fault_id, fault in self._faults.items() if fault_id not in faults]
        self._faults = faults
        for future, peer in list(self._waiting.items()):
            if "" in ended or peer in ended:
                resolve(future, None)

    def _matching_faults(self, peer: NodeName, direction: Direction) -> list[fault_pb2.LinkFault]:
        return [
            fault
            for fault in self._faults.values()
            if fault.peer in ("", peer) and (fault.direction == direction or fault.direction in BOTH_WAYS)
        ]

    def is_partitioned(self, peer: NodeName, direction: Direction) -> bool:
        """Return True if a fault drops all messages in this direction."""
        return any(fault.loss >= 1 for fault in self._matching_faults(peer, direction))

    def sample_delay(self, peer: NodeName, direction: Direction) -> Seconds | None:
        """Return a random delay for one message, or None if the message is dropped."""
        delay_ms = 0.0
        for fault in self._matching_faults(peer, direction):
            if self._rng.random() < fault.loss:
                return None
            delay_ms += fault.delay_ms + self._rng.random() * fault.jitter_ms
        return delay_ms / 1000

    def carry(self, peer: NodeName, direction: Direction, deliver: Callable[[], None]) -> bool:
        """Call `deliver` after one message's injected delay, or never if the message is dropped.

        Return True if the message was delivered at once.
        """
        delay = self.sample_delay(peer, direction)
        if delay == 0:
            deliver()
        elif delay is not None:
            self._carried.start(self._deliver_after(peer, delay, deliver), f"delay a message of {peer}")
        return delay == 0

    async def _deliver_after(self, peer: NodeName, delay: Seconds, deliver: Callable[[], None]) -> None:
        await self.wait(peer, delay)
        deliver()

    async def wait(self, peer: NodeName, delay: Seconds) -> None:
        """Wait for `delay` seconds, or until a fault of the link to `peer` ends."""
        future: asyncio.Future[None] = self.loop.create_future()
        self._waiting[future] = peer
        try:
            with Timer(self.loop, self.loop.time() + delay, resolve, future, None):
                await future
        finally:
            del self._waiting[future]


class OrderedDelays:
    """Keeps the messages of each lane in FIFO order, even if their delays differ."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._last: dict[Hashable, asyncio.Future[None]] = {}

    def is_free(self, lane: Hashable) -> bool:
        """Return True if no message is waiting in the lane."""
        return lane not in self._last

    def enter(self, lane: Hashable) -> DelaySlot:
        """Return a slot at the end of the lane."""
        left: asyncio.Future[None] = self._loop.create_future()
        slot = DelaySlot(self._last.get(lane), left)
        self._last[lane] = left
        left.add_done_callback(lambda done: self._last.pop(lane) if self._last.get(lane) is done else None)
        return slot


class DelaySlot:
    """A message's position in a lane. The owner must call `leave`, even after an error."""

    def __init__(self, before: asyncio.Future[None] | None, left: asyncio.Future[None]) -> None:
        self._before = before
        self._left = left

    async def wait(self) -> None:
        """Wait until all earlier messages have left the lane."""
        if self._before is not None:
            await shield(self._before)

    def leave(self) -> None:
        """Release the next message in a later loop iteration, once all earlier messages have left too."""
        if self._before is None or self._before.done():
            resolve(self._left, None)
        else:
            self._before.add_done_callback(lambda done: resolve(self._left, None))
