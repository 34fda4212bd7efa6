"""An entry in the queue of a lock or barrier: a sequential key with its own lease (Hunt et al. 2010, "ZooKeeper", section 2.4).

The newest ticket sorts first, so the tickets ahead of one are the keys after it, the nearest first. No ticket is ever added
there, so a ticket that a read finds gone stays gone. Revoking the lease removes the ticket, and makes the cluster refuse a
request for it that is still in flight.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.lease import AsyncLease
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import revoke_call
from kvclient._requests import invalid, key_bytes, quoted, range_call
from kvclient.errors import KvError, LeaseExpired, LockLost, LockTimeout, SessionInvalid
from kvclient.expressions import Get, Key, Put, Range
from kvclient.types import StrOrBytes, Consistency, KeyValue, key_value_from

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

logger = logging.getLogger("kvclient")

POLL_S = 1.0
"""The interval at which a waiter checks whether its lease has ended. That makes no call."""
CALL_TIMEOUT_S_MIN = 1.0
"""The time that a call gets however little is left of the waiter's timeout, so that a free lock is always acquired."""


def queue_prefix(kind: str, name: StrOrBytes) -> bytes:
    """Return the prefix of a queue's tickets, which has its name as the hash tag. Raises `InvalidArgument`."""
    raw = key_bytes(name)
    if b"{" in raw or b"}" in raw:
        raise invalid(
            "name", f"{quoted(name)} has a brace; the name becomes a {{tag}}, so it has none of its own"
        )
    return b"%s/{%s}/" % (kind.encode(), raw)


def queue_name(prefix: bytes) -> str:
    """Return the name of a queue for messages, such as "lock/{nightly}"."""
    return prefix.decode(errors="replace").rstrip("/")


def this_process() -> str:
    """Return "host:pid", the default value of a ticket."""
    return f"{socket.gethostname()}:{os.getpid()}"


async def read_queue(
    client: AsyncClient, prefix: bytes, start: bytes, count: int, since: bytes | None, timeout: float | None
) -> tuple[list[KeyValue], int]:
    """Read up to `count` tickets from the key `start` on, the newest first.

    The read is linearizable, or at least as new as the session token `since` if that is given.

    Returns:
        The tickets, and the shard's revision at the first page.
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
        # The leader has a change first, so the read goes there at either level.
        call.anchor = prefix
        call.strong = True
        page = await client._execute(call, timeout)
        found += map(key_value_from, page.items)
        page_token = page.next_page_token
        revision = revision or page.served[0].revision
    return found, revision


class LockKey:
    """One attempt to stand in a queue. Its lease is provisional until `confirm` succeeds.

    Args:
        client: Makes the calls.
        prefix: The prefix of the queue's keys.
        ttl: The lease's time to live in seconds.
        delay: Seconds that the cluster keeps a lost ticket beyond `ttl`.
        until: The monotonic time at which the waiter stops waiting.
    """

    def __init__(self, client: AsyncClient, prefix: bytes, ttl: float, delay: float, until: float) -> None:
        self._client = client
        self._prefix = prefix
        self.until = until
        self.lease = AsyncLease(client, ttl, delay, is_provisional=True)
        self.state = self.lease._state
        self.is_failing = False
        self.key = b""
        """Empty until the ticket is in the queue."""
        self.revision = 0
        """The ticket's revision. Every later ticket has a greater one (invariant 20)."""
        self.predecessors: list[KeyValue] = []
        """The nearest tickets ahead, up to the number that was asked for."""
        self.read_token = b""
        """The session token of the read that found them."""

    @property
    def call_timeout(self) -> float | None:
        """The timeout in seconds for the next call; None for the client's own."""
        left = max(self.until - time.monotonic(), CALL_TIMEOUT_S_MIN)
        return left if left < self._client._uri.timeout else None

    def check(self) -> None:
        """Raise `LockLost` if the ticket's lease is lost."""
        if reason := self.state.loss_reason():
            raise self._lost(reason)

    def report(self, failure: str) -> None:
        """Log a warning when waiting begins to be held up by a failure. `failure` is empty if all is well."""
        if failure and not self.is_failing:
            logger.warning("still waiting for %s: %s", queue_name(self._prefix), failure)
        self.is_failing = bool(failure)

    def _lost(self, reason: str) -> LockLost:
        return LockLost(f"{queue_name(self._prefix)} is lost: {reason}")

    async def join(self, value: StrOrBytes, count: int) -> None:
        """Join the queue and read `count` tickets ahead, in one log entry."""
        await self._join(value, count, None)

    async def join_if_free(self, value: StrOrBytes, limit: int) -> bool:
        """Join the queue only if it has fewer than `limit` tickets. Return True if the ticket has joined.

        Callers that try at the same moment all see a free slot. Each of them therefore also writes a guard key, on the
        condition that it has not changed since before the caller read the queue. Only one succeeds, and the others read again.
        """
        guard_revision: int | None = 0
        while guard_revision is not None:
            queue, _ = await read_queue(self._client, self._prefix, b"", limit, None, self.call_timeout)
            if len(queue) >= limit:
                return False
            guard_revision = await self._join(value, limit, guard_revision)
        return True

    async def _join(self, value: StrOrBytes, count: int, guard_revision: int | None) -> int | None:
        """Write the ticket. Return None on success, or the guard key's revision if that is not `guard_revision`."""
        lease = await self.lease.id_for(self._prefix, timeout=self.call_timeout)
        session = self._client.session()
        txn = session.txn().then(
            Range(prefix=self._prefix, limit=count, keys_only=True),
            Put(self._prefix, value, lease=lease, sequential=True),
        )
        if guard_revision is not None:
            guard = self._prefix[:-1]
            txn.if_(Key(guard).revision == guard_revision).then(Put(guard, value, lease=lease)).else_(
                Get(guard)
            )
        result: Any = await txn.commit(timeout=self.call_timeout)
        if not result.succeeded:
            return int(result.results[0].revision) if result.results[0] is not None else 0
        page, written = result.results[:2]
        # The response's own token may be from later entries, which may have deleted what the range has found.
        seen = token_at(session.token, written.revision)
        ahead = list(page.items)
        if len(ahead) < count and page.next_page_token:  # The page has ended among deleted tickets.
            ahead, seen = await self._read_ahead(written.key, count, seen)
        self.key = written.key
        self.revision = written.revision
        self.predecessors = ahead
        self.read_token = seen
        return None

    async def refresh(self, count: int, since: bytes) -> None:
        """Read `count` tickets ahead again, at least as of the token `since`. Raises `LockLost` if this ticket is gone."""
        self.predecessors, self.read_token = await self._read_ahead(self.key, count, since)

    async def _read_ahead(self, key: bytes, count: int, since: bytes) -> tuple[list[KeyValue], bytes]:
        found, revision = await read_queue(
            self._client, self._prefix, key, count + 1, since, self.call_timeout
        )
        if not found or found[0].key != key:
            raise self._lost("its entry in the queue was deleted, or its lease revoked")
        return found[1:], token_at(since, revision)

    async def wait(self, start: bytes, end: bytes) -> bytes:
        """Wait for the first change in [start, end) after `seen`, or for `until`. Return a token that covers the change.

        Raises:
            LockLost: The ticket's lease has ended.
        """
        async with self._client.watch(
            prefix=self._prefix[:-1],
            start=start,
            end=end,
            resume=self.read_token,
            keys_only=True,
            timeout=self.call_timeout,
        ) as watch:
            while (left := self.until - time.monotonic()) > 0 and await watch.next(min(left, POLL_S)) is None:
                self.check()
                self.report(self.state.renewal_error)
            return watch.resume_token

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
        """Remove the ticket for certain, so that a barrier cannot count it beside its successor. Raises transient errors."""
        await self.state.keepalive.release(self.state, wait_s=0)
        for part in list(self.state.parts.values()):
            try:
                await self._client._execute(revoke_call(part.anchor, part.id), self.call_timeout)
            except KvError as error:
                if _is_transient(error):
                    raise


