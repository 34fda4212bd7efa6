"""Keeps all leases of etcd or of a keyspace alive while their holders are cut off.

Invariant: a lease that the keeper has listed either stays alive, or is revoked by a client, or is recorded in
`expired`. A lease that ends before its last renewal has run out cannot have expired, so it was revoked.
"""

from __future__ import annotations

import heapq
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol, Self

from kvctl.cli.errors import CliError
from kvctl.cli.format import count_text
from kvctl.migration.follower import refused

POLL_INTERVAL_S = 0.25
BUSY_POLL_INTERVAL_S = 0.005
"""The pause between rounds while renewals are due. It lets another thread take the lock."""
ROUND_LEASES_MAX = 500
"""A round renews at most this many known and this many new leases, so that neither kind waits for long."""
TTL_S_MIN = 1.0
"""The shortest TTL that etcd grants with any configuration."""


class LeaseServer(Protocol):
    """An etcd cluster or a keyspace."""

    def leases(self) -> list[int]: ...
    def renew(self, leases: Sequence[int]) -> dict[int, int]: ...


class _Held(NamedTuple):
    until: float
    """The monotonic time before which the lease cannot expire."""
    ttl_s: int
    """The granted TTL, or 0 before the first renewal."""


class LeaseKeeper:
    """A context manager that renews all leases at once, and then in a thread at half of their TTLs."""

    def __init__(self, server: LeaseServer) -> None:
        """Create a keeper. No other thread may use `server`."""
        self._server = server
        self._held: dict[int, _Held] = {}
        self._revoked: set[int] = set()
        self._listed_at = float("-inf")
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.expired: set[int] = set()
        """The leases that may have expired."""

    def __enter__(self) -> Self:
        self.ttls_s()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def ttls_s(self) -> dict[int, int]:
        """List the leases again, and return the granted TTL of each."""
        with self._lock:
            self._list()
            while not all(held.ttl_s for held in self._held.values()):
                self._renew_some()
            return {lease: held.ttl_s for lease, held in self._held.items()}

    def is_alive_or_revoked(self, lease: int) -> bool:
        """Return True if the keeper has listed the lease, and knows that it has not expired."""
        return lease in self._held or lease in self._revoked

    def check_none_expired(self, consequence: str) -> None:
        """Raise `CliError` if a lease may have expired. `consequence` says what was therefore not done."""
        if expired := sorted(self.expired.copy()):
            raise refused(
                f"{count_text(len(expired), 'lease')}, such as {expired[0]:x}, expired without a "
                f"renewal, so {consequence}",
                "the keys of these leases are deleted; reconnect the applications and start again, or repeat "
                "the command to continue without these leases",
            )

    def _run(self) -> None:
        is_busy = False
        while not self._stop.wait(BUSY_POLL_INTERVAL_S if is_busy else POLL_INTERVAL_S):
            is_busy = False
            # An outage may end in time. Otherwise, `ttls_s` fails or the leases are recorded as expired.
            with self._lock, suppress(CliError):
                if time.monotonic() >= self._listed_at + POLL_INTERVAL_S:
                    self._list()
                is_busy = self._renew_some() >= ROUND_LEASES_MAX

    def _list(self) -> None:
        began = time.monotonic()
        listed = self._server.leases()
        for lease in self._held.keys() - listed:
            self._on_ended(lease)
        new = _Held(self._listed_at + TTL_S_MIN, 0)  # A new lease was granted after the previous list.
        self._held = {lease: self._held.get(lease, new) for lease in listed}
        self._listed_at = began

    def _renew_some(self) -> int:
        """Renew the most urgent leases, and return their number."""
        sent = time.monotonic()
        items = self._held.items()
        due = [(held.until, lease) for lease, held in items if 0 < held.ttl_s >= 2 * (held.until - sent)]
        leases = [lease for _, lease in heapq.nsmallest(ROUND_LEASES_MAX, due)]
        leases += [lease for lease, held in items if not held.ttl_s][:ROUND_LEASES_MAX]
        for lease, ttl_s in (self._server.renew(leases) if leases else {}).items():
            if ttl_s:
                self._held[lease] = _Held(sent + ttl_s, ttl_s)
            else:
                self._on_ended(lease)
        return len(leases)

    def _on_ended(self, lease: int) -> None:
        was_held = time.monotonic() < self._held[lease].until
        (self._revoked if was_held else self.expired).add(lease)
        del self._held[lease]
