"""Operations on the shards that this node holds: they wait for the core's outcome, within the caller's deadline.

Writes begin in `intake`, answers are made by `responses`. Never chooses a node: `router` does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext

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

FATE_WAIT_MAX: Seconds = 0.7
"""How long a node that has said that it stops waits for the fate of its writes; less than its server's time of grace."""
ACKS_PARKED_AFTER: Seconds = 0.5
"""An eventual write that has waited this long for other replicas no longer counts against admission."""
SESSION_POLLED_AFTER: Seconds = 0.5
SESSION_POLL_INTERVAL_MAX: Seconds = 0.5
"""A session read that has waited this long polls. If each write woke it, many such reads would slow all writes down."""
SCAN_ROWS_PER_TURN = 2_000
"""Rows counted in one turn of the event loop."""


class LocalReplicas(Subsystem):
    """The replicas of this node, as the router uses them."""

    def __init__(
        self,
        me: NodeName,
        driver: Driver,
        replicas: dict[Shard, Replica],
        transport: Transport,
        clock: Callable[[], Hlc],
        shard_map: ShardMap,
        proposer: Proposer,
        answers: Callable[[NodeName], bool],
        push: Callable[[Shard, Txn], None],
    ) -> None:
        """`replicas` are those that may serve."""
        self.driver = driver
        self.replicas = replicas
        self._me = me
        self._transport = transport
        self.map = shard_map
        self._times = driver.times
        self._loop = driver.loop
        self.intake = proposer
        self.responses = Responses(me, shard_map, clock, driver.time)
        self.locks = LockWaitQueue(driver.loop, clock, proposer.check_serving, push)
        self.turns = ContentionQueue(driver.loop, proposer.check_serving)
        self._ack_waiters: dict[Shard, list[tuple[int, int, asyncio.Future[int]]]] = {}
        self.answers = answers
        """Returns False for a peer that the failure detector suspects."""

    def every_second(self) -> None:
        """Drop the lock queues of shards that have moved away."""
        self.locks.forget_departed(self.driver.replicas)

    # ---- waiting ----------------------------------------------------------------------------------------------------

    def _check_deadline(self, context: RequestContext) -> None:
        if self._loop.time() >= context.deadline:
            raise DeadlineExpired("the deadline passed before the request was proposed; nothing was stored")

    def stop_serving(self) -> None:
        """This node stops: whoever waits, or would, for something that peers bring is told so and can go elsewhere at once.

        Where nobody took over, a leader's writes may still be committed: their fate is called unknown a little later, while
        there is time to say so.
        """
        self.intake.serving = False
        self._end_waits(is_last_word=False)
        self._loop.call_later(FATE_WAIT_MAX, self._end_waits, True)

    def _end_waits(self, is_last_word: bool) -> None:
        for shard, replica in self.replicas.items():
            replica.end_waits(self.intake.stopping(), is_last_word)
            self.driver.wake(shard)

    # ---- strong -----------------------------------------------------------------------------------------------------

    async def execute(
        self, replica: Replica, command: replication_pb2.Command, wanted: Locks, context: RequestContext
    ) -> ApplyResult:
        """Has a strong write applied on this leader, once no transaction holds a lock that is in the way of `wanted`."""
        age = self.locks.age()
        while True:
            if not self.locks.are_free(replica, wanted):
                await self.locks.until_free(replica, wanted, context, age)
            result = await self.propose(replica, command, context)
            if not isinstance(result, Locked):
                return result

    async def propose(
        self, replica: Replica, command: replication_pb2.Command, context: RequestContext
    ) -> ApplyResult:
        """Proposes a command on this leader and waits until it is applied."""
        self._check_deadline(context)
        future = self._loop.create_future()
        index = self.intake.start(replica, command, future, context.timeline)
        try:
            result: ApplyResult = await wait_for_outcome(
                future, context.deadline, lambda: self.late_write(replica)
            )
            return result
        finally:
            context.timeline.proposed(self._times, replica.shard, index)

    def silent(self, replica: Replica) -> list[NodeName]:
        """The other replicas of the shard that this node does not hear."""
        return [name for name in sorted(replica.raft.voters) if name != self._me and not self.answers(name)]

    def who_is_silent(self, replica: Replica) -> str:
        """The same in words, to follow others: ": n2, n3 do not answer"; empty if all answer."""
        names = self.silent(replica)
        return f": {', '.join(names)} {'do' if len(names) > 1 else 'does'} not answer" if names else ""

    def late_write(self, replica: Replica) -> KvnodeError:
        """What the caller of a write hears whose time is over."""
        return OutcomeUnknown(
            f"shard {replica.shard}: the deadline passed while the write was in the log of {self._me}"
            f"{self.who_is_silent(replica)}; it may or may not take effect: read the key before you write again",
            shard=replica.shard,
        )

    async def read_barrier(self, replica: Replica, leader_name: str, context: RequestContext) -> Index:
        """Waits until this replica's applied state is one that a linearizable read may see (ReadIndex); answers the index.

        What is locked by votes up to that index may be committed already: see `LockWaitQueue.until_readable`.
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
            index = await self._ask_index(replica.shard, leader_name, context)
            self.intake.check_serving()
            if replica.raft.disk_full and index > replica.raft.log.stable:
                raise Unavailable(
                    f"shard {replica.shard}: {self._me} is behind, and has no disk space; use another node"
                )
            replica.waits.for_applied(index, future)
        self.driver.wake(replica.shard)
        try:
            applied: Index = await wait_for_outcome(future, context.deadline, lambda: self.late_read(replica))
            context.timeline.enter(REPLY)
            return applied
        finally:
            replica.waits.forget(future)

    async def _ask_index(self, shard: Shard, leader_name: str, context: RequestContext) -> Index:
        request = replication_pb2.ReadIndexRequest(shard=shard)
        try:
            response = await self._transport.call(leader_name, request, context.deadline - self._loop.time())
        except NotLeader as error:
            raise NoLeader(
                f"shard {shard}: {leader_name} no longer leads it; try again", shard=shard
            ) from error
        except PeerUnreachable as error:
            raise NoLeader(
                f"shard {shard}: its leader {leader_name} does not answer: {error}", shard=shard
            ) from error
        index: Index = response.index
        return index

    def late_read(self, replica: Replica) -> KvnodeError:
        """The same of a strong read."""
        return DeadlineExpired(
            f"shard {replica.shard}: the deadline passed before a majority confirmed the leader of the read"
            f"{self.who_is_silent(replica)}",
            shard=replica.shard,
        )

    # ---- eventual ---------------------------------------------------------------------------------------------------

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
        """Accepts an eventual write here; answers it, and how many replicas hold it durably.

        The session's earlier writes and reads, maybe on nodes with faster clocks, come before it.
        """
        self._check_deadline(context)
        future = self._loop.create_future()
        timeline = context.timeline
        self.intake.start_eventual(replica, key, change, acks, token, future, timeline, ttl)
        write = await wait_for_outcome(future, context.deadline, lambda: self.late_write(replica))
        timeline.accepted(self._times, replica.shard, write.sequence)
        if acks <= 1:
            return write, 1
        timeline.enter(ACK_WAIT)
        held = await self._wait_acks(replica, write.sequence, acks, context)
        timeline.enter(REPLY)
        return write, held

    async def _wait_acks(self, replica: Replica, sequence: int, acks: int, context: RequestContext) -> int:
        holder = replica.holder
        holder.ack_wanted = max(holder.ack_wanted, sequence)
        future: asyncio.Future[int] = self._loop.create_future()
        self._ack_waiters.setdefault(replica.shard, []).append((sequence, acks, future))
        self.on_held(replica.shard)
        self.driver.send_eventual_now()
        try:
            # The replicas are not counted again: the shard may have left and come back, to another holder.
            with Timer(
                self._loop,
                context.deadline,
                lambda: resolve(future, self._late_acks(replica, sequence, acks)),
            ):
                await asyncio.wait((future,), timeout=ACKS_PARKED_AFTER)
                with nullcontext() if future.done() else context.parked:
                    return await future
        except Overloaded:  # That error is definite, but the write is stored.
            raise self._late_acks(replica, sequence, acks) from None
        finally:
            future.cancel()

    def _late_acks(self, replica: Replica, sequence: int, acks: int) -> KvnodeError:
        held = replica.holder.replicas_holding(sequence)
        return OutcomeUnknown(
            f"shard {replica.shard}: the write is durable on {held} replicas, not yet on {acks}; it goes on spreading",
            shard=replica.shard,
            acks=held,
            operation_id=operation_id(replica.shard, replica.me, sequence) + self.map.operation_suffix,
        )

    def on_held(self, shard: Shard) -> None:
        """A peer holds more of this node's writes: who waits for that?"""
        # (Also a learner.)
        waiters = self._ack_waiters.get(shard)
        replica = self.driver.replicas.get(shard)
        if not waiters or replica is None:
            return
        still = []
        for sequence, acks, future in waiters:
            if future.done():
                continue
            if (held := replica.holder.replicas_holding(sequence)) >= acks:
                future.set_result(held)
            else:
                still.append((sequence, acks, future))
        self._ack_waiters[shard] = still

    def replica(self, shard: Shard) -> Replica:
        """For a request that found it here before it waited. Raises `NoLeader`."""
        if shard not in self.replicas:
            raise self._moved(shard)
        return self.replicas[shard]

    def check_holds(self, replica: Replica) -> None:
        """Raise `NoLeader` if this node has given the replica up. Its rows may be deleted, even if the shard has come back."""
        if self.replicas.get(replica.shard) is not replica:
            raise self._moved(replica.shard)

    def _moved(self, shard: Shard) -> NoLeader:
        return NoLeader(f"shard {shard} has moved away from {self._me}; try again", shard=shard)

    def check_generation(self, token: bytes) -> None:
        """Check that a request with this session token, which may be empty, would be served from the right data.

        Raises:
            SessionLost: The token is from another generation of the cluster.
            Unavailable: Another cluster may have the same id (`members.split_restore`).
        """
        self.intake.check_not_split()
        if not token:
            return
        decoded = session.decode(token)
        if session.is_of_other_generation(decoded, self.map):
            raise session.session_lost()
        for seen in decoded.positions:  # Tokens of the previous release name only their shard's history.
            if (replica := self.replicas.get(seen.shard)) is not None:
                session.check_history(replica, seen)

    async def wait_session(
        self, replica: Replica, seen: kv_pb2.SessionPosition | None, until: Seconds, context: RequestContext
    ) -> bool:
        """Waits until the replica has what the session has seen; False when it has not by `until`. Raises `SessionLost` as soon
        as its first entry shows that it never will."""
        if session.is_served_by(replica, seen):
            return True
        context.timeline.enter(SESSION_WAIT)
        began = self._loop.time()
        with context.parked:
            while not session.is_served_by(replica, seen):
                self.intake.check_serving()
                now = self._loop.time()
                if now >= until:
                    return False
                if now < began + SESSION_POLLED_AFTER:
                    wake_at = began + SESSION_POLLED_AFTER
                    news = ShardWaiters.for_change
                else:
                    wake_at = now + min(SESSION_POLL_INTERVAL_MAX, (now - began) / 4)
                    news = ShardWaiters.for_leader
                await wait_for_change(self._loop.create_future(), min(until, wake_at), [replica.waits], news)
                if seen is not None:
                    session.check_history(replica, seen)
        context.timeline.enter(REPLY)
        return True

    # ---- what was served --------------------------------------------------------------------------------------------

    def served(
        self,
        replica: Replica,
        consistency: kv_pb2.Consistency,
        token: bytes,
        revision: Index | None = None,
        writes: dict[Origin, int] | None = None,
        hlc: Hlc = 0,
    ) -> kv_pb2.Served:
        """What an answer says about itself. `revision`: what the operation saw, or the applied index."""
        return kv_pb2.Served.FromString(
            self.responses.served(replica, consistency, token, revision, writes, hlc)
        )
