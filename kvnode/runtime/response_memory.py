"""Limits the memory of large responses that are being built or that their clients have not read yet.

Invariant 15: a response gets memory if it fits into its share of the memory budget. Beyond that limit, it
gets memory only if its connection holds little else, so a client that does not read delays only itself.

Many connections could still fill the memory. At twice the limit, a pool therefore has memory only for
users who have no other response, and cancels the responses on connections that their clients do not read.
An anonymous connection counts as a user, but only while few anonymous connections hold responses. A small
budget also ends these reserves.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, Protocol

from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.stages import ADMISSION, RESPONSE_WAIT
from kvnode.runtime.next_iteration import NextIteration
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_event
from kvnode.types import Seconds

STALL_INTERVAL: Seconds = 1.0
PROGRESS_BYTES_MIN: Final = 16 * 1024
"""A connection is stalled if its client reads fewer bytes than this in `STALL_INTERVAL`.

Its responses take turns, so a single one may make no progress for longer.
"""
ANONYMOUS_CONNECTIONS_MAX: Final = 16
"""The anonymous connections with responses at which a full pool has no memory for a further one."""


class Sender(Protocol):
    """The transport's side of a call."""

    @property
    def is_blocked(self) -> bool:
        """True if output waits for the client to read."""

    @property
    def connection_progress_bytes(self) -> int:
        """The bytes that the call's connection has sent so far."""

    def discard_response(self) -> None:
        """End the call, and free its output."""

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        """Call `callback` when the call has ended and its output has been sent or freed."""


