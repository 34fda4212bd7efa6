"""Makes time pass in the shards that this node leads: one kind of entry renews leases, ends what is due, and logs the age.

A shard has one such entry under way at a time, and it has room in every queue: however many renew, and however busy the node
is, renewals cost twenty entries a second at most and are not refused for other work (invariant 21).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from kvapi.v1 import replication_pb2
from kvnode.errors import DamagedRow, KvnodeError, NoLeader
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.space import Space
from kvnode.runtime.waiters import resolve
from kvnode.shard.apply_result import Expired
from kvnode.shard.replica import Replica
from kvnode.types import Seconds, Shard

AGE_LOGGED_EVERY_MS = 1_000
"""While anything waits for it. So much of its age a shard loses with a leader."""


class Tick:
    """The renewals of one entry, and who waits for it; as a token it hears what became of it."""

    def __init__(self) -> None:
        self.leases: dict[int, None] = {}
        self.waiting: list[asyncio.Future[Expired]] = []
        self.is_over = False
        self.on_full: Callable[[], None] = lambda: None

    def done(self) -> bool:
        """See `tokens.Token`."""
        return self.is_over

    def set_result(self, outcome: Expired | KvnodeError, /) -> None:
        """See `tokens.Token`."""
        self.is_over = True
        for future in self.waiting:
            resolve(future, outcome)
        if isinstance(outcome, Expired) and outcome.is_full:
            self.on_full()

    set_exception = set_result


class Lessor(Subsystem):
    """Proposes the entries that renew leases and expire keys in the shards that this node leads."""

    def __init__(self, local: LocalReplicas, space: Space, monotonic: Callable[[], Seconds]) -> None:
        self._local = local
        self._space = space
        self._monotonic = monotonic
        self._loop = local.driver.loop
        self._next: dict[Shard, Tick] = {}
        self._last: dict[Shard, Tick] = {}

    def renew(self, shard: Shard, leases: Sequence[int]) -> asyncio.Future[Expired]:
        """Renew living leases with the shard's next entry, which names each of them once. Raises why this node cannot write."""
        self._local.intake.check_writable()
        tick = self._next.setdefault(shard, Tick())
        tick.leases.update(dict.fromkeys(leases))
        tick.waiting.append(self._loop.create_future())
        return tick.waiting[-1]

    def tick(self) -> None:
        """Proposes what is due."""
        for shard in {**self._local.replicas, **self._next}:
            with suppress(DamagedRow):  # Until it is repaired.
                self._step(shard)

    def _step(self, shard: Shard) -> None:
        replica = self._local.replicas.get(shard)
        if replica is None or not replica.is_leader:
            if shard in self._next:
                self._next.pop(shard).set_exception(
                    NoLeader(f"shard {shard}: its leader has changed; try again", shard=shard)
                )
            return
        expiry = replica.machine.expiry
        raft = replica.raft
        if (
            replica.lease_clock.term != raft.term
            and not expiry.is_idle
            and replica.applied >= raft.term_start_index
        ):
            replica.lease_clock.start(raft.term, expiry.age_ms, self._monotonic)
        age_ms = replica.age_ms()
        is_busy = shard in self._last and not self._last[shard].is_over
        if is_busy or not replica.takes_proposals or self._local.driver.out_of_space:
            return
        if shard not in self._next and not expiry.is_idle and self._space.is_flush_behind():
            return  # Expiring many keys at once could make the next flush too large to fit.
        runs = age_ms > 0 and not expiry.is_idle
        if shard in self._next or (
            runs and (age_ms >= expiry.age_ms + AGE_LOGGED_EVERY_MS or expiry.has_due(age_ms))
        ):
            self._propose(replica, age_ms)

    def _propose(self, replica: Replica, age_ms: int) -> None:
        shard = replica.shard
        tick = self._last[shard] = self._next.pop(shard, Tick())
        tick.on_full = lambda: self._step(
            shard
        )  # The tick outlives a replica that moves away, and must not keep it in memory.
        expire = replication_pb2.ExpireCommand(renew=list(tick.leases))
        command = replication_pb2.Command(hlc=replica.clock(), age_ms=age_ms, expire=expire)
        replica.propose([(tick, command.SerializeToString())], self._loop.time())
        self._local.driver.wake(shard)