async def wait_in_queue(
    new_ticket: Callable[[float], LockKey],
    step: Callable[[LockKey], Awaitable[bool]],
    timeout: float | None,
    late: str,
) -> LockKey:
    """Repeat `step` until it returns True, through any outage of the cluster. A ticket that is lost is replaced.

    Args:
        new_ticket: Makes a ticket, given the monotonic time at which waiting ends.
        step: Joins the queue if the ticket is not in it yet, or waits for a change. Returns True when waiting is over.
        timeout: Seconds to wait; None waits forever. With 0, an error of the cluster is raised and not retried.
        late: The message of `LockTimeout`.

    Returns:
        The ticket, which the caller must release. After an error or a cancellation it has been released.
    """
    until = math.inf if timeout is None else time.monotonic() + timeout
    ticket = new_ticket(until)
    is_stale = False
    failure = ""
    try:
        while True:
            try:
                if is_stale:
                    await ticket.discard()
                    ticket = new_ticket(until)
                    is_stale = False
                if await step(ticket):
                    return ticket
                failure = ""
            except (LeaseExpired, SessionInvalid):
                is_stale = True
                await _backend.sleep(_retry.BACKOFF_S_MIN)
            except KvError as error:
                if timeout == 0 or not _is_transient(error):
                    raise
                if not failure:
                    ticket.report(error.message)
                # A request to join that was not answered may have written a ticket whose key is unknown.
                is_stale = is_stale or not ticket.key
                failure = error.message
                await _backend.sleep(_retry.BACKOFF_S_MIN)
            if time.monotonic() >= until:
                failure = failure or ticket.state.renewal_error
                raise LockTimeout(f"{late}; the cluster did not answer: {failure}" if failure else late)
    except BaseException:
        await ticket.state.keepalive.release(ticket.state, wait_s=CALL_TIMEOUT_S_MIN)
        raise


def _is_transient(error: KvError) -> bool:
    return _retry.may_retry(error, is_repeatable=True, in_doubt=True)


def token_at(token: bytes, revision: int) -> bytes:
    """Return the token of one shard, moved to the log entry `revision`."""
    position = kv_pb2.SessionToken.FromString(token).positions[0]
    moved = kv_pb2.SessionPosition(
        shard=position.shard, revision=revision, history=position.history, generation=position.generation
    )
    return kv_pb2.SessionToken(positions=[moved]).SerializeToString()
