"""Keeps a strong request from overtaking its client's eventual writes of the keys that it depends on.

One rule holds for reads, writes, transactions and the start of a watch: the request waits until those writes
are applied, and fails with a definite error at its deadline (invariant 46). A read would otherwise return
an older value than its client has written. An increment or a change of the TTL would discard the value that
it should build on, because a strong write supersedes the eventual puts that reach the log after it.

An unconditional delete does not depend on those writes, and must succeed without them: a failed node or a
full store may hold them back, and deletes are what frees a store. It waits for a moment, so that its result
is usually known. If it overtakes a write, its log entry says so, and the stored result is "unknown".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvcommon.key_text import quote_key
from kvnode import limits, rules
from kvnode.codec.messages import AwaitedWrite, DeleteRequest, RangeRequest, SessionPosition
from kvnode.errors import KvnodeError, Unavailable, WouldBlock
from kvnode.observability.stages import ADMISSION
from kvnode.protocol.eventual.seen import origin_of
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.planner import Forward, Serve, WaitForLeader
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.types import EVENTUAL, NodeName, Seconds, Shard

DELETE_WAIT_MAX: Final[Seconds] = 0.3
"""The time after which a delete replaces its client's pending write, which then never becomes visible."""


def own_writes(
    services: Services,
    shard: Shard,
    token: bytes,
    client: SessionPosition | None,
    keys: dict[bytes, None],
    ranges: Sequence[Interval] = (),
) -> list[AwaitedWrite]:
    """Return the eventual writes of a client or its session that a request must wait for in one shard.

    Args:
        services: The node. The result omits the writes that its replica has applied.
        shard: The shard.
        token: The request's field `session`.
        client: The shard's position in the request's field `seen`.
        keys: The keys whose state the request uses.
        ranges: The ranges that the request reads.
    """
    found: list[AwaitedWrite] = []
    if client is not None and client.shard == shard and client.generation == services.shard_map.generation:
        for each in client.awaited[: limits.AWAITED_WRITES_MAX]:
            if each.key in keys or any(not each.key or wanted.holds(each.key) for wanted in ranges):
                found.append(each)
    own = session.parsed(token).positions.get(shard) if len(token) else None
    for write in [] if own is None else own.origins[-rules.SEEN_NODES_MAX :]:
        if write.keys and len(ranges):  # A Bloom filter cannot tell whether it has a key in a range.
            found.append(AwaitedWrite(write=write))
        elif write.keys:
            written = [key for key in keys if not session.filter_of(key) & ~write.keys]
            found += [AwaitedWrite(key=key, write=write) for key in written]
    replica = services.local.replicas.get(shard)
    return [each for each in found[: limits.AWAITED_WRITES_MAX] if not _is_applied(replica, each)]


def _is_applied(replica: Replica | None, awaited: AwaitedWrite) -> bool:
    write = awaited.write
    if write is None:
        return True
    return replica is not None and replica.machine.eventual.has_applied(
        origin_of(write), write.sequence, awaited.key
    )


def are_settled(services: Services, replica: Replica, awaited: list[AwaitedWrite]) -> bool:
    """Drop settled writes from the end of `awaited`. Return True if none remains.

    A write is settled if the replica has applied it or a write that replaces it, or if it is lost.
    """
    services.local.check_hosted(replica)
    while awaited:
        last = awaited[-1]
        write = last.write
        if (
            write is not None
            and not _is_applied(replica, last)
            and not (len(last.key) and replica.machine.eventual.is_replaced(last.key, write))
            and not session.is_lost(replica, write, services.shard_map)
        ):
            return False
        awaited.pop()
    return True


