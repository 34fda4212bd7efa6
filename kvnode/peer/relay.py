"""Calls peers on behalf of clients, with one message per peer and event loop iteration (relay.proto).

Forwarded requests, read indexes and the steps of two-phase commit travel this way. A call costs a few bytes
in a shared message instead of a gRPC stream and a task on each side.

Invariants:

- A call's callback runs exactly once unless the call is cancelled, and never before `Relay.call` returns.
- A `PeerUnreachable` is marked as refused only if the peer did not start the call and never will.
- A call is sent at most once.
- Nothing is sent after `Relay.stop`, because a header needs a timestamp and a stopped node issues none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from kvnode import limits
from kvnode.codec.messages import RelayCall, RelayPart, RelayRequest, RelayResponse, RelayResult
from kvnode.errors import KvnodeError
from kvnode.grpc_status import from_operation_error
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.span_context import SpanContext, traceparent_of
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.peer.transport import PeerUnreachable, RelayStream, Transport
from kvnode.runtime.deadlines import Deadlines, Expiring
from kvnode.runtime.next_iteration import NextIteration
from kvnode.runtime.response_memory import no_response_memory
from kvnode.runtime.tasks import deliver
from kvnode.types import NodeName, Seconds, Shard

CONTROL_METHODS: Final = frozenset({"ReadIndex", "TransactionStatus", "Renew", "KeepAlive"})
"""The small calls that use the control connection, so that they never queue behind data (invariant 21)."""
READ_METHODS: Final = frozenset({"ReadIndex", "Collect"})
"""The calls from whose responses this node serves a client's read."""
NO_SHARD: Final = -1

Outcome = bytes | BaseException
"""The serialized response, the peer's `KvnodeError`, `PeerUnreachable`, or the error of fetching a map."""
OnOutcome = Callable[[Outcome], None]


class PeerCall(Expiring):
    """A call that is waiting to be sent or for its result."""

    def __init__(self, lane: _Lane, message: RelayCall, deadline: Seconds, callback: OnOutcome) -> None:
        super().__init__(deadline)
        self.lane = lane
        self.message = message
        self.is_sent = False
        self.shard: Shard = NO_SHARD
        """The shard for which the peer is called. The caller sets it if another node could take over."""
        self.replaced_at: Seconds = -1.0
        """The time since which another node has served that shard, or a negative number."""
        self.fetch: asyncio.Task[None] | None = None
        """The task that fetches a newer cluster map, while the response waits for it."""
        self.has_response_memory_for: Callable[[int], bool] | None = None
        """Counts the size of a response that arrives in parts. If it returns False, the call fails."""
        self._parts: list[bytes] = []
        self._parts_bytes = 0
        self._callback: OnOutcome | None = callback

    def add_part(self, part: RelayPart) -> bytes | None:
        """Collect a part of the response, and return the response once it is complete."""
        if part.offset != self._parts_bytes:  # An injected fault has dropped or repeated a message.
            return None
        if (
            not part.offset
            and self.has_response_memory_for is not None
            and not self.has_response_memory_for(part.size_bytes)
        ):
            self.finish(no_response_memory())
            return None
        self._parts.append(part.data)
        self._parts_bytes += len(part.data)
        return b"".join(self._parts) if self._parts_bytes >= part.size_bytes else None

    def cancel(self) -> None:
        """Stop waiting, and ask the peer to stop too. The call may still take effect."""
        if self._callback is not None:
            self._callback = None
            self.has_response_memory_for = None
            self._parts.clear()
            self.lane.forget(self)
            if self.fetch is not None:
                self.fetch.cancel()
                self.fetch = None

    def finish(self, outcome: Outcome) -> None:
        """Pass the outcome to the callback, unless the call has ended."""
        callback = self._callback
        self.cancel()
        if callback is not None:
            callback(outcome)

    def expire(self) -> None:
        """Fail the call, because its deadline has passed."""
        self.finish(PeerUnreachable(f"{self.lane.peer} did not respond in time", refused=not self.is_sent))


