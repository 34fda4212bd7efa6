"""Keeps a strong request from overtaking its client's eventual writes of the keys that it depends on.

A strong write supersedes every eventual put that reaches the log after it without having seen it. An
increment or a change of the TTL that ran first would therefore discard the value that it should build on
(invariant 11).
"""

from __future__ import annotations

from functools import partial

from kvcommon.key_text import quote_key
from kvnode import limits
from kvnode.codec.messages import AwaitedWrite, Compare, SessionPosition, TxnRequest
from kvnode.errors import Unavailable
from kvnode.observability.stages import ADMISSION
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.planner import Forward, Serve, WaitForLeader
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Shard


class AwaitOwnWrites(Operation[None]):
    """Waits until each of some eventual writes is in a shard's log, has been replaced, or is lost."""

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
        if not self._writes or (replica is not None and not self._lacking_origin(replica)):
            self.finish(None)
            return
        self.context.check_may_block("its client's earlier eventual writes")
        plan = self.services.planner.plan_write(self._shard)
        if isinstance(plan, Serve):
            is_over = partial(self._is_wait_over, plan.replica)
            wait = partial(local.wait_for_writes, plan.replica, is_over, self.deadline, self.context)
            self.wait(wait, partial(self._on_waited, plan.replica))
        elif isinstance(plan, Forward):
            self._ask(plan.to)
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)

    def _lacking_origin(self, replica: Replica) -> NodeName:
        """Drop settled writes from the end of the list. Return the origin of the last one that remains."""
        self.services.local.check_hosted(replica)
        while self._writes:
            write = self._writes[-1].write
            if write is not None and replica.machine.eventual.is_outstanding(self._writes[-1].key, write):
                if not session.is_lost(replica, write, self.services.shard_map):
                    return write.node
            self._writes.pop()
        return ""

    def _is_wait_over(self, replica: Replica) -> bool:
        return not (replica.is_leader and self._lacking_origin(replica))

    def _on_waited(self, replica: Replica, _: None) -> None:
        origin = self._lacking_origin(replica)
        if origin and replica.is_leader:
            key = quote_key(self._writes[-1].key)
            raise Unavailable(
                f"key {key}: the request depends on this client's eventual write at {origin}, which has not "
                f"reached the log; nothing was stored: try again when {origin} is back, or replace the key "
                "with an unconditional put or delete",
                shard=self._shard,
                key=key,
            )
        self.context.timeline.enter(ADMISSION)
        self.advance()

    def _ask(self, leader: NodeName) -> None:
        """Send the leader a read-only transaction that depends on the next writes."""
        asked = self._writes[: limits.TRANSACTION_OPERATIONS_MAX]
        seen = SessionPosition(
            shard=self._shard, generation=self.services.shard_map.generation, awaited=asked
        )
        request = TxnRequest(compare=[Compare(key=each.key, exists=True) for each in asked], seen=[seen])
        then = partial(self._on_answer, len(asked))
        self.forward(self._shard, leader, "Txn", request.encode(), then, is_write=False, is_parked=True)

    def _on_answer(self, count: int, _: bytes) -> None:
        del self._writes[:count]
        self.advance()
