"""The queue entries of locks and barriers: sequential keys that each have their own lease.

This is the recipe of Hunt et al. 2010, "ZooKeeper", section 2.4. The newest key sorts first, so a key's
predecessors are the keys after it, the nearest first. No key is ever added there, so a predecessor that a
read finds gone stays gone. One log entry grants the lease and creates the key. Revoking the lease
removes the key, or cancels a request to create it that got no response (`PendingGrant`). Each renewal of the
lease checks that no other client has deleted or overwritten the key. An overwritten key may have lost its
lease, so the callers behind it give it a TTL.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable
from typing import NoReturn

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.context import ClientContext
from kvclient._async.keepalive import LeaseState, ShardLease
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._async.lease import AsyncLease
from kvclient._backend import async_ as _backend
from kvclient._decoding import key_value_from
from kvclient._lease_requests import PendingGrant, granting_put, ttl_ms
from kvclient._lock_options import LockOutage, queue_name
from kvclient._requests import Call, deadline_after, delete_call, range_call, txn_call
from kvclient._txn_encoding import encode_compare, encode_operation
from kvclient.errors import (
    KvError,
    LeaseExpired,
    LockLost,
    LockTimeout,
    RequestIdExpired,
    SessionInvalid,
    Unsupported,
)
from kvclient.expressions import Delete, Expire, Get, Key, Put, Range
from kvclient.types import Consistency, KeyValue, StrOrBytes
from kvcommon.hashing import shard_of
from kvcommon.portable import boot_time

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
) -> tuple[list[KeyValue], bytes]:
    """Read up to `count` lock keys from the key `start` on, the newest first.

    The read is linearizable, or at least as new as the session token `since` if that is given.

    Returns:
        The keys, and a session token of the shard at the first page.
    """
    found: list[KeyValue] = []
    consistency = Consistency.STRONG if since is None else Consistency.SESSION
    page_token = b""
    read_at = b""
    while len(found) < count and (page_token or not read_at):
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
        read_at = read_at or token_at(page.served[0].session, page.served[0].revision)
    return found, read_at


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
        then = [
            encode_operation(Range(prefix=self._prefix, limit=count, keys_only=True)),
            encode_operation(Put(self._prefix, value, sequential=True)),
        ]
        compares = []
        otherwise = []
        if guard_revision is not None:
            guard = self._prefix[:-1]
            compares.append(encode_compare(Key(guard).revision == guard_revision))
            then.append(encode_operation(Put(guard, value)))
            otherwise.append(encode_operation(Get(guard)))
        for operation in then[1:]:
            operation.put.new_lease.ttl_ms = ttl_ms(self.state.ttl + self.state.delay)
        response = await self._execute_with_grant(txn_call(compares, then, otherwise))
        if not response.succeeded:
            return response.results[0].get.revision
        if granting_put(response) is None:
            await self._undo_join(response, guard_revision is not None)
        page = response.results[0].range
        written = response.results[1].put
        # The response's token may be from later log entries, which may have deleted what the range found.
        read_token = token_at(response.served[-1].session, written.revision)
        predecessors = list(map(key_value_from, page.items))
        if len(predecessors) < count and page.next_page_token:  # The page ended among deleted keys.
            predecessors, read_token = await self._read_predecessors(count, read_token)
        self.key = written.key
        self.revision = written.revision
        self.predecessors = predecessors
        self.read_token = read_token
        return None

    async def _undo_join(self, response: kv_pb2.TxnResponse, has_guard: bool) -> NoReturn:
        """Delete the keys of a join and raise `Unsupported`, because the cluster has ignored `new_lease`.

        Release 0.1 does so. Its keys would never expire, and their holder would never learn of a loss.
        """
        written = response.results[1].put
        await self._context.execute(delete_call(written.key, Consistency.STRONG, None, None), None)
        if has_guard:
            guard = self._prefix[:-1]
            txn = AsyncKeyspace(self._context).txn().if_(Key(guard).revision == written.revision)
            await txn.then(Delete(guard)).commit()
        error = Unsupported(f"cannot use {queue_name(self._prefix)}: the cluster runs kvnode 0.1")
        error.advice = "Upgrade the cluster first, or use the SDK and kvctl of 0.1."
        raise error

    async def _execute_with_grant(self, call: Call) -> kv_pb2.TxnResponse:
        """Execute the transaction that creates the key, and start to renew its lease if it grants one.

        If the outcome stays unknown, the lease keeps its pending part, which `discard` or a release revokes.
        """
        context = self._context
        state = self.state
        keepalive = state.keepalive
        shards = await context.executor.topology.count_shards(context.deadline(self.call_timeout))
        part = ShardLease(state, shard_of(self._prefix, shards), self._prefix, 0.0, context.execute_unqueued)
        # A retry returns the lease of an earlier attempt, so the TTL counts from before the first
        # (invariant 61).
        sent = boot_time()
        pending = PendingGrant(call, context.executor.request_ids)
        part.pending = pending
        try:
            with keepalive.mutex:
                if not state.end_reason:
                    keepalive.add(part, sent)
            self.lease.check()
            try:
                response: kv_pb2.TxnResponse = await context.execute(call, self.call_timeout)
            except KvError as error:
                if error.definite:
                    with keepalive.mutex:
                        keepalive.replace_pending(part, None, sent)
                if isinstance(error, RequestIdExpired):
                    self.lease.check()  # After a release, the request gets no new id.
                raise
        finally:
            pending.end()
        with keepalive.mutex:
            granted = None
            if (put := granting_put(response)) is not None:
                drift = put.clock_drift_ppm_max / 1e6
                granted = ShardLease(state, put.lease, self._prefix, drift, context.execute_unqueued)
                state.lock_key = kv_pb2.LeasedKey(
                    lease=put.lease, key=put.key, revision=put.revision, is_only_key=True
                )
            keepalive.replace_pending(part, granted, sent)
        self.lease.check()
        return response

    async def refresh(self, count: int, since: bytes) -> None:
        """Read `count` predecessors again, at least as of `since`. Raise `LockLost` if the key changed."""
        self.predecessors, self.read_token = await self._read_predecessors(count, since)

    async def _read_predecessors(self, count: int, since: bytes) -> tuple[list[KeyValue], bytes]:
        own = self.state.lock_key
        assert own is not None
        found, read_at = await read_queue(
            self._context, self._prefix, own.key, count + 1, since, self.call_timeout
        )
        if not found or (found[0].key, found[0].revision) != (own.key, own.revision):
            self.state.is_key_changed = bool(found) and found[0].key == own.key
            raise self.lost_error("its entry in the queue was deleted or overwritten, or its lease revoked")
        return found[1:], read_at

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

        Transient errors are raised, and so is every error that leaves a pending grant in effect.
        """
        state = self.state
        await state.keepalive.release(state, wait_s=0)
        for part in list(state.parts.values()):
            try:
                await part.revoke(self.call_timeout, state.keepalive.pool)
            except KvError as error:
                if part.pending is not None or _is_transient(error):
                    raise
        if state.is_key_changed and state.lock_key is not None:  # The key may have lost its lease.
            call = delete_call(state.lock_key.key, Consistency.STRONG, None, None)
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
            except LeaseExpired, SessionInvalid:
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
                    raise LockOutage(f"{timeout_message}; the cluster did not respond: {failure}")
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
    """Return a token with only the last position of a response's token, moved to the log index `revision`."""
    position = kv_pb2.SessionToken.FromString(token).positions[-1]
    moved = kv_pb2.SessionPosition(
        shard=position.shard, revision=revision, history=position.history, generation=position.generation
    )
    return kv_pb2.SessionToken(positions=[moved]).SerializeToString()
