"""The waits on this node's replicas that run in tasks, and the errors for waits that reach their deadline.

Operations use the waits for acknowledgements and sessions. Subsystems that are written as coroutines, such as
leases and backups, also read through this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import SessionPosition
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import (
    DeadlineExpired,
    KvnodeError,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
)
from kvnode.observability.stages import ACK_WAIT, ADMISSION, LEADER_WAIT, READ_INDEX, REPLY, SESSION_WAIT
from kvnode.routing import session
from kvnode.routing.proposer import Proposer
from kvnode.routing.read_index import ReadIndexes
from kvnode.routing.responses import Responses
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import Timer, wait_for_change, wait_for_outcome
from kvnode.runtime.waiters import resolve
from kvnode.shard.replica import Replica
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Index, NodeName, Seconds, Shard

OUTCOME_WAIT_MAX: Seconds = 0.7
"""The time that a stopping node waits for its proposals' outcomes. It is less than the grace period."""
ACKS_PARKED_AFTER: Seconds = 0.5
"""An eventual write that waits this long for acknowledgements is parked, which frees its admission slot."""
SESSION_POLLED_AFTER: Seconds = 0.5
"""A session read that has waited this long starts to poll. Waking many reads on every write would be slow."""
SESSION_POLL_INTERVAL_MAX: Seconds = 0.5
"""The longest interval between two polls of a session read."""


