"""The queue entries of locks and barriers: sequential keys that each have their own lease.

This is the recipe of Hunt et al. 2010, "ZooKeeper", section 2.4. The newest key sorts first, so a key's
predecessors are the keys after it, the nearest first. No key is ever added there, so a predecessor that a
read finds gone stays gone. Revoking the lease removes the key, and makes the cluster reject a request to
create it that is still in flight. Each renewal of the lease checks that no other client has deleted or
overwritten the key. An overwritten key may have lost its lease, so the callers behind it give it a TTL.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.context import ClientContext
from kvclient._async.keepalive import LeaseState
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._async.lease import AsyncLease
from kvclient._async.session import AsyncSession
from kvclient._backend import async_ as _backend
from kvclient._decoding import key_value_from
from kvclient._lease_requests import revoke_call
from kvclient._lock_options import queue_name
from kvclient._requests import deadline_after, delete_call, range_call
from kvclient.errors import KvError, LeaseExpired, LockLost, LockTimeout, SessionInvalid
from kvclient.expressions import Expire, Get, Key, Put, Range
from kvclient.types import Consistency, KeyValue, StrOrBytes

logger = logging.getLogger("kvclient")

POLL_S = 1.0
"""The interval at which a waiter checks locally whether its lease has ended."""
CALL_TIMEOUT_S_MIN = 1.0
"""The minimum timeout of a request, so that a free lock is acquired however short the wait timeout is."""


def this_process() -> str:
    """Return "host:pid", the default value of a lock key."""
    return f"{socket.gethostname()}:{os.getpid()}"


async def read_queue(
    context: ClientContext,
    prefix: bytes,
    start: bytes,
    count: int,
    since: bytes | None,
    timeout: float | None,
) -> tuple[list[KeyValue], int]:
    """Read up to `count` lock keys from the key `start` on, the newest first.

    The read is linearizable, or at least as new as the session token `since` if that is given.

    Returns:
        The keys, and the shard's revision at the first page.
    """
    found: list[KeyValue] = []
    consistency = Consistency.STRONG if since is None else Consistency.SESSION
    page_token = b""
    revision = 0
    while len(found) < count and (page_token or not revision):
        call = range_call(
            prefix,
            start,
            None,
            consistency,
            None,
            limit=count - len(found),
            page_token=page_token,
            keys_only=True,
        )
        call.request.session = since or b""
        # The leader applies a change first, so the read goes there at either consistency level.
        call.anchor = prefix
        call.strong = True
        page = await context.execute(call, timeout)
        found += map(key_value_from, page.items)
        page_token = page.next_page_token
        revision = revision or page.served[0].revision
    return found, revision


class LockKey:
    """One attempt to wait in a queue. Its lease is provisional until `confirm` succeeds.

    Args:
        context: The client that sends the requests.
        prefix: The prefix of the queue's keys.
        ttl: The lease's time to live in seconds.
        delay: Seconds for which the cluster keeps a lost key beyond `ttl`.
        until: The monotonic time at which the waiter stops waiting.
    """

    def __init__(self, context: ClientContext, prefix: bytes, ttl: float, delay: float, until: float) -> None:
        context.enter_process()
        self._context = context
        self._prefix = prefix
        self.until = until
        self.state = LeaseState(context.keepalive, ttl, delay, is_provisional=True)
        self.lease = AsyncLease(context, self.state)
        self.is_failing = False
        self.key = b""
        """The full key. It is empty until the entry is in the queue."""
        self.revision = 0
        """The key's revision. Every later entry has a greater one (invariant 20)."""
        self.predecessors: list[KeyValue] = []
        """The nearest predecessors, up to the requested number."""
        self.read_token = b""
        """The session token of the read that found the predecessors."""

    @property
    def call_timeout(self) -> float | None:
        """The timeout in seconds for the next request, or None for the client's default."""
        left = max(self.until - time.monotonic(), CALL_TIMEOUT_S_MIN)
        return left if left < self._context.uri.timeout else None

    def check(self) -> None:
        """Raise `LockLost` if the key's lease is lost."""
        if reason := self.state.loss_reason():
            raise self.lost_error(reason)

    def report(self, failure: str) -> None:
        """Log a warning when a failure starts to delay the waiter. `failure` is empty if there is none."""
        if failure and not self.is_failing:
            logger.warning("still waiting for %s: %s", queue_name(self._prefix), failure)
        self.is_failing = bool(failure)

    def lost_error(self, reason: str) -> LockLost:
        """Return the error that reports the loss of this key."""
        return LockLost(f"{queue_name(self._prefix)} is lost: {reason}")

    def withdrawn_error(self) -> LockLost:
        """Return the error for a waiter that was withdrawn before it held the lock."""
        error = LockLost(f"the wait for {queue_name(self._prefix)} was withdrawn")
        error.advice = ""  # No work was done under the lock.
        return error

    async def join(self, value: StrOrBytes, count: int) -> None:
        """Join the queue and read `count` predecessors, in one log entry."""
        await self._join(value, count, None)

    async def join_if_free(self, value: StrOrBytes, limit: int) -> bool:
        """Join the queue only if it has fewer than `limit` keys. Return True if this entry has joined.

        Callers that try at the same moment all see a free slot. Each of them therefore also writes a guard
        key, on the condition that it has not changed since before the caller read the queue. Only one
        succeeds, and the others read again.
        """
        guard_revision: int | None = 0
        while guard_revision is not None:
            queue, _ = await read_queue(self._context, self._prefix, b"", limit, None, self.call_timeout)
            if len(queue) >= limit:
                await self._expire_permanent(queue)
                return False
            guard_revision = await self._join(value, limit, guard_revision)
        return True

    async def _join(self, value: StrOrBytes, count: int, guard_revision: int | None) -> int | None:
        """Write the key. Return None, or the guard key's revision if it is not `guard_revision`."""
        lease = await self.lease.id_for(self._prefix, timeout=self.call_timeout)
        session = AsyncSession(self._context)
        txn = session.txn().then(
            Range(prefix=self._prefix, limit=count, keys_only=True),
            Put(self._prefix, value, lease=lease, sequential=True),
        )
        if guard_revision is not None:
            guard = self._prefix[:-1]
            txn.if_(Key(guard).revision == guard_revision)
            txn.then(Put(guard, value, lease=lease)).else_(Get(guard))
        result = await txn.commit(timeout=self.call_timeout)
        if not result.succeeded:
            return result.results[0].revision if result.results[0] is not None else 0
        page, written = result.results[:2]
        own = kv_pb2.LeasedKey(lease=lease, key=written.key, revision=written.revision)
        with self.state.keepalive.mutex:
            self.state.lock_key = own
        # The response's token may be from later log entries, which may have deleted what the range found.
        read_token = token_at(session.token, written.revision)
        predecessors = list(page.items)
        if len(predecessors) < count and page.next_page_token:  # The page ended among deleted keys.
            predecessors, read_token = await self._read_predecessors(count, read_token)
        self.key = written.key
        self.revision = written.revision
        self.predecessors = predecessors
        self.read_token = read_token
        return None

    async def refresh(self, count: int, since: bytes) -> None:
        """Read `count` predecessors again, at least as of `since`. Raise `LockLost` if the key changed."""
        self.predecessors, self.read_token = await self._read_predecessors(count, since)

    async def _read_predecessors(self, count: int, since: bytes) -> tuple[list[KeyValue], bytes]:
        own = self.state.lock_key
        assert own is not None
        found, revision = await read_queue(
            self._context, self._prefix, own.key, count + 1, since, self.call_timeout
        )
        if not found or (found[0].key, found[0].revision) != (own.key, own.revision):
            self.state.is_key_changed = bool(found) and found[0].key == own.key
            raise self.lost_error("its entry in the queue was deleted or overwritten, or its lease revoked")
        return found[1:], token_at(since, revision)

    async def wait(self, start: bytes, end: bytes) -> bytes:
        """Wait for the first change in [start, end) after `read_token`, or until `until`.

        Return a session token that covers the change. Raise `LockLost` if the key's lease has ended.
        """
        await self._expire_permanent(self.predecessors)
        async with AsyncKeyspace(self._context).watch(
            prefix=self._prefix[:-1],
            start=start,
            end=end,
            resume_token=self.read_token,
            keys_only=True,
            timeout=self.call_timeout,
        ) as watch:
            while (left := self.until - time.monotonic()) > 0 and await watch.next(min(left, POLL_S)) is None:
                self.check()
                self.report(self.state.renewal_error)
            return watch.resume_token

    async def _expire_permanent(self, queue: list[KeyValue]) -> None:
        """Give this entry's TTL to the keys without a lease and a TTL, which no release would remove.

        They are not deleted, because their holders may still be running.
        """
        for other in queue:
            if not other.lease and other.ttl_remaining is None:
                txn = AsyncKeyspace(self._context).txn().if_(Key(other.key).revision == other.revision)
                txn.then(Expire(other.key, self.state.ttl + self.state.delay))
                await txn.commit(timeout=self.call_timeout)

    async def confirm(self) -> bool:
        """Make the lease one that a holder can rely on. After an outage, that waits for a renewal.

        Returns:
            False if `until` has passed first.

        Raises:
            LockLost: The lease has ended.
        """
        state = self.state
        with state.keepalive.mutex:
            while (
                not (is_confirmed := state.keepalive.promote(state))
                and not state.end_reason
                and time.monotonic() < self.until
            ):
                await state.changed.wait(self.until)
        self.check()
        return is_confirmed

    async def discard(self) -> None:
        """Make sure that the key is gone, so that a barrier cannot count both it and its successor.

        Transient errors are raised.
        """
        await self.state.keepalive.release(self.state, wait_s=0)
        calls = [revoke_call(part.anchor, part.id) for part in list(self.state.parts.values())]
        if self.state.is_key_changed and self.state.lock_key is not None:  # The key may have lost its lease.
            calls.append(delete_call(self.state.lock_key.key, Consistency.STRONG, None, None))
        for call in calls:
            try:
                await self._context.execute(call, self.call_timeout)
            except KvError as error:
                if _is_transient(error):
                    raise