class ResponseMemory:
    """The large responses of one node's unary calls, or those of its watch streams."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, budget: MemoryBudget, *, for_watches: bool = False
    ) -> None:
        self._loop = loop
        self.budget = budget
        self._is_for_watches = for_watches
        self.total = 0
        self.queued_replies = 0
        """The replies that streams have queued behind their unread responses."""
        self.fetched_batches = 0
        """The batches of events that watches have fetched from other nodes, and their streams not taken."""
        self._by_connection = Counter[str]()
        self._by_user = Counter[str]()
        self._by_anonymous_connection = Counter[str]()
        self._waiting: dict[str, dict[Claim, tuple[int, Callable[[], None]]]] = {}
        """The wanted size and the callback of each waiting claim, by connection."""
        self._sending: dict[Claim, Sender] = {}
        """The responses in the transport."""
        self._checked: dict[Claim, int] = {}
        """The responses that were in the transport when the current check began, with their progress then."""
        self._next_grant = NextIteration(loop, self._grant)
        self._is_checking = False

    @property
    def limit_bytes(self) -> int:
        """The total up to which every response gets memory."""
        return self.budget.watch_responses_bytes if self._is_for_watches else self.budget.responses_bytes

    @property
    def _with_reserves_bytes(self) -> int:
        if self._is_for_watches:
            return self.budget.watch_responses_with_reserves_bytes
        return self.budget.responses_with_reserves_bytes

    def has_memory(self, claim: Claim, size_bytes: int) -> bool:
        """Return True if the claim may grow to this size. A new claim does not overtake waiting ones."""
        return bool(claim.size_bytes or claim.connection not in self._waiting) and self._fits(
            claim, size_bytes
        )

    def _fits(self, claim: Claim, size_bytes: int) -> bool:
        own = claim.size_bytes
        others = self.total - own
        limit = self.limit_bytes
        if others + size_bytes <= limit:
            return True
        if self._by_connection[claim.connection] - own > limit // 16:
            return False
        if others < 2 * limit:
            return True
        if not self._is_checking:
            self._is_checking = True
            self._checked = {each: sender.connection_progress_bytes for each, sender in self._sending.items()}
            self._loop.call_later(STALL_INTERVAL, self._discard_stalled)
        if others >= self._with_reserves_bytes:
            return False
        if claim.user:
            return self._by_user[claim.user] == own
        other_connections = len(self._by_anonymous_connection) - bool(own)
        return self._by_connection[claim.connection] == own and other_connections < ANONYMOUS_CONNECTIONS_MAX

    def is_excessive(self, claim: Claim) -> bool:
        """Return True if the claim does not fit, and the pool holds more than four times its limit."""
        return self.total > 4 * self.limit_bytes and not self._fits(claim, claim.size_bytes)

    def _discard_stalled(self) -> None:
        self._is_checking = False
        while self._checked:
            claim, before = self._checked.popitem()
            sender = self._sending[claim]
            if sender.is_blocked and sender.connection_progress_bytes - before < PROGRESS_BYTES_MIN:
                sender.discard_response()
        self._schedule()

    def resize(self, claim: Claim, size_bytes: int) -> None:
        """Count the claim with this size, whether or not it fits."""
        change = size_bytes - claim.size_bytes
        claim.size_bytes = size_bytes
        self.total += change
        owner = (
            (self._by_user, claim.user) if claim.user else (self._by_anonymous_connection, claim.connection)
        )
        for counts, name in ((self._by_connection, claim.connection), owner):
            counts[name] += change
            if not counts[name]:
                del counts[name]
        if not size_bytes:
            self._sending.pop(claim, None)
            self._checked.pop(claim, None)
        if change < 0:
            self._schedule()

    def enqueue(self, claim: Claim, size_bytes: int, on_granted: Callable[[], None]) -> None:
        """Give the claim this size when it fits, and then call `on_granted`. Connections take turns."""
        self._waiting.setdefault(claim.connection, {})[claim] = (size_bytes, on_granted)
        self._schedule()

    def on_sending(self, claim: Claim, sender: Sender) -> None:
        """Record that the claim's response waits in the transport."""
        if claim.size_bytes:
            self._sending[claim] = sender

    def end_wait(self, claim: Claim) -> None:
        """Remove the claim from its queue, if it waits."""
        queue = self._waiting.get(claim.connection, {})
        if queue.pop(claim, None) is not None:
            if not queue:
                del self._waiting[claim.connection]
            self._schedule()

    def _schedule(self) -> None:
        if self._waiting:
            self._next_grant.schedule()

    def _grant(self) -> None:
        """Give memory to all claims that fit, because every new read behind a waiting one runs twice."""
        turns = deque(self._waiting.items())
        while turns:
            connection, queue = turns.popleft()
            claim, (size_bytes, on_granted) = next(iter(queue.items()))
            if self._fits(claim, size_bytes):
                del queue[claim], self._waiting[connection]
                if queue:
                    self._waiting[connection] = queue
                    turns.append((connection, queue))
                self.resize(claim, size_bytes)
                on_granted()


def _counted(size_bytes: int) -> int:
    """Return the size that a response counts as. A single huge one must not use up the pool."""
    if size_bytes <= limits.RESPONSE_SIZE_BYTES_FREE:
        return 0
    return min(size_bytes, limits.RESPONSES_SIZE_BYTES_MAX)


class Claim:
    """The memory of one call or stream. `connection` is the client's address, and `user` may be empty."""

    def __init__(self, memory: ResponseMemory, user: str, connection: str) -> None:
        self._memory = memory
        self.user = user
        self.connection = connection
        self.size_bytes = 0

    def grow(self, size_bytes: int) -> bool:
        """Make the claim cover a response of this size. Return False if there is no memory for it."""
        counted = _counted(size_bytes)
        if counted > self.size_bytes:
            if not self._memory.has_memory(self, counted):
                return False
            self._memory.resize(self, counted)
        return True

    def set(self, size_bytes: int) -> None:
        """Count a response of this size, whether or not it fits."""
        if (counted := _counted(size_bytes)) != self.size_bytes:
            self._memory.resize(self, counted)

    async def wait(self, size_bytes: int, context: RequestContext) -> None:
        """Park the request until the claim covers this size. Raise `Overloaded` at its deadline."""
        granted = asyncio.Event()
        self.release()
        context.timeline.enter(RESPONSE_WAIT)
        with context.long_wait:
            self._memory.enqueue(self, _counted(size_bytes), granted.set)
            await wait_for_event(granted, context.deadline)
        if not granted.is_set():
            raise no_response_memory()
        context.timeline.enter(ADMISSION)

    @property
    def is_excessive(self) -> bool:
        """True if the response must not be passed to a transport that could never discard it.

        The response to a write does not wait for memory, so nothing else limits those.
        """
        return self._memory.is_excessive(self)

    def keep_for(self, sender: Sender) -> None:
        """Record that the response waits in the transport, which calls `release` afterwards."""
        self._memory.on_sending(self, sender)

    def release(self, _: object = None) -> None:
        """Free the memory, and stop waiting for more."""
        self._memory.resize(self, 0)
        self._memory.end_wait(self)


