"""Limits the memory of large responses that are being built or that their clients have not read yet.

Invariant 15: a response gets room if it fits into `limits.RESPONSES_SIZE_BYTES_MAX`. Beyond that limit, it
gets room only if its connection holds little else, so a client that does not read delays only itself.

Many connections could still fill the memory. At twice the limit, a capped pool therefore has room only for
users who have no other response, and cancels the responses on connections that their clients do not read.
An anonymous connection counts as a user, but only while few connections hold responses.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, Protocol

from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_event
from kvnode.types import Seconds

STALL_INTERVAL: Seconds = 1.0
PROGRESS_BYTES_MIN: Final = 16 * 1024
"""A connection is stalled if its client reads fewer bytes than this in `STALL_INTERVAL`.

Its responses take turns, so a single one may make no progress for longer.
"""
ANONYMOUS_CONNECTIONS_MAX: Final = 16
"""The connections with responses at which a full pool has no room for a further anonymous one."""


class Sender(Protocol):
    """A call whose response waits in the transport."""

    @property
    def connection_progress_bytes(self) -> int: ...
    def discard_response(self) -> None: ...


class ResponseMemory:
    """The large responses of one node's unary calls, or those of its watch streams."""

    def __init__(self, loop: asyncio.AbstractEventLoop, is_capped: bool) -> None:
        self._loop = loop
        self._is_capped = is_capped
        self.total = 0
        self._by_connection = Counter[str]()
        self._by_user = Counter[str]()
        self._waiting: dict[str, dict[Claim, tuple[int, Callable[[], None]]]] = {}
        """The wanted size and the callback of each waiting claim, by connection."""
        self._sending: dict[Claim, tuple[Sender, int]] = {}
        """The responses in the transport, with their connection's progress at the last check."""
        self._is_scheduled = False
        self._is_checking = False

    def has_room(self, claim: Claim, size_bytes: int) -> bool:
        """Return True if the claim may grow to this size. A new claim does not overtake waiting ones."""
        return bool(claim.size_bytes or claim.connection not in self._waiting) and self._fits(
            claim, size_bytes
        )

    def _fits(self, claim: Claim, size_bytes: int) -> bool:
        own = claim.size_bytes
        others = self.total - own
        if others + size_bytes <= limits.RESPONSES_SIZE_BYTES_MAX:
            return True
        if self._by_connection[claim.connection] - own > limits.RESPONSES_SIZE_BYTES_MAX // 16:
            return False
        if not self._is_capped or others < 2 * limits.RESPONSES_SIZE_BYTES_MAX:
            return True
        if not self._is_checking:
            self._is_checking = True
            self._sending = {
                each: (sender, sender.connection_progress_bytes)
                for each, (sender, _) in self._sending.items()
            }
            self._loop.call_later(STALL_INTERVAL, self._discard_stalled, list(self._sending))
        if claim.user:
            return self._by_user[claim.user] == own
        other_connections = len(self._by_connection) - bool(own)
        return self._by_connection[claim.connection] == own and other_connections < ANONYMOUS_CONNECTIONS_MAX

    def _discard_stalled(self, claims: list[Claim]) -> None:
        self._is_checking = False
        for claim in claims:
            if claim in self._sending:
                sender, before = self._sending[claim]
                if sender.connection_progress_bytes - before < PROGRESS_BYTES_MIN:
                    sender.discard_response()
        self._schedule()

    def resize(self, claim: Claim, size_bytes: int) -> None:
        """Count the claim with this size, whether or not it fits."""
        change = size_bytes - claim.size_bytes
        claim.size_bytes = size_bytes
        self.total += change
        for counts, name in ((self._by_connection, claim.connection), (self._by_user, claim.user)):
            counts[name] += change
            if not counts[name]:
                del counts[name]
        if change < 0:
            self._schedule()

    def enqueue(self, claim: Claim, size_bytes: int, on_room: Callable[[], None]) -> None:
        """Give the claim this size when it fits, and then call `on_room`. Connections take turns."""
        self._waiting.setdefault(claim.connection, {})[claim] = (size_bytes, on_room)
        self._schedule()

    def on_sending(self, claim: Claim, sender: Sender) -> None:
        """Record that the claim's response waits in the transport."""
        self._sending[claim] = (sender, 0)

    def remove(self, claim: Claim) -> None:
        """Free the claim's room, and end its wait."""
        self.resize(claim, 0)
        self._sending.pop(claim, None)
        queue = self._waiting.get(claim.connection, {})
        if queue.pop(claim, None) is not None:
            if not queue:
                del self._waiting[claim.connection]
            self._schedule()

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._grant)

    def _grant(self) -> None:
        """Give room to all claims that fit, because every new read behind a waiting one runs twice."""
        self._is_scheduled = False
        turns = deque(self._waiting.items())
        while turns:
            connection, queue = turns.popleft()
            claim, (size_bytes, on_room) = next(iter(queue.items()))
            if self._fits(claim, size_bytes):
                del queue[claim], self._waiting[connection]
                if queue:
                    self._waiting[connection] = queue
                    turns.append((connection, queue))
                self.resize(claim, size_bytes)
                on_room()