class Withdrawal:
    """Lets another task or thread end a `wait_in_queue`.

    Each side writes its own field before it reads the other's. So without a lock, either `request` revokes a
    new lock key, or the waiter sees the request before it uses that key.
    """

    def __init__(self) -> None:
        self._is_requested = False
        self._entry: LockKey | None = None

    async def request(self) -> None:
        """Wake the waiter, start to remove its lock key, and keep it from creating another.

        This never waits, so it cannot be cancelled halfway.
        """
        self._is_requested = True
        if self._entry is not None:
            await self._entry.state.keepalive.release(self._entry.state, wait_s=0)

    async def wait_removed(self) -> None:
        """Wait until the lock key is removed, for at most the client's default timeout."""
        if self._entry is not None:
            await self._entry.lease.revoke()

    def check(self, entry: LockKey) -> None:
        """Record the waiter's current lock key. Raise `LockLost` if the withdrawal has been requested."""
        self._entry = entry
        if self._is_requested:
            raise entry.withdrawn_error()


async def wait_in_queue(
    new_entry: Callable[[float], LockKey],
    step: Callable[[LockKey], Awaitable[bool]],
    timeout: float | None,
    timeout_message: str,
    withdrawal: Withdrawal | None = None,
) -> LockKey:
    """Repeat `step` until it returns True, through any outage of the cluster. Replace a lost lock key.

    Args:
        new_entry: Creates a lock key, given the monotonic time at which waiting ends.
        step: Joins the queue if the key is not in it yet, or waits for a change. Returns True when done.
        timeout: Seconds to wait. None waits indefinitely. With 0, errors are raised and not retried.
        timeout_message: The message of `LockTimeout`.
        withdrawal: Ends the wait with `LockLost` when it is requested.

    Returns:
        The lock key, which the caller must release. After an error or a cancellation it is already released.
    """
    until = deadline_after(timeout)
    entry = new_entry(until)
    is_stale = False
    failure = ""
    try:
        while True:
            if withdrawal is not None:
                withdrawal.check(entry)
            try:
                if is_stale:
                    await entry.discard()
                    entry = new_entry(until)
                    is_stale = False
                    continue
                if await step(entry):
                    break
                failure = ""
            except (LeaseExpired, SessionInvalid):
                is_stale = True
                await _backend.sleep(_retry.BACKOFF_S_MIN)
            except KvError as error:
                if timeout == 0 or not _is_transient(error):
                    raise
                if not failure:
                    entry.report(error.message)
                # A join request that got no response may have written a key that this client does not know.
                is_stale = is_stale or not entry.key
                failure = error.message
                await _backend.sleep(_retry.BACKOFF_S_MIN)
            if time.monotonic() >= until:
                failure = failure or entry.state.renewal_error
                if failure:
                    timeout_message += f"; the cluster did not respond: {failure}"
                raise LockTimeout(timeout_message)
        if withdrawal is not None:
            withdrawal.check(entry)
        return entry
    except BaseException:
        await entry.state.keepalive.release(entry.state, wait_s=CALL_TIMEOUT_S_MIN)
        raise


def _is_transient(error: KvError) -> bool:
    return _retry.may_retry(error, is_repeatable=True, retries_conflict=True)


def token_at(token: bytes, revision: int) -> bytes:
    """Return the session token of one shard, moved to the log index `revision`."""
    position = kv_pb2.SessionToken.FromString(token).positions[0]
    moved = kv_pb2.SessionPosition(
        shard=position.shard, revision=revision, history=position.history, generation=position.generation
    )
    return kv_pb2.SessionToken(positions=[moved]).SerializeToString()