@dataclass(eq=False, repr=False)
class LocalReplicas(Subsystem):
    """The async interface to the replicas that this node hosts."""

    me: NodeName
    driver: Driver
    replicas: dict[Shard, Replica]
    """Only the replicas that may serve clients."""
    proposer: Proposer
    read_indexes: ReadIndexes
    responses: Responses
    locks: LockWaitQueue
    is_responsive: Callable[[NodeName], bool]
    """A predicate that is False for a peer that the failure detector suspects."""
    reached_only_by_others: Callable[[], list[NodeName]]
    """Returns the peers that this node cannot call although other nodes can."""

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._ack_waiters: dict[Shard, list[tuple[int, int, asyncio.Future[int]]]] = {}

    def every_second(self) -> None:
        """Drop the lock queues of shards that have moved away."""
        self.locks.forget_departed(self.driver.replicas)

    # ---- waiting -------------------------------------------------------------------------------------------

    def _check_deadline(self, context: RequestContext) -> None:
        if self._loop.time() >= context.deadline:
            raise DeadlineExpired("the deadline expired before the request was proposed; nothing was stored")

    def stop_serving(self) -> None:
        """Fail current and future requests that wait for peers, so that their clients can retry elsewhere.

        If no other node took over a shard, its proposals may still commit. They fail with `OutcomeUnknown`
        after `OUTCOME_WAIT_MAX`, while the server can still send that response.
        """
        self.proposer.serving = False
        self._fail_waiters(is_final=False)
        self._loop.call_later(OUTCOME_WAIT_MAX, self._fail_waiters, True)

    def _fail_waiters(self, is_final: bool) -> None:
        for shard, replica in self.replicas.items():
            replica.fail_waiters(self.proposer.stopping_error(), is_final)
            self.driver.wake(shard)

    # ---- strong --------------------------------------------------------------------------------------------

    def unreachable_voters(self, replica: Replica) -> list[NodeName]:
        """Return the shard's other voters that the failure detector suspects."""
        return [
            name for name in sorted(replica.raft.voters) if name != self.me and not self.is_responsive(name)
        ]

    def describe_unreachable(self, replica: Replica) -> str:
        """Return a suffix for error messages, such as ": n2, n3 are not responding", or an empty string."""
        if names := [name for name in self.reached_only_by_others() if name in replica.raft.voters]:
            return f": {self.me} cannot reach {', '.join(names)}, although other nodes can (see kvctl health)"
        names = self.unreachable_voters(replica)
        return f": {', '.join(names)} {'are' if len(names) > 1 else 'is'} not responding" if names else ""

    def write_timeout_error(self, replica: Replica) -> KvnodeError:
        """Return the error for a write whose deadline expired after it was proposed."""
        return OutcomeUnknown(
            f"shard {replica.shard}: the deadline expired while {self.me} was waiting for the write to "
            f"commit{self.describe_unreachable(replica)}; the write may or may not take effect, "
            "so read the key before you retry",
            shard=replica.shard,
        )

    async def read_barrier(self, replica: Replica, leader_name: str, context: RequestContext) -> Index:
        """Wait until this replica may serve a linearizable read (ReadIndex), and return the index.

        Transactions that were prepared at or below the index may already be committed, so the caller must
        also wait for their locks with `LockWaitQueue.until_readable`.
        """
        self._check_deadline(context)
        context.timeline.shard = replica.shard
        context.timeline.enter(READ_INDEX)
        future: asyncio.Future[Index] = self._loop.create_future()
        self.read_indexes.request(replica, leader_name, future, context.deadline)
        try:
            applied: Index = await wait_for_outcome(
                future, context.deadline, lambda: self.read_timeout_error(replica)
            )
            context.timeline.enter(REPLY)
            return applied
        finally:
            replica.waiters.forget(future)

    def read_timeout_error(self, replica: Replica) -> KvnodeError:
        """Return the error for a strong read whose deadline expired during ReadIndex."""
        return DeadlineExpired(
            f"shard {replica.shard}: the deadline expired before a majority confirmed the leader for the read"
            f"{self.describe_unreachable(replica)}",
            shard=replica.shard,
        )

    # ---- eventual ------------------------------------------------------------------------------------------

    async def wait_for_acks(self, replica: Replica, sequence: int, acks: int, context: RequestContext) -> int:
        """Wait until `acks` replicas have stored this node's eventual write, and return how many have."""
        context.timeline.enter(ACK_WAIT)
        pending = replica.pending_writes
        pending.ack_wanted = max(pending.ack_wanted, sequence)
        future: asyncio.Future[int] = self._loop.create_future()
        self._ack_waiters.setdefault(replica.shard, []).append((sequence, acks, future))
        self.on_eventual_ack(replica.shard)
        self.driver.send_eventual_now()
        try:
            # Do not count the replicas again after the wait. The shard may have moved away and back, with a
            # new `PendingWrites`.
            with Timer(
                self._loop,
                context.deadline,
                lambda: resolve(future, self._acks_timeout_error(replica, sequence, acks)),
            ):
                await asyncio.wait((future,), timeout=ACKS_PARKED_AFTER)
                with nullcontext() if future.done() else context.long_wait:
                    held = await future
            context.timeline.enter(REPLY)
            return held
        except Overloaded:  # Overloaded is a definite error, but the write is already stored.
            raise self._acks_timeout_error(replica, sequence, acks) from None
        finally:
            future.cancel()

    def _acks_timeout_error(self, replica: Replica, sequence: int, acks: int) -> KvnodeError:
        held = replica.pending_writes.replicas_holding(sequence)
        return OutcomeUnknown(
            f"shard {replica.shard}: the write is durable on only {held} of the {acks} requested replicas so "
            "far; replication continues in the background",
            shard=replica.shard,
            acks=held,
            operation_id=self.responses.operation_id(replica, sequence),
        )

    def on_eventual_ack(self, shard: Shard) -> None:
        """Wake the eventual writes that have enough acknowledgements after a peer stored more of them."""
        # Use the driver's replicas, which include learners.
        waiters = self._ack_waiters.get(shard)
        replica = self.driver.replicas.get(shard)
        if not waiters or replica is None:
            return
        remaining = []
        for sequence, acks, future in waiters:
            if future.done():
                continue
            if (held := replica.pending_writes.replicas_holding(sequence)) >= acks:
                future.set_result(held)
            else:
                remaining.append((sequence, acks, future))
        self._ack_waiters[shard] = remaining

    def replica(self, shard: Shard) -> Replica:
        """Return the shard's replica. Raise `NoLeader` if the shard moved away while the request waited."""
        if shard not in self.replicas:
            raise self._moved(shard)
        return self.replicas[shard]

    def check_hosted(self, replica: Replica) -> None:
        """Raise `NoLeader` if this replica was removed from the node, or is installing a snapshot.

        Its rows may have been deleted or replaced, even if the node has a new replica of the shard by now.
        """
        if self.replicas.get(replica.shard) is not replica:
            raise self._moved(replica.shard)
        if replica.installing:
            shard = replica.shard
            raise NoLeader(f"shard {shard}: {self.me} is installing a snapshot; try again", shard=shard)

    def _moved(self, shard: Shard) -> NoLeader:
        return NoLeader(f"shard {shard} has moved away from {self.me}; try again", shard=shard)

    async def wait_for_session(
        self, replica: Replica, seen: SessionPosition | None, until: Seconds, context: RequestContext
    ) -> None:
        """Wait until the replica has everything that the session has seen, or until `until`.

        Raise `SessionLost` as soon as the replica's first entry shows that the token is from another
        generation.
        """

        def is_served() -> bool:
            if seen is not None:
                session.check_history(replica, seen)
            return session.is_served_by(replica, seen)

        await self.wait_for_writes(replica, is_served, until, context)

    async def wait_for_writes(
        self, replica: Replica, have_arrived: Callable[[], bool], until: Seconds, context: RequestContext
    ) -> None:
        """Wait until the writes that a client has seen `have_arrived` at the replica, or until `until`."""
        context.timeline.enter(SESSION_WAIT)
        began = self._loop.time()
        with context.long_wait:
            while not have_arrived():
                self.proposer.check_serving()
                now = self._loop.time()
                if now >= until:
                    return
                if now < began + SESSION_POLLED_AFTER:
                    wake_at = began + SESSION_POLLED_AFTER
                    register = ShardWaiters.for_change
                else:
                    wake_at = now + min(SESSION_POLL_INTERVAL_MAX, (now - began) / 4)
                    register = ShardWaiters.for_leader
                await wait_for_change(
                    self._loop.create_future(), min(until, wake_at), [replica.waiters], register
                )
        context.timeline.enter(REPLY)

    async def wait_for_first_leader(self, replica: Replica, context: RequestContext) -> None:
        """Wait until a restarted replica has heard a leader, for at most half of the request's time."""
        until = min(replica.awaits_leader_until, (self._loop.time() + context.deadline) / 2)
        context.timeline.enter(LEADER_WAIT)
        while replica.awaits_leader_until and self._loop.time() < until:
            await wait_for_change(
                self._loop.create_future(), until, [replica.waiters], ShardWaiters.for_leader
            )
        context.timeline.enter(ADMISSION)

    # ---- response metadata ---------------------------------------------------------------------------------

    def served(self, replica: Replica, consistency: int) -> kv_pb2.Served:
        """Return the `Served` metadata for a response that is a library message."""
        return kv_pb2.Served.FromString(self.responses.served(replica, consistency, b"").encode())
