"""Renews and revokes a client's leases in the background, on connections that the application does not use.

Invariants:
- A shard lease's deadline moves only after a successful renewal, and counts from before that was sent.
- A lease is lost permanently when its deadline passes on this machine's clock, regardless of the nodes. The
  only exception is a provisional lease, on which nothing relies yet.
- The lease of a lock key is lost when a renewal finds that key deleted or overwritten (invariant 28).
- A revocation does not depend on its caller, so cancelling or interrupting the caller does not stop it.
"""

from __future__ import annotations

import logging
import math
import random
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.pool import ConnectionPool
from kvclient._backend import async_ as _backend
from kvclient._lease_requests import (
    RENEW_KEYS_MAX,
    RENEW_LEASES_MAX,
    PendingGrant,
    granting_put,
    renew_call,
    revoke_call,
    ttl_ms,
)
from kvclient._requests import Call, ttl_call
from kvclient.errors import (
    ClientClosed,
    InvalidArgument,
    KvError,
    PermissionDenied,
    Unauthenticated,
    Unsupported,
)
from kvclient.uri import ClusterUri
from kvcommon.lease_ids import holds_until, shard_of_lease
from kvcommon.portable import boot_time

logger = logging.getLogger("kvclient")

POLL_S = 0.25
"""The interval at which the clock is read. Timers stop while a machine sleeps, but deadlines do not."""
RENEW_TIMEOUT_S_MIN = 2.1
RENEW_TIMEOUT_S_MAX = 6.0
"""A renewal's timeout is a third of the time that its leases have left, within these bounds."""
HUNG_AFTER_S = 0.5
"""A renewal that is still in flight this long after its deadline is stuck in the transport."""
RETRY_S = 0.1
RETRY_UNAUTHENTICATED_S = 0.5

Execute = Callable[[Call, float | None, ConnectionPool], Awaitable[Any]]


@dataclass(slots=True, eq=False)
class ShardLease:
    """The part of a lease that lives in one shard. Times are in seconds of `boot_time`."""

    lease: LeaseState
    id: int
    anchor: bytes
    """A key in the shard, by which requests are routed."""
    drift: float
    execute: Execute
    deadline: float = 0.0
    renew_at: float = 0.0
    """Infinite while a renewal is in flight."""
    is_revoked: bool = False
    """True once the revocation has been started."""
    pending: PendingGrant | None = None
    """The request that may have granted the lease. If it is set, `id` is only the shard's number."""

    async def revoke(self, timeout: float | None, pool: ConnectionPool) -> None:
        """Revoke the lease, or make sure that its pending grant never takes effect. Raises `KvError`."""
        lease = self.id
        if self.pending is not None:
            try:
                put = granting_put(await self.execute(self.pending.cancel_call(), timeout, pool))
                lease = 0 if put is None else put.lease
            except KvError as error:
                lease = self.pending.lease_from(error)
        if lease:
            await self.execute(revoke_call(self.anchor, lease), timeout, pool)


class LeaseState:
    """The client's record of one lease. The mutex of `LeaseKeepAlive` guards it.

    Args:
        keepalive: Renews the lease.
        ttl: Seconds for which the holder may rely on the lease after a renewal.
        delay: Seconds for which the cluster keeps the lease beyond `ttl`.
        is_provisional: True if the lease only keeps a waiter's queue entry. It is then renewed until the
            cluster reports that it has ended.
    """

    def __init__(
        self, keepalive: LeaseKeepAlive, ttl: float, delay: float = 0.0, *, is_provisional: bool = False
    ) -> None:
        self.keepalive = keepalive
        self.ttl = ttl
        self.delay = delay
        self.is_provisional = is_provisional
        self.changed = _backend.Condition(keepalive.mutex)
        self.parts: dict[int, ShardLease] = {}
        self.granting: set[int] = set()
        """The shards in which a grant is in flight."""
        self.lock_key: kv_pb2.LeasedKey | None = None
        """The key that each renewal checks, if the lease belongs to a lock key."""
        self.is_key_changed = False
        self.end_reason = ""
        self.renewal_error = ""
        self.on_lost: Callable[[], None] | None = None
        self.owner: weakref.ref[Any] | None = None

    def loss_reason(self) -> str:
        """Return why the holder cannot rely on the lease any more, or "" if it can. Takes the mutex."""
        if self.keepalive.binding.is_gone():
            return (
                "it belongs to the process that this one was forked from, or to an event loop that has ended"
            )
        with self.keepalive.mutex:
            return self.end_reason or (self.late_reason if self.is_late else "")

    @property
    def deadline(self) -> float:
        """The `boot_time` until which the lease is certain to be live in all of its shards."""
        return min((part.deadline for part in list(self.parts.values())), default=math.inf)

    @property
    def lost_at(self) -> float:
        """The `boot_time` at which the lease counts as lost unless it is renewed."""
        return math.inf if self.is_provisional else self.deadline

    @property
    def is_late(self) -> bool:
        """True if `lost_at` has passed."""
        return boot_time() >= self.lost_at

    @property
    def late_reason(self) -> str:
        """The explanation for a missed deadline."""
        return f"it was not renewed within {self.ttl:g} s" + (
            f": {self.renewal_error}" if self.renewal_error else ""
        )