class Relay:
    """The calling side of all relay streams of a node."""

    def __init__(
        self,
        transport: Transport,
        headers: PeerHeaders,
        deadlines: Deadlines,
        loop: asyncio.AbstractEventLoop,
        fetch_map: Callable[[NodeName, int], Awaitable[None]],
        memory: MemoryBudget,
    ) -> None:
        """Create the relay. `fetch_map` adopts a peer's cluster map of at least the given epoch."""
        self.transport = transport
        self.headers = headers
        self.deadlines = deadlines
        self.loop = loop
        self.memory = memory
        self._fetch_map = fetch_map
        self._lanes: dict[tuple[NodeName, bool], _Lane] = {}
        self._open: dict[_Lane, None] = {}
        """Also has the lanes that take no more calls."""
        self.is_stopped = False

    def stop(self) -> None:
        """Fail the calls in flight and all later ones, and send nothing more."""
        self.is_stopped = True
        for lane in list(self._lanes.values()):
            lane.flush()

    def call(
        self,
        to: NodeName,
        method: str,
        request: bytes,
        deadline: Seconds,
        callback: OnOutcome,
        span: SpanContext | None = None,
        hops: int = 0,
        is_nonblocking: bool = False,
        flow: str = "",
    ) -> PeerCall:
        """Add a call to the next message for a peer.

        Args:
            to: The peer.
            method: The name of the method, such as "Put".
            request: The serialized request.
            deadline: The event loop time at which the call fails with `PeerUnreachable`.
            callback: Receives the outcome.
            span: The parent of the peer's span.
            hops: The number of times that a `KV` request has been forwarded, including this time.
            is_nonblocking: Whether a `KV` request fails with `WouldBlock` instead of waiting.
            flow: The flow of a `KV` request.
        """
        is_control = method in CONTROL_METHODS
        lane = self._lanes.get((to, is_control))
        if lane is None or not lane.takes_calls:
            if lane is not None:
                lane.next_flush.schedule()  # It closes its stream once it has no calls.
            lane = _Lane(self, to, is_control)
            self._lanes[to, is_control] = lane
            self._open[lane] = None
        message = RelayCall(method=method, request=request, hops=hops, nonblocking=is_nonblocking, flow=flow)
        message.splits = self.headers.splits
        if span is not None:
            message.traceparent = traceparent_of(span)
            message.tracestate = span.state
        call = PeerCall(lane, message, deadline, callback)
        lane.add(call)
        return call

    def abandon_calls(self, patience: Callable[[Shard, NodeName], Seconds | None]) -> None:
        """Fail the calls whose peer was replaced `patience(shard, peer)` seconds ago. None means never."""
        now: Seconds = self.loop.time()
        for lane in list(self._open):
            known: dict[Shard, Seconds | None] = {NO_SHARD: None}
            for call in lane.calls():
                if call.shard not in known:
                    known[call.shard] = patience(call.shard, lane.peer)
                wait = known[call.shard]
                if wait is None:
                    call.replaced_at = -1.0
                    continue
                if call.replaced_at < 0:
                    call.replaced_at = now
                if now >= call.replaced_at + wait:
                    reason = f"another node took over shard {call.shard} before {lane.peer} responded"
                    call.finish(PeerUnreachable(reason, refused=not call.is_sent))

    def fetch_map_for(self, call: PeerCall, epoch: int, outcome: Outcome) -> None:
        """Finish a call once this node has the peer's map. If the call ends first, the fetch is cancelled."""
        fetch = partial(self._fetch_map, call.lane.peer, epoch)
        call.fetch = self.loop.create_task(deliver(fetch, partial(_on_map_fetched, call, outcome)))

    def on_lane_ended(self, lane: _Lane) -> None:
        """Forget a lane whose stream has ended."""
        self._open.pop(lane, None)
        if self._lanes.get((lane.peer, lane.is_control)) is lane:
            del self._lanes[lane.peer, lane.is_control]


