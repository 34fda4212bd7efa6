"""Keeps a client's leases alive: one call a shard for all that are about due, again and again until their holders' deadlines.

Invariants:
- A part's deadline moves only by a renewal that was answered, and counts from before that was sent.
- A lease is lost when its deadline has come on this machine's clock, whatever any node says or fails to say, and for good.
"""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from kvclient._backend import async_ as _backend
from kvclient._lease_requests import RENEW_LEASES_MAX, renew_call, revoke_call
from kvclient.errors import ClientClosed, KvError
from kvclient.lease_rules import boot_time, holds_until, shard_of_lease

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient
    from kvclient._async.lease import AsyncLease

LOOK_S = 0.25
"""Timers stand still while a machine sleeps, and the deadlines do not: so often the clock is looked at."""
RENEW_WITHIN_S = (1.5, 6.0)
"""One call gets a third of what is left of its leases, within these; its first node gets a third of that."""
RETRY_S = 0.1


@dataclass(slots=True, eq=False)
class Part:
    """A lease in one shard; times are `boot_time`'s."""

    lease: AsyncLease
    id: int
    anchor: bytes
    """A key of the shard."""
    drift: float
    deadline: float = 0.0
    renew_at: float = 0.0
    """Infinite while a renewal is under way."""


class Renewals:
    """Of one client. `mutex` guards it and all its leases, and is held for all but `close`."""

    def __init__(self, client: AsyncClient) -> None:
        self._client, self._rng = weakref.proxy(client), client._rng
        self.mutex = _backend.Mutex()
        self._changed = _backend.Condition(self.mutex)
        self._parts: dict[Part, None] = {}
        self._next_at = math.inf
        self._jobs: dict[_backend.Job, None] = {}
        self._runs = self._is_closed = False

    def add(self, part: Part, sent: float) -> None:
        """Its grant was sent then. Raises `ClientClosed`."""
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        self._parts[part] = None
        self._on_renewed(part, sent)
        if not self._runs:
            self._runs = True
            self._start(self._run)

    def remove(self, part: Part, *, revoke: bool) -> None:
        """It is renewed no more; nobody waits for its revocation."""
        self._parts.pop(part, None)
        if revoke and not self._is_closed:
            self._start(partial(self.revoke, part))

    async def revoke(self, part: Part) -> None:
        """Without the mutex. Where it fails the lease ends by itself."""
        with contextlib.suppress(KvError):
            await self._client._execute_at_once(revoke_call(part.anchor, part.id), None)

    async def close(self) -> None:
        """The client's connections are closed: all leases are lost."""
        with self.mutex:
            self._is_closed = True
            for part in list(self._parts):
                part.lease._lose("its client was closed")
            self._changed.notify_all()
            jobs = list(self._jobs)
        for job in jobs:
            await job.ended()

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            finally:
                with self.mutex:
                    del self._jobs[job]

        job = _backend.Job(run, "kvclient leases")
        self._jobs[job] = None

    def _on_renewed(self, part: Part, sent: float) -> None:
        part.deadline = holds_until(sent, part.lease.ttl, part.drift)
        self._plan(part, sent + part.lease.ttl / 3 * self._rng.uniform(0.9, 1.1))

    def _plan(self, part: Part, renew_at: float) -> None:
        part.renew_at = renew_at
        if renew_at < self._next_at:
            self._next_at = renew_at
            self._changed.notify_all()

    async def _run(self) -> None:
        with self.mutex:
            while self._parts:
                await self._changed.wait(time.monotonic() + min(LOOK_S, self._next_at - boot_time()))
                if (now := boot_time()) >= self._next_at:
                    self._step(now)
            self._runs = False

    def _step(self, now: float) -> None:
        for part in list(self._parts):
            part.lease._look(now)
        due: dict[int, list[Part]] = {shard_of_lease(part.id): [] for part in self._parts if part.renew_at <= now}
        for part in self._parts:
            # (Those that are half-way there go along.)
            if part.renew_at <= now + part.lease.ttl / 6 and shard_of_lease(part.id) in due:
                due[shard_of_lease(part.id)].append(part)
                part.renew_at = math.inf
        for parts in due.values():
            for first in range(0, len(parts), RENEW_LEASES_MAX):
                self._start(partial(self._renew, parts[first : first + RENEW_LEASES_MAX]))
        self._next_at = min((min(part.renew_at, part.deadline) for part in self._parts), default=math.inf)

    async def _renew(self, parts: list[Part]) -> None:
        call, (least, most) = renew_call(parts[0].anchor, [part.id for part in parts]), RENEW_WITHIN_S
        timeout = min(max(least, (min(part.deadline for part in parts) - boot_time()) / 3), most)
        try:
            response = await self._client._execute_at_once(call, timeout)
        except KvError as error:
            with self.mutex:
                for part in parts:
                    part.lease._trouble = f": {error.message}"
                    self._plan(part, boot_time() + RETRY_S)
            return
        with self.mutex:
            ended, now = frozenset(response.ended), boot_time()
            for part in parts:
                part.lease._look(now)
                if part.id in ended:
                    part.lease._lose("its lease was revoked", part)
                part.lease._trouble = ""
                self._on_renewed(part, call.sent)