class StreamClaim(Claim):
    """The memory of a stream, which learns the size of its responses only by producing them."""

    def __init__(
        self, memory: ResponseMemory, user: str, connection: str, sender: Sender, wake: Callable[[], None]
    ) -> None:
        super().__init__(memory, user, connection)
        self._sender = sender
        self._wake: Callable[[], None] | None = wake
        self._queued_replies = 0
        self._fetched_batches = 0
        sender.add_done_callback(self._on_call_done)

    def admit_request(self, queued_replies: int) -> None:
        """Count the stream's queued replies. Raise `Overloaded` if the node has no memory for another one.

        Unlike events, replies cannot wait for memory: a client may send all its requests before it reads.
        """
        if self._wake is not None:
            self._count_replies(queued_replies)
        if queued_replies > limits.WATCH_REPLIES_RESERVED_PER_STREAM:
            limits.admit(
                self._memory.queued_replies,
                self._memory.budget.watch_replies_max,
                "replies on watch streams are unread",
            )

    def hold_batch(self) -> bool:
        """Count a fetched batch of events until `release_batch`. Return False if it does not fit.

        A stream that can send is about to take the batch, so it has twice a stalled one's memory. It needs
        a limit too, because a stream on grpcio never counts as blocked.
        """
        can_send = not self._sender.is_blocked and self._has_memory
        count_max = self._memory.budget.remote_watch_batches_max * (2 if can_send else 1)
        if self._fetched_batches and self._memory.fetched_batches >= count_max:
            return False
        self._fetched_batches += 1
        self._memory.fetched_batches += 1
        return True

    def release_batch(self) -> None:
        """Stop counting one batch."""
        self._fetched_batches -= 1
        self._memory.fetched_batches -= 1

    def _count_replies(self, count: int) -> None:
        self._memory.queued_replies += count - self._queued_replies
        self._queued_replies = count

    def _on_call_done(self, _: object) -> None:
        self._wake = None
        self._count_replies(0)
        self.release()

    @property
    def _has_memory(self) -> bool:
        return self.size_bytes > 0 or self._memory.has_memory(self, 0)

    def may_produce(self) -> bool:
        """Return True if the stream may produce responses now. Otherwise `wake` is called when it may."""
        if self._wake is None or self._has_memory:
            return True
        self._memory.enqueue(self, self._memory.limit_bytes // 8, self._wake)
        return False

    def on_produced(self, responses: list[bytes]) -> None:
        """Count the responses until the stream calls `set(0)`."""
        if self._wake is not None:
            self._count_replies(0)
            self.set(sum(map(len, responses)))
            self.keep_for(self._sender)

    def close(self) -> None:
        """Stop waiting. Unread responses still count, but the stream's last ones neither wait nor count."""
        self._wake = None
        self._memory.end_wait(self)
        self.keep_for(self._sender)  # The stream may hold memory that it was granted but has not used.


def no_response_memory(**metadata: object) -> Overloaded:
    """Return the error for a read whose response has found no memory."""
    return Overloaded(
        "the node has no room for more responses that clients have not read yet; read the earlier responses "
        "and try again",
        **metadata,
    )