class _Lane:
    """One relay stream and its calls."""

    def __init__(self, relay: Relay, peer: NodeName, is_control: bool) -> None:
        self.peer = peer
        self.is_control = is_control
        self._relay = relay
        self._stream: RelayStream | None = None
        self._is_open = False
        """True once the peer has responded. No call is sent earlier."""
        self._has_ended = False
        self.next_flush = NextIteration(relay.loop, self.flush)
        self._last_id = 0
        self._unsent: dict[int, PeerCall] = {}
        self._sent: dict[int, PeerCall] = {}
        self._cancelled: list[int] = []
        self._sent_bytes = 0
        self._received_bytes = 0

    @property
    def takes_calls(self) -> bool:
        """False if the stream's connection is being replaced. Calls that are waiting still use it."""
        return self._stream is None or not self._stream.is_retired

    def calls(self) -> list[PeerCall]:
        """Return the calls that have no result yet."""
        return [*self._sent.values(), *self._unsent.values()]

    def add(self, call: PeerCall) -> None:
        """Send the call with the next message."""
        self._last_id += 1
        call.message.id = self._last_id
        self._unsent[self._last_id] = call
        self._relay.deadlines.add(call)
        self.next_flush.schedule()

    def forget(self, call: PeerCall) -> None:
        """Drop a call that has ended. If it has no result yet, notify the peer."""
        self._relay.deadlines.remove(call)
        if not call.is_sent:
            self._unsent.pop(call.message.id, None)
        elif self._sent.pop(call.message.id, None) is not None:
            self._cancelled.append(call.message.id)
            self.next_flush.schedule()

    def flush(self) -> None:
        """Send what has accumulated, or end the stream if it has no further use."""
        if self._has_ended:
            return
        if self._relay.is_stopped:
            self._end(PeerUnreachable(f"{self._relay.headers.me} is stopping"))
        elif not self._unsent and not self._sent and not self.takes_calls:
            self._end(PeerUnreachable(f"{self.peer}: the connection was replaced"))
        elif not self._is_open:
            self._greet()
        else:
            while (self._unsent or self._cancelled) and not self._has_ended:
                self._send_next()

    def _greet(self) -> None:
        """Open the stream if necessary, and send an empty request, to which the peer responds at once."""
        if self._stream is None:
            try:
                self._stream = self._relay.transport.open_relay(
                    self.peer, self.is_control, self._on_response, self._end
                )
            except PeerUnreachable as error:
                self._end(error)
        self._send(RelayRequest())

    def _send_next(self) -> None:
        request = RelayRequest(cancelled=self._cancelled)
        self._cancelled = []
        now: Seconds = self._relay.loop.time()
        size_limit = self._sent_bytes + limits.RELAY_MESSAGE_SIZE_BYTES
        backlog_max = self._relay.memory.relay_backlog_bytes
        rejected: list[PeerCall] = []
        for call in list(self._unsent.values()):
            if self._sent_bytes >= size_limit:
                break
            message = call.message
            del self._unsent[message.id]
            if self._sent_bytes - self._received_bytes > backlog_max:
                rejected.append(call)
                continue
            call.is_sent = True
            self._sent[message.id] = call
            self._sent_bytes += len(message.request) + limits.RELAY_CALL_OVERHEAD_BYTES
            message.timeout_us = max(0, int((call.deadline - now) * 1e6))
            request.calls.append(message)
        if request.calls or request.cancelled:
            self._send(request)
        for unsent in rejected:
            unsent.finish(PeerUnreachable(f"{self.peer} has not read earlier requests yet", refused=True))
        if rejected and not self._sent:
            # No call waits for the backlog. If it was dropped, the peer will never report it as read.
            self._end(PeerUnreachable(f"{self.peer} has not read earlier requests yet"))

    def _send(self, request: RelayRequest) -> None:
        if self._stream is not None and not self._has_ended:
            headers = self._relay.headers
            request.access_epoch = headers.access_epoch
            request.sent_bytes = self._sent_bytes
            self._stream.send(headers.add_header(self.peer, request))

    def _on_response(self, response: RelayResponse) -> None:
        if self._has_ended:
            return
        headers = self._relay.headers
        try:
            headers.check(response)
        except KvnodeError as error:
            self._end(error)
            return
        if not self._is_open or not self.takes_calls:
            self._is_open = True
            self.next_flush.schedule()
        self._received_bytes = max(self._received_bytes, response.received_bytes)
        map_epoch = header_of(response).map_epoch
        has_newer_map = map_epoch > headers.map_epoch
        part = response.part
        if part is not None and part.id in self._sent:
            if (whole := self._sent[part.id].add_part(part)) is not None:
                response.results.append(RelayResult(id=part.id, response=whole))
        for result in response.results:
            call = self._sent.pop(result.id, None)
            if call is None:
                continue
            if has_newer_map and result.response is not None and call.message.method in READ_METHODS:
                # Invariant 58: the read is authorized by rules that are at least as new as the peer's.
                self._relay.fetch_map_for(call, map_epoch, _outcome_of(result))
            else:
                call.finish(_outcome_of(result))

    def _end(self, error: Exception | None) -> None:
        """Fail all calls. `error` is None if the peer has answered every call that it started."""
        if self._has_ended:
            return
        self._has_ended = True
        self.next_flush.close()
        self._relay.on_lane_ended(self)
        if self._stream is not None:
            self._stream.close()
        reason = f"{self.peer} is stopping" if error is None else str(error)
        for call in self.calls():
            is_refused = error is None or not call.is_sent
            call.finish(PeerUnreachable(reason, refused=is_refused, lost=not is_refused))


def _outcome_of(result: RelayResult) -> Outcome:
    return from_operation_error(result.error) if result.error is not None else result.response or b""


def _on_map_fetched(call: PeerCall, outcome: Outcome, fetched: BaseException | None) -> None:
    call.fetch = None
    call.finish(fetched if isinstance(fetched, BaseException) else outcome)