class AwaitOwnWrites(Operation[None]):
    """Waits until each of some eventual writes is applied in a shard, has been replaced, or is lost."""

    def __init__(
        self, services: Services, context: RequestContext, shard: Shard, awaited: list[AwaitedWrite]
    ) -> None:
        super().__init__(services, context)
        self.is_repeatable = True
        self._shard = shard
        self._writes = awaited

    def advance(self) -> None:
        """Finish if the local replica has the writes. Otherwise wait at the shard's leader."""
        local = self.services.local
        replica = local.replicas.get(self._shard)
        if replica is not None and not replica.installing:
            are_settled(self.services, replica, self._writes)
        if not self._writes:
            self.finish(None)
            return
        self.context.check_may_block("its client's earlier eventual writes")
        plan = self.plan_write(self._shard)
        if isinstance(plan, Serve):
            is_over = partial(self._is_wait_over, plan.replica)
            wait = partial(local.wait_for_writes, plan.replica, is_over, self.deadline, self.context)
            self.wait(wait, partial(self._on_waited, plan.replica))
        elif isinstance(plan, Forward):
            self._ask(plan.to)
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)

    def _is_wait_over(self, replica: Replica) -> bool:
        return not replica.is_leader or are_settled(self.services, replica, self._writes)

    def _on_waited(self, replica: Replica, _: None) -> None:
        if not are_settled(self.services, replica, self._writes) and replica.is_leader:
            raise not_applied(replica, self._writes[-1])
        self.context.timeline.enter(ADMISSION)
        self.advance()

    def _ask(self, leader: NodeName) -> None:
        """Send the leader the cheapest read that depends on the next writes. It needs no locks."""
        asked = self._writes[: limits.TRANSACTION_OPERATIONS_MAX]
        seen = SessionPosition(
            shard=self._shard, generation=self.services.shard_map.generation, awaited=asked
        )
        request = RangeRequest(shard=self._shard, limit=1, keys_only=True, consistency=EVENTUAL, seen=[seen])
        then = partial(self._on_answer, len(asked))
        self.forward(self._shard, leader, "Range", request.encode(), then, is_write=False, is_parked=True)

    def _on_answer(self, count: int, _: bytes) -> None:
        del self._writes[:count]
        self.advance()


class AwaitBeforeDelete(AwaitOwnWrites):
    """Waits for at most `DELETE_WAIT_MAX` and half of the request's time, and succeeds in any case."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        shard: Shard,
        awaited: list[AwaitedWrite],
        on_overtaking: Callable[[set[bytes]], None],
    ) -> None:
        """Create the wait. If writes have not arrived at its end, `on_overtaking` receives their keys."""
        now = services.driver.time()
        until = now + min(DELETE_WAIT_MAX, (context.deadline - now) / 2)
        local = services.local
        expected: list[AwaitedWrite] = []
        self._stranded: list[AwaitedWrite] = []
        """The writes of failed nodes. A prefix deletion would wait for them in each shard."""
        for each in awaited:
            node = local.me if each.write is None else each.write.node
            is_stranded = shard in local.replicas and node != local.me and not local.is_responsive(node)
            (self._stranded if is_stranded else expected).append(each)
        super().__init__(services, context.with_deadline(until), shard, expected)
        self._on_overtaking = on_overtaking

    def finish(self, result: None) -> None:
        """Mark the deletes that overtake a write, and let them proceed."""
        replica = self.services.local.replicas.get(self._shard)
        missing = {
            each.key
            for each in self._writes + self._stranded
            if replica is None or replica.installing or not are_settled(self.services, replica, [each])
        }
        if missing:
            self._on_overtaking(missing)
        super().finish(None)

    def fail(self, error: KvnodeError) -> None:
        """Let the delete proceed, unless it must leave its batch in order to wait."""
        if isinstance(error, WouldBlock):
            super().fail(error)
        else:
            self.context.timeline.enter(ADMISSION)
            self.finish(None)


def mark_overtaking(deletes: list[DeleteRequest], keys: set[bytes]) -> None:
    """Set `overtakes` in the deletes of these keys."""
    for delete in deletes:
        delete.overtakes = delete.overtakes or delete.key in keys


def not_applied(replica: Replica, awaited: AwaitedWrite) -> Unavailable:
    """Return the error for a request whose time has ended before the write was settled."""
    write = awaited.write
    assert write is not None
    node = write.node[: limits.MEMBER_NAME_SIZE_MAX]
    # A token's filter may also match a key that the session has not written. The client must keep that key.
    is_exact = bool(awaited.key) and not write.keys
    state = "has not reached the log"
    advice = f"try again when {node} is reachable and the store has room, or "
    advice += (
        "replace the key with an unconditional put or delete" if is_exact else "use a new client and session"
    )
    if replica.machine.eventual.sequenced.reflects(origin_of(write), write.sequence):
        state = "waits for a transaction's lock"
        advice = "try again"
    problem = (
        f"the request follows this {'session' if write.keys else 'client'}'s eventual write at {node}, "
        f"which {state}; the request had no effect: {advice}; a read with max_staleness does not wait"
    )
    if not is_exact:
        return Unavailable(f"shard {replica.shard}: {problem}", shard=replica.shard)
    name = quote_key(awaited.key)
    return Unavailable(f"key {name}: {problem}", shard=replica.shard, key=name)
