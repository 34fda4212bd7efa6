"""Proposes the log entries that renew leases, expire keys and advance a shard's lease time.

One kind of entry does all three. A shard has at most one such entry in flight, and it bypasses the queue
limits. Renewals therefore cost at most twenty entries per second, regardless of the number of clients, and
other load cannot cause their rejection (invariant 21).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from kvapi.v1 import replication_pb2
from kvnode.errors import CorruptRow, KvnodeError, NoLeader
from kvnode.routing.proposer import Proposer
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import TICK, Subsystem
from kvnode.runtime.waiters import resolve
from kvnode.shard.apply_result import ApplyResult, Expired
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.types import Seconds, Shard

LEASE_TIME_LOG_INTERVAL_MS = 1_000
"""The interval for logging the lease time while anything can expire. A leader change loses this much."""


class RenewalBatch:
    """The renewals that share one log entry, and their futures. It is the entry's `Waiter`."""

    def __init__(self, on_full: Callable[[], None]) -> None:
        self.leases: dict[int, None] = {}
        self.waiting: list[asyncio.Future[Expired]] = []
        self.is_done = False
        self.resume_at = b""
        self._on_full = on_full

    def done(self) -> bool:
        """Return True if the entry has a result."""
        return self.is_done

    def set_result(self, outcome: ApplyResult, /) -> None:
        """Pass the entry's result or error to all waiting renewals."""
        assert isinstance(outcome, (Expired, KvnodeError))
        self.is_done = True
        self.resume_at = outcome.resume_at if isinstance(outcome, Expired) else b""
        for future in self.waiting:
            resolve(future, outcome)
        if isinstance(outcome, Expired) and outcome.is_full:
            self._on_full()

    set_exception = set_result


@dataclass(eq=False, repr=False)
class Lessor(Subsystem):
    """Proposes the entries that renew leases and expire keys in the shards that this node leads."""

    driver: Driver
    replicas: Mapping[Shard, Replica]
    proposer: Proposer
    space: Space
    monotonic: Callable[[], Seconds]

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._next: dict[Shard, RenewalBatch] = {}
        self._last: dict[Shard, RenewalBatch] = {}

    def renew(self, shard: Shard, leases: Sequence[int]) -> asyncio.Future[Expired]:
        """Add active leases to the shard's next entry, and return a future for that entry's result.

        Raise `Unavailable` or `NoSpace` if this node cannot write.
        """
        self.proposer.check_writable()
        batch = self._next.setdefault(shard, self._new_batch(shard))
        batch.leases.update(dict.fromkeys(leases))
        batch.waiting.append(self._loop.create_future())
        return batch.waiting[-1]

    async def advance(self, shard: Shard, lease_time_ms: int) -> int:
        """Move a shard's lease time forward to `lease_time_ms`, and delete everything that expires by then.

        Return the shard's lease time. Raise `NoLeader` unless this node leads the shard. Only fault injection
        may call this, because a lease can end while its holder still relies on it (invariant 19).
        """
        while True:
            replica = self.replicas.get(shard)
            if replica is None or not replica.is_leader:
                raise NoLeader(f"shard {shard}: this node is not the leader; call the leader", shard=shard)
            self.proposer.check_writable()
            self._maybe_start_clock(replica)
            replica.lease_clock.advance_to(lease_time_ms)
            # The jump gets its own entry, because a renewal in the same entry would save its lease.
            batch = self._new_batch(shard)
            batch.waiting.append(self._loop.create_future())
            self._propose(replica, batch, replica.lease_time_ms())
            expired = await batch.waiting[0]
            expiry = replica.machine.expiry
            if expiry.is_idle or (
                expiry.lease_time_ms >= lease_time_ms and not expiry.has_due(lease_time_ms)
            ):
                return expiry.lease_time_ms
            if not expired.is_full:  # A transaction may hold a lock on a due key.
                await asyncio.sleep(TICK)

    def _new_batch(self, shard: Shard) -> RenewalBatch:
        # Capture only the shard: the batch outlives a replica that moves away, and must not keep it alive.
        return RenewalBatch(on_full=lambda: self._step(shard))

    def tick(self) -> None:
        """Propose an entry in each shard that has waiting renewals, due expirations or lease time to log."""
        led = {shard: replica for shard, replica in self.replicas.items() if replica.is_leader}
        for shard in {**led, **self._next}:
            with suppress(CorruptRow):  # Skip the shard until the row is repaired.
                self._step(shard)

    def _step(self, shard: Shard) -> None:
        replica = self.replicas.get(shard)
        if replica is None or not replica.is_leader:
            if shard in self._next:
                self._next.pop(shard).set_exception(
                    NoLeader(f"shard {shard}: this node is no longer the leader; try again", shard=shard)
                )
            return
        expiry = replica.machine.expiry
        self._maybe_start_clock(replica)
        lease_time_ms = replica.lease_time_ms()
        is_busy = shard in self._last and not self._last[shard].is_done
        if is_busy or not replica.takes_proposals or self.driver.out_of_space:
            return
        if shard not in self._next and not expiry.is_idle and self.space.is_flush_behind():
            return  # Expiring many keys at once could make the next flush too large to fit.
        is_clock_running = lease_time_ms > 0 and not expiry.is_idle
        if shard in self._next or (
            is_clock_running
            and (
                lease_time_ms >= expiry.lease_time_ms + LEASE_TIME_LOG_INTERVAL_MS
                or expiry.has_due(lease_time_ms)
            )
        ):
            resume_at = self._last[shard].resume_at if shard in self._last else b""
            self._last[shard] = self._next.pop(shard, self._new_batch(shard))
            self._propose(replica, self._last[shard], lease_time_ms, resume_at)

    def _maybe_start_clock(self, replica: Replica) -> None:
        expiry = replica.machine.expiry
        raft = replica.raft
        # The clock runs without expiring keys too, because another replica may have pending ones.
        if replica.lease_clock.term != raft.term and replica.applied >= raft.term_start_index:
            replica.lease_clock.start(raft.term, expiry.lease_time_ms, self.monotonic)

    def _propose(
        self, replica: Replica, batch: RenewalBatch, lease_time_ms: int, resume_at: bytes = b""
    ) -> None:
        expire = replication_pb2.ExpireCommand(renew=list(batch.leases), resume_at=resume_at)
        command = replication_pb2.Command(hlc=replica.clock(), age_ms=lease_time_ms, expire=expire)
        command.space_allowance = replica.space_allowance
        replica.propose([(batch, command.SerializeToString())])
        self.driver.wake(replica.shard)
