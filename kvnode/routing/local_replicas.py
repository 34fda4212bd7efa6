"""Runs reads and writes on this node's replicas, and waits for their results until the request's deadline.

`Proposer` admits and proposes the writes, and `Responses` encodes the results. `Router` has already chosen
this node to serve the request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import limits
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import (
    DeadlineExpired,
    KvnodeError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from kvnode.observability.stages import ACK_WAIT, READ_INDEX, REPLY, SESSION_WAIT
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing import session
from kvnode.routing.proposer import Proposer
from kvnode.routing.responses import Responses
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import Timer, wait_for_change, wait_for_outcome
from kvnode.runtime.waiters import resolve
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import operation_id
from kvnode.shard.transaction_table import Locked
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Change, Hlc, Index, NodeName, Origin, Seconds, Shard, Txn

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
    transport: Transport
    clock: Callable[[], Hlc]
    map: ShardMap
    proposer: Proposer
    is_responsive: Callable[[NodeName], bool]
    """A predicate that is False for a peer that the failure detector suspects."""
    push: Callable[[Shard, Txn], None]

    def __post_init__(self) -> None:
        self._times = self.driver.times
        self._loop = self.driver.loop
        self.responses = Responses(self.me, self.map, self.clock, self.driver.time)
        self.locks = LockWaitQueue(self.driver.loop, self.clock, self.proposer.check_serving, self.push)
        self.contention = ContentionQueue(self.driver.loop, self.proposer.check_serving)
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

    async def execute(
        self, replica: Replica, command: replication_pb2.Command, wanted: Locks, context: RequestContext
    ) -> ApplyResult:
        """Wait until no transaction's locks conflict with `wanted`, then propose a strong write.

        Return the result of applying it. If a transaction locks a key first, wait and propose it again.
        """
        priority = self.locks.new_priority()
        while True:
            if not self.locks.are_free(replica, wanted):
                await self.locks.until_free(replica, wanted, context, priority)
            result = await self.propose(replica, command, context)
            if not isinstance(result, Locked):
                return result

    async def propose(
        self, replica: Replica, command: replication_pb2.Command, context: RequestContext
    ) -> ApplyResult:
        """Propose a command on this leader and return its result once it is applied."""
        self._check_deadline(context)
        future = self._loop.create_future()
        index = self.proposer.propose(replica, command, future, context.timeline)
        try:
            result: ApplyResult = await wait_for_outcome(
                future, context.deadline, lambda: self.write_timeout_error(replica)
            )
            return result
        finally:
            context.timeline.record_proposal(self._times, replica.shard, index)

    def unreachable_voters(self, replica: Replica) -> list[NodeName]:
        """Return the shard's other voters that the failure detector suspects."""
        return [
            name for name in sorted(replica.raft.voters) if name != self.me and not self.is_responsive(name)
        ]

    def describe_unreachable(self, replica: Replica) -> str:
        """Return a suffix for error messages, such as ": n2, n3 are not responding", or an empty string."""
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
        future = self._loop.create_future()
        if replica.is_leader:
            count = len(replica.raft.reads) + 1
            limits.admit(count, limits.READS_PER_SHARD_MAX, "strong reads are waiting", shard=replica.shard)
            replica.read(future, self._loop.time())
        else:
            index = await self._request_read_index(replica.shard, leader_name, context)
            self.proposer.check_serving()
            if replica.raft.disk_full and index > replica.raft.log.stable:
                raise Unavailable(
                    f"shard {replica.shard}: {self.me} is lagging and cannot catch up because it has no "
                    "disk space; use another node"
                )
            replica.waiters.for_applied(index, future)
        self.driver.wake(replica.shard)
        try:
            applied: Index = await wait_for_outcome(
                future, context.deadline, lambda: self.read_timeout_error(replica)
            )
            context.timeline.enter(REPLY)
            return applied
        finally:
            replica.waiters.forget(future)

    async def _request_read_index(self, shard: Shard, leader_name: str, context: RequestContext) -> Index:
        request = replication_pb2.ReadIndexRequest(shard=shard)
        try:
            response = await self.transport.call(leader_name, request, context.deadline - self._loop.time())
        except NotLeader as error:
            raise NoLeader(
                f"shard {shard}: {leader_name} is no longer the leader; try again", shard=shard
            ) from error
        except PeerUnreachable as error:
            raise NoLeader(
                f"shard {shard}: cannot get a read index from the leader {leader_name}: {error}", shard=shard
            ) from error
        index: Index = response.index
        return index

    def read_timeout_error(self, replica: Replica) -> KvnodeError:
        """Return the error for a strong read whose deadline expired during ReadIndex."""
        return DeadlineExpired(
            f"shard {replica.shard}: the deadline expired before a majority confirmed the leader for the read"
            f"{self.describe_unreachable(replica)}",
            shard=replica.shard,
        )

    # ---- eventual ------------------------------------------------------------------------------------------

    async def accept(
        self,
        replica: Replica,
        key: bytes,
        change: Change,
        acks: int,
        token: bytes,
        context: RequestContext,
        ttl: Ttl = NO_TTL,
    ) -> tuple[Write, int]:
        """Accept an eventual write, and return it with the number of replicas that have stored it durably.

        The write is ordered after the session's earlier reads and writes, even if nodes with faster clocks
        served them.
        """
        self._check_deadline(context)
        future = self._loop.create_future()
        timeline = context.timeline
        self.proposer.accept_eventual(replica, key, change, acks, token, future, timeline, ttl)
        write = await wait_for_outcome(future, context.deadline, lambda: self.write_timeout_error(replica))
        timeline.record_eventual_write(self._times, replica.shard, write.sequence)
        if acks <= 1:
            return write, 1
        timeline.enter(ACK_WAIT)
        held = await self._wait_acks(replica, write.sequence, acks, context)
        timeline.enter(REPLY)
        return write, held

    async def _wait_acks(self, replica: Replica, sequence: int, acks: int, context: RequestContext) -> int:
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
                    return await future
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
            operation_id=operation_id(replica.shard, replica.me, sequence) + self.map.operation_suffix,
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
        """Raise `NoLeader` if this replica was removed from the node.

        Its rows may have been deleted, even if the node has a new replica of the same shard by now.
        """
        if self.replicas.get(replica.shard) is not replica:
            raise self._moved(replica.shard)

    def _moved(self, shard: Shard) -> NoLeader:
        return NoLeader(f"shard {shard} has moved away from {self.me}; try again", shard=shard)

    def check_generation(self, token: bytes) -> None:
        """Check that this node has the right data for a request with this session token, if any.

        Raises:
            SessionLost: The token is from another generation of the cluster.
            Unavailable: Another cluster may have the same id. See `membership.split_restore`.
        """
        self.proposer.check_no_split_restore()
        if token and session.is_of_other_generation(session.decode(token), self.map):
            raise session.session_lost()

    async def wait_session(
        self, replica: Replica, seen: kv_pb2.SessionPosition | None, until: Seconds, context: RequestContext
    ) -> bool:
        """Wait until the replica has everything that the session has seen.

        Return False if `until` passes first.

        Raise `SessionLost` as soon as the replica's first entry shows that the token is from another
        generation.
        """
        if session.is_served_by(replica, seen):
            return True
        context.timeline.enter(SESSION_WAIT)
        began = self._loop.time()
        with context.long_wait:
            while not session.is_served_by(replica, seen):
                self.proposer.check_serving()
                now = self._loop.time()
                if now >= until:
                    return False
                if now < began + SESSION_POLLED_AFTER:
                    wake_at = began + SESSION_POLLED_AFTER
                    register = ShardWaiters.for_change
                else:
                    wake_at = now + min(SESSION_POLL_INTERVAL_MAX, (now - began) / 4)
                    register = ShardWaiters.for_leader
                await wait_for_change(
                    self._loop.create_future(), min(until, wake_at), [replica.waiters], register
                )
                if seen is not None:
                    session.check_history(replica, seen)
        context.timeline.enter(REPLY)
        return True

    # ---- response metadata ---------------------------------------------------------------------------------

    def served(
        self,
        replica: Replica,
        consistency: kv_pb2.Consistency,
        token: bytes,
        revision: Index | None = None,
        writes: dict[Origin, int] | None = None,
    ) -> kv_pb2.Served:
        """Return the `Served` metadata of a response. `revision` defaults to the applied index."""
        return kv_pb2.Served.FromString(
            self.responses.encode_served(replica, consistency, token, revision, writes)
        )