class LeaseKeepAlive:
    """Keeps the leases of one client alive in one process.

    `bind` needs no lock, `release` and `close` take `mutex`, and the other methods expect it to be held.
    """

    def __init__(
        self,
        uri: ClusterUri,
        binding: _backend.LoopBinding,
        new_pool: Callable[[], ConnectionPool],
        rng: random.Random,
    ) -> None:
        self.binding = binding
        self.mutex = _backend.Mutex()
        self.pool = new_pool()
        self._uri = uri
        self._new_pool = new_pool
        self._rng = rng
        self._changed = _backend.Condition(self.mutex)
        self._parts: dict[ShardLease, None] = {}
        self._next_at = math.inf
        self._scheduler: _backend.Task | None = None
        self._tasks = _backend.TaskGroup("kvclient leases")
        self._in_flight: dict[tuple[ShardLease, ...], float] = {}
        """The renewals in flight, each with the time at which it counts as hung."""
        self._revoking: set[ShardLease] = set()
        """The parts whose first attempt at revocation is in flight."""
        self._failing_shards: set[int] = set()
        self._orphans: deque[tuple[LeaseState, str]] = deque()
        self._is_closed = False

    def add(self, part: ShardLease, sent: float) -> None:
        """Start to renew a shard lease whose grant was sent at the `boot_time` `sent`.

        A pending part is not renewed, but it is revoked like any other.
        """
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        if part.pending is None:
            self._on_renewed(part, sent)
        else:
            part.renew_at = math.inf
        part.lease.parts[shard_of_lease(part.id)] = part
        self._parts[part] = None
        if self._scheduler is None or not self._scheduler.is_running():
            self._scheduler = self._tasks.start(self._run)

    def replace_pending(self, part: ShardLease, granted: ShardLease | None, sent: float) -> None:
        """Replace a pending part by the outcome of its grant, which is None if there is no lease."""
        if part.lease.end_reason:
            # The revocation of the pending part may have failed.
            self._revoke_all([] if granted is None else [granted])
            return
        del self._parts[part]
        del part.lease.parts[part.id]
        if granted is not None:
            self.add(granted, sent)

    def bind(self, lease: LeaseState, owner: object, description: str) -> None:
        """End the lease when `owner` is garbage-collected."""
        # The garbage collector may run on a thread that holds the mutex, so the callback only queues the
        # lease.
        lease.owner = weakref.ref(owner, lambda _: self._orphans.append((lease, description)))

    def promote(self, lease: LeaseState) -> bool:
        """Let the holder rely on a provisional lease. Return False if too little of its TTL is left."""
        if lease.end_reason or lease.deadline - boot_time() < lease.ttl / 3:
            return False
        lease.is_provisional = False
        self._wake_at(lease.deadline)
        return True

    async def release(self, lease: LeaseState, wait_s: float = math.inf) -> None:
        """End a lease and revoke it in all of its shards concurrently.

        Wait for the revocations for at most `wait_s` seconds and the client's default timeout. Do not wait
        for a shard that is known to be unreachable.
        """
        if self.binding.is_gone():
            return
        with self.mutex:
            lease.on_lost = None
            self._expire_if_late(lease, boot_time())
            was_lost = bool(lease.end_reason) and not lease.is_provisional
            self._end(lease, "it was released")
            if was_lost and lease.delay:
                return  # After a loss, the next holder must wait for the delay.
            parts = list(lease.parts.values())
            self._revoke_all(parts)
            until = time.monotonic() + min(wait_s, self._uri.timeout)
            while self._is_revoking(parts) and time.monotonic() < until:
                await lease.changed.wait(until)

    async def close(self) -> None:
        """End all leases, wait at most the client's default timeout for their revocation, and disconnect."""
        until = time.monotonic() + self._uri.timeout
        with self.mutex:
            for part in list(self._parts):
                self._abandon(part.lease, "its client was closed")
            self._is_closed = True
            self._changed.notify_all()
            while self._is_revoking(self._revoking) and time.monotonic() < until:
                await self._changed.wait(until)
        await self.pool.close()
        await self._tasks.ended(time.monotonic() + HUNG_AFTER_S)

    def _end(self, lease: LeaseState, reason: str) -> None:
        for part in lease.parts.values():
            self._parts.pop(part, None)
        lease.end_reason = lease.end_reason or reason
        lease.owner = None
        lease.changed.notify_all()
        if lease.on_lost is not None:
            lease.on_lost()
            lease.on_lost = None

    def _lose(self, part: ShardLease, reason: str) -> None:
        """End a lease because it failed in one shard.

        In that shard it is left to expire, because its holder may not have stopped yet.
        """
        if not part.lease.end_reason:
            self._end(part.lease, reason)
            self._revoke_all(other for other in part.lease.parts.values() if other is not part)

    def _abandon(self, lease: LeaseState, reason: str) -> None:
        """End a lease that its holder has not released."""
        if not lease.end_reason:
            self._end(lease, reason)
            if lease.is_provisional or not lease.delay:
                self._revoke_all(lease.parts.values())

    def _expire_if_late(self, lease: LeaseState, now: float) -> None:
        if now >= lease.lost_at:
            self._lose(min(lease.parts.values(), key=lambda part: part.deadline), lease.late_reason)

    def _is_revoking(self, parts: Iterable[ShardLease]) -> bool:
        return any(
            part in self._revoking and shard_of_lease(part.id) not in self._failing_shards for part in parts
        )

    def _revoke_all(self, parts: Iterable[ShardLease]) -> None:
        for part in parts:
            if not self._is_closed and not part.is_revoked:
                self._tasks.start(partial(self._revoke, part))
                part.is_revoked = True
                self._revoking.add(part)

    async def _revoke(self, part: ShardLease) -> None:
        """Revoke a shard lease. Retry for one TTL, after which a running cluster has expired it anyway."""
        until = time.monotonic() + part.lease.ttl
        while not self.binding.is_gone():
            error = None
            try:
                await part.revoke(None, self.pool)
            except KvError as caught:
                error = caught
            with self.mutex:
                self._note_outcome(part, error)
                self._revoking.discard(part)
                part.lease.changed.notify_all()
                if self._is_closed:
                    self._changed.notify_all()
                if error is None or self._is_closed or self._is_permanent(error) or time.monotonic() >= until:
                    return
            await _backend.sleep(_backoff_after(error))

    def _is_permanent(self, error: KvError) -> bool:
        if isinstance(error, Unauthenticated):
            # A token or certificate in a directory may be replaced.
            return self._uri.credentials.directory is None
        return isinstance(error, PermissionDenied | InvalidArgument | Unsupported)

    def _note_outcome(self, part: ShardLease, error: KvError | None) -> None:
        if error is not None and _retry.may_retry(error, is_repeatable=True):
            self._failing_shards.add(shard_of_lease(part.id))
        else:
            self._failing_shards.discard(shard_of_lease(part.id))

    def _on_renewed(self, part: ShardLease, sent: float) -> None:
        self._note_outcome(part, None)
        part.deadline = holds_until(sent, part.lease.ttl, part.drift)
        part.renew_at = sent + part.lease.ttl / 3 * self._rng.uniform(0.9, 1.1)
        self._wake_at(part.renew_at)

    def _wake_at(self, moment: float) -> None:
        if moment < self._next_at:
            self._next_at = moment
            self._changed.notify_all()

    async def _run(self) -> None:
        with self.mutex:
            while self._parts:
                await self._changed.wait(time.monotonic() + min(POLL_S, self._next_at - boot_time()))
                if self.binding.is_gone():
                    break  # Greenlets survive a fork, and the child must not renew its parent's leases.
                while self._orphans:
                    lease, description = self._orphans.popleft()
                    logger.warning(
                        "%s was garbage-collected before it was released; releasing it now", description
                    )
                    lease.on_lost = None
                    self._abandon(lease, "it was garbage-collected")
                if (now := boot_time()) >= self._next_at:
                    self._step(now)
            self._scheduler = None

    def _step(self, now: float) -> None:
        for part in list(self._parts):
            self._expire_if_late(part.lease, now)
        if any(now >= hung_at for hung_at in self._in_flight.values()):
            self._replace_connections(now)
        due: dict[int, list[ShardLease]] = {
            shard_of_lease(part.id): [] for part in self._parts if part.renew_at <= now
        }
        for part in self._parts:
            # Leases that are halfway to their renewal join the call, so that a shard's renewals coincide.
            if part.renew_at <= now + part.lease.ttl / 6 and shard_of_lease(part.id) in due:
                due[shard_of_lease(part.id)].append(part)
                part.renew_at = math.inf
        for parts in due.values():
            for chunk in _split_into_calls(parts):
                self._start_renewal(chunk, now)
        moments = (min(part.renew_at, part.lease.lost_at) for part in self._parts)
        self._next_at = min((*moments, *self._in_flight.values()), default=math.inf)

    def _replace_connections(self, now: float) -> None:
        """Abandon a stuck renewal, and repeat all renewals in flight on new connections."""
        self._tasks.start(self.pool.close)
        self.pool = self._new_pool()
        for parts in self._in_flight:
            for part in parts:
                if part in self._parts:
                    part.renew_at = now
                    part.lease.renewal_error = "a renewal did not complete by its deadline"
        self._in_flight.clear()

    def _start_renewal(self, parts: tuple[ShardLease, ...], now: float) -> None:
        timeout = min(
            max(RENEW_TIMEOUT_S_MIN, (min(part.deadline for part in parts) - now) / 3), RENEW_TIMEOUT_S_MAX
        )
        self._in_flight[parts] = now + timeout + HUNG_AFTER_S
        keys = [key for part in parts if (key := part.lease.lock_key) is not None]
        self._tasks.start(partial(self._renew, parts, keys, timeout, self.pool))

    async def _renew(
        self,
        parts: tuple[ShardLease, ...],
        keys: list[kv_pb2.LeasedKey],
        timeout: float,
        pool: ConnectionPool,
    ) -> None:
        call = renew_call(parts[0].anchor, [part.id for part in parts], keys)
        outcome: kv_pb2.RenewResponse | KvError
        try:
            outcome = await parts[0].execute(call, timeout, pool)
        except KvError as error:
            outcome = error
        with self.mutex:
            if pool is not self.pool:
                return
            del self._in_flight[parts]
            for part in parts:
                self._expire_if_late(part.lease, boot_time())
            live = [part for part in parts if part in self._parts]
            if isinstance(outcome, KvError):
                self._on_failure(live, outcome)
            else:
                self._on_response(live, outcome, call.sent)

    def _on_failure(self, parts: list[ShardLease], error: KvError) -> None:
        for part in parts:
            self._note_outcome(part, error)
            if self._is_permanent(error):
                self._lose(part, f"its lease may not be renewed: {error.message}")
            else:
                part.lease.renewal_error = error.message
                part.renew_at = boot_time() + _backoff_after(error)
                self._wake_at(part.renew_at)

    def _on_response(self, parts: list[ShardLease], response: kv_pb2.RenewResponse, sent: float) -> None:
        ended = frozenset(response.ended)
        denied = frozenset(response.denied)
        key_changed = frozenset(response.key_changed)
        for part in parts:
            if part.id in ended:
                self._lose(part, "its lease was revoked")
            elif part.id in denied:
                self._lose(
                    part, "its lease may not be renewed: its user has lost a permission since it was granted"
                )
            elif part.id in key_changed:
                part.lease.is_key_changed = True
                self._lose(part, "its key was deleted or overwritten")
                self._tasks.start(partial(self._expire_lock_key, part))
            else:
                part.lease.renewal_error = ""
                self._on_renewed(part, sent)
                if part.lease.is_provisional:
                    part.lease.changed.notify_all()

    async def _expire_lock_key(self, part: ShardLease) -> None:
        """Give a changed lock key the TTL of its lease. Without either, it would block its queue forever."""
        lease = part.lease
        assert lease.lock_key is not None
        with suppress(KvError):
            await part.execute(ttl_call(lease.lock_key.key, ttl_ms(lease.ttl + lease.delay)), None, self.pool)


def _split_into_calls(parts: list[ShardLease]) -> Iterator[tuple[ShardLease, ...]]:
    """Split the leases of a shard so that no renewal has too many leases or lock keys."""
    chunk: list[ShardLease] = []
    keys = 0
    for part in parts:
        if len(chunk) == RENEW_LEASES_MAX or keys == RENEW_KEYS_MAX:
            yield tuple(chunk)
            chunk = []
            keys = 0
        chunk.append(part)
        keys += part.lease.lock_key is not None
    yield tuple(chunk)


def _backoff_after(error: KvError) -> float:
    return RETRY_UNAUTHENTICATED_S if isinstance(error, Unauthenticated) else RETRY_S