def _counted(size_bytes: int) -> int:
    """Return the size that a response counts as. A single huge one must not use up a capped pool."""
    if size_bytes <= limits.RESPONSE_SIZE_BYTES_FREE:
        return 0
    return min(size_bytes, limits.RESPONSES_SIZE_BYTES_MAX)


class Claim:
    """The room of one call or stream. `connection` is the client's address, and `user` may be empty."""

    def __init__(self, memory: ResponseMemory, user: str, connection: str) -> None:
        self._memory = memory
        self.user = user
        self.connection = connection
        self.size_bytes = 0

    def grow(self, size_bytes: int) -> bool:
        """Make the claim cover a response of this size. Return False if there is no room."""
        counted = _counted(size_bytes)
        if counted > self.size_bytes:
            if not self._memory.has_room(self, counted):
                return False
            self._memory.resize(self, counted)
        return True

    def set(self, size_bytes: int) -> None:
        """Count a response of this size, whether or not there is room."""
        if (counted := _counted(size_bytes)) != self.size_bytes:
            self._memory.resize(self, counted)

    async def wait(self, size_bytes: int, context: RequestContext) -> None:
        """Park the request until the claim covers this size. Raise `Overloaded` at its deadline."""
        has_room = asyncio.Event()
        self.release()
        with context.long_wait:
            self._memory.enqueue(self, _counted(size_bytes), has_room.set)
            await wait_for_event(has_room, context.deadline)
        if not has_room.is_set():
            raise no_room()

    def keep_for(self, sender: Sender) -> None:
        """Record that the response waits in the transport, which calls `release` afterwards."""
        self._memory.on_sending(self, sender)

    def release(self, _: object = None) -> None:
        """Free the room, and stop waiting for more."""
        self._memory.remove(self)


class StreamClaim(Claim):
    """The room of a stream, which learns the size of its responses only by producing them."""

    def __init__(self, memory: ResponseMemory, user: str, connection: str, wake: Callable[[], None]) -> None:
        super().__init__(memory, user, connection)
        self._wake: Callable[[], None] | None = wake

    def may_produce(self) -> bool:
        """Return True if the stream may produce responses now. Otherwise `wake` is called when it may."""
        if self._wake is None or self.size_bytes or self._memory.has_room(self, 0):
            return True
        self._memory.enqueue(self, limits.RESPONSES_SIZE_BYTES_MAX // 8, self._wake)
        return False

    def on_produced(self, responses: list[bytes]) -> None:
        """Count the responses until the stream calls `set(0)`."""
        if self._wake is not None:
            self.set(sum(map(len, responses)))

    def close(self) -> None:
        """Free the room. The stream's last responses neither wait nor count."""
        self._wake = None
        self.release()


def no_room() -> Overloaded:
    """Return the error for a read whose response has found no room."""
    return Overloaded(
        f"the node holds more than {limits.RESPONSES_SIZE_BYTES_MAX} bytes of responses that clients have "
        "not read yet; read the earlier responses, and try again"
    )
