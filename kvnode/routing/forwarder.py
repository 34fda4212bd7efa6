"""Forwards clients' requests to other nodes, within the limits on forwarded requests."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from kvnode import limits
from kvnode.errors import DeadlineExpired, KvnodeError, NoLeader, NotLeader, OutcomeUnknown
from kvnode.observability.stages import FORWARD, REPLY
from kvnode.peer.relay import NO_SHARD, OnOutcome, Outcome, PeerCall, Relay
from kvnode.peer.transport import PeerUnreachable
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.deadlines import Deadlines, Expiring
from kvnode.runtime.request_context import RequestContext
from kvnode.types import NodeName, Seconds, Shard


class _Window:
    """The forwarded requests to one peer: a limited number in flight, and a queue for the rest."""

    def __init__(self) -> None:
        self.in_flight = 0
        self.queue: OrderedDict[ForwardedRequest, None] = OrderedDict()


class ForwardedRequest(Expiring):
    """A request that is queued for a peer, or waits for its response."""

    def __init__(
        self,
        forwarder: Forwarder,
        to: NodeName,
        method: str,
        request: bytes,
        context: RequestContext,
        callback: OnOutcome,
        is_write: bool,
    ) -> None:
        super().__init__(context.deadline)
        self.to = to
        self.method = method
        self.request = request
        self.context = context
        self.is_write = is_write
        self.shard: Shard = NO_SHARD
        self.is_parked = False
        self.window: _Window | None = None
        self.call: PeerCall | None = None
        self._forwarder = forwarder
        self._callback: OnOutcome | None = callback

    def cancel(self) -> None:
        """Stop waiting for the response. A write may still take effect."""
        if self._callback is not None:
            self._callback = None
            self._forwarder.release(self)

    def expire(self) -> None:
        """Fail the request, which is still in the queue."""
        self.finish(
            DeadlineExpired(
                f"the deadline expired in the queue of requests to forward to {self.to}; nothing was stored"
            )
        )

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
        deadlines: Deadlines,
        time: Callable[[], Seconds],
    ) -> None:
        self.me = me
        self._map = shard_map
        self._relay = relay
        self._deadlines = deadlines
        self._time = time
        self._forwards = limits.SharedLimit("requests are forwarded", node=me)
        self._windows: dict[NodeName, _Window] = {}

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
        forwarded = ForwardedRequest(self, to, method, request, context, callback, is_write)
        forwarded.shard = shard
        if is_parked:
            context.long_wait.park()
            forwarded.is_parked = True
        elif not context.is_renewal:
            self._forwards.acquire(context.user, limits.FORWARDS_IN_FLIGHT_MAX)
            if not context.user or self._forwards.held_by(context.user) > limits.FORWARDS_UNQUEUED_PER_USER:
                window = self._windows.get(to)
                if window is None:
                    window = self._windows[to] = _Window()
                forwarded.window = window
                if window.in_flight >= limits.FORWARDS_PER_PEER_MAX:
                    window.queue[forwarded] = None
                    self._deadlines.add(forwarded)
                    return forwarded
        self._send(forwarded)
        return forwarded

    def _send(self, forwarded: ForwardedRequest) -> None:
        context = forwarded.context
        if forwarded.window is not None:
            forwarded.window.in_flight += 1
        span = context.timeline.enter_with_span(FORWARD, {"kvnode.node": forwarded.to})
        forwarded.call = self._relay.call(
            forwarded.to,
            forwarded.method,
            forwarded.request,
            context.deadline,
            forwarded.finish,
            span or context.traced_by.parent_for_calls(),
            context.hops + 1,
            context.is_nonblocking,
        )
        forwarded.call.shard = forwarded.shard

    def release(self, forwarded: ForwardedRequest) -> None:
        """Free what a request has held. `ForwardedRequest` calls this once, when it ends."""
        context = forwarded.context
        if forwarded.is_parked:
            context.long_wait.unpark()
        elif not context.is_renewal:
            self._forwards.release(context.user)
        call = forwarded.call
        if call is not None:
            call.cancel()
            context.timeline.enter(REPLY)
        window = forwarded.window
        if window is None:
            return
        if call is None:
            del window.queue[forwarded]
            self._deadlines.remove(forwarded)
        else:
            window.in_flight -= 1
            self._send_next(window)
        if not window.in_flight and not window.queue:
            del self._windows[forwarded.to]

    def _send_next(self, window: _Window) -> None:
        """Send the first queued request that has time left. The others fail with a definite error shortly."""
        now = self._time()
        for queued in window.queue:
            if queued.deadline > now:
                del window.queue[queued]
                self._deadlines.remove(queued)
                self._send(queued)
                return
