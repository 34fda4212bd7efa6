"""Forwards clients' requests to other nodes, within the limits on forwarded requests."""

from __future__ import annotations

from collections.abc import Callable

from kvnode import limits
from kvnode.errors import DeadlineExpired, KvnodeError, NoLeader, NotLeader, OutcomeUnknown
from kvnode.observability.stages import FORWARD, REPLY
from kvnode.peer.relay import NO_SHARD, OnOutcome, Outcome, PeerCall, Relay
from kvnode.peer.transport import PeerUnreachable
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import RequestContext
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.types import NodeName, Seconds, Shard


class ForwardedRequest:
    """A request that waits for a peer's response."""

    def __init__(
        self, forwarder: Forwarder, to: NodeName, context: RequestContext, callback: OnOutcome, is_write: bool
    ) -> None:
        self.to = to
        self.context = context
        self.is_write = is_write
        self.is_parked = False
        self.call: PeerCall | None = None
        self._forwarder = forwarder
        self._callback: OnOutcome | None = callback

    def cancel(self) -> None:
        """Stop waiting for the response. A write may still take effect."""
        if self._callback is not None:
            self._callback = None
            self._forwarder.release(self)

    def has_response_memory_for(self, size_bytes: int) -> bool:
        """Count a response that arrives in parts. Return False if a read finds no memory for it."""
        return self.context.long_wait.grow_response(size_bytes) or self.is_write

    def finish(self, outcome: Outcome) -> None:
        """Pass the response or the error to the callback."""
        callback = self._callback
        self.cancel()
        if callback is not None:
            callback(self._error_of(outcome) if isinstance(outcome, PeerUnreachable) else outcome)

    def _error_of(self, error: PeerUnreachable) -> KvnodeError:
        me = self._forwarder.me
        if self.is_write and not error.refused:
            return OutcomeUnknown(
                f"{me} forwarded the write to {self.to} and got no response ({error}); "
                "the write may or may not take effect, so read the key before you retry",
                node=self.to,
            )
        return NoLeader(f"{me} cannot forward the request to {self.to}: {error}; try again", node=self.to)


class Forwarder:
    """Forwards the requests of one node. A request is forwarded at most `HOPS_MAX` times."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        relay: Relay,
        time: Callable[[], Seconds],
    ) -> None:
        self.me = me
        self._map = shard_map
        self._relay = relay
        self._time = time
        self._forwards = SharedLimit("requests are forwarded", node=me)

    @property
    def in_flight(self) -> int:
        """The number of forwarded requests in flight, not counting lease renewals and parked reads."""
        return self._forwards.total

    def forward(
        self,
        to: NodeName,
        method: str,
        request: bytes,
        context: RequestContext,
        callback: OnOutcome,
        *,
        is_write: bool,
        is_parked: bool = False,
        shard: Shard = NO_SHARD,
    ) -> ForwardedRequest:
        """Forward a serialized request. `callback` later gets the serialized response or a `KvnodeError`.

        `is_parked` is for a read that may wait on the peer for a session or a reservation. It counts as
        parked, not as forwarded. With a `shard`, the request fails when another node takes over that shard.

        Raises:
            NotLeader: The request may not be forwarded again.
            DeadlineExpired: The request's deadline has passed.
            Overloaded: Too many requests are forwarded or parked.
        """
        if not context.may_forward:
            raise NotLeader(
                f"{self.me} cannot serve the request, which has already been forwarded {context.hops} times; "
                "send it to the shard's leader",
                leader=self._map.address(to),
            )
        if self._time() >= context.deadline:
            raise DeadlineExpired("the deadline expired before the request was forwarded; nothing was stored")
        forwarded = ForwardedRequest(self, to, context, callback, is_write)
        if is_parked:
            context.long_wait.park()
            forwarded.is_parked = True
        elif not context.is_renewal:
            self._forwards.acquire(context.flow, limits.FORWARDS_IN_FLIGHT_MAX)
        span = context.timeline.enter_with_span(FORWARD, {"kvnode.node": to})
        call = self._relay.call(
            to,
            method,
            request,
            context.deadline,
            forwarded.finish,
            span or context.traced_by.parent_for_calls(),
            context.hops + 1,
            context.is_nonblocking,
            context.flow,
        )
        call.shard = shard
        call.has_response_memory_for = forwarded.has_response_memory_for
        forwarded.call = call
        return forwarded

    def release(self, forwarded: ForwardedRequest) -> None:
        """Free what a request has held. `ForwardedRequest` calls this once, when it ends."""
        context = forwarded.context
        if forwarded.is_parked:
            context.long_wait.unpark()
        elif not context.is_renewal:
            self._forwards.release(context.flow)
        if forwarded.call is not None:
            forwarded.call.cancel()
        context.timeline.enter(REPLY)
