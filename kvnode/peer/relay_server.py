"""Serves the relay streams that peers open to this node (relay.proto, and `peer.relay` for the caller)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from kvnode import limits
from kvnode.codec.messages import RelayCall, RelayPart, RelayRequest, RelayResponse, RelayResult
from kvnode.errors import ErrorKind, InvalidRequest, KvnodeError, Overloaded, Unavailable, split_in_progress
from kvnode.grpc_status import to_operation_error
from kvnode.memory_budget import MEMORY_ADVICE
from kvnode.observability.rpc import Headers, Trailers
from kvnode.peer.header import PeerHeaders, header_of
from kvnode.runtime.call import Call
from kvnode.runtime.next_iteration import NextIteration
from kvnode.types import NodeName, Seconds

RESULT_DELAY_MAX: Final[Seconds] = 0.02
"""The time for which a result that is not urgent waits for others to share its message."""


class RelayedCall(Call):
    """A call that has arrived on a relay stream."""

    def __init__(self, session: RelaySession, message: RelayCall, access_epoch: int, now: Seconds) -> None:
        headers = Headers(message.traceparent, message.tracestate)
        headers.is_nonblocking = message.nonblocking
        super().__init__(headers, session.peer, now + message.timeout_us / 1e6, message.hops)
        self.sender = session.sender
        self.flow = message.flow or session.sender
        self._session = session
        self.id = message.id
        self._access_epoch = access_epoch
        self.is_urgent = True
        """False if no client waits for the response, which may then wait for other results."""
        self.is_read = False
        """True if the response discloses keys, so that the rules must still hold when it is sent."""

    def check_access_rules(self) -> None:
        """Raise `Unavailable` if the rules have changed since the call was authorized (invariant 58).

        The same applies if the forwarding node has been removed from the cluster since then.
        """
        if not self._session.is_member(self.sender):
            raise Unavailable(f"{self.sender} is no longer a member of the cluster; use another node")
        if self._access_epoch < self._session.access_epoch:
            raise Unavailable(
                "the access rules have changed since the forwarding node authorized the request; try again"
            )

    def send_response(self, response: bytes, trailers: Trailers) -> None:
        """Add the response to the stream's next message."""
        if self.is_read and len(response) > limits.RESPONSE_SIZE_BYTES_FREE and self._session.is_congested:
            problem = f"too many responses to forwarded reads wait for {self.sender}"
            error = Overloaded(f"{problem}; try again, or {MEMORY_ADVICE}", kind=ErrorKind.RESPONSES)
            self.send_error(error, trailers)
            return
        if len(response) > limits.RELAY_PART_SIZE_BYTES:
            self._session.add_large(self, response)
            return
        result = RelayResult(id=self.id, response=response)
        if self.is_read:
            self._session.add_read(self, result)
        self._session.add_result(result, self.is_urgent)

    def send_error(self, error: KvnodeError, trailers: Trailers) -> None:
        """Add the error to the stream's next message."""
        self._session.add_result(RelayResult(id=self.id, error=to_operation_error(error)), True)


class _LargeResponse:
    """A response that is being sent in parts."""

    def __init__(self, call: RelayedCall, response: bytes) -> None:
        self.call = call
        self.response = response
        self.offset = 0


Handler = Callable[[RelayedCall, bytes], None]
"""Starts to serve a call with its serialized request. It may raise a `KvnodeError` if nothing has started."""


class RelaySession:
    """The `RelayReceiver` of one stream."""

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        headers: PeerHeaders,
        loop: asyncio.AbstractEventLoop,
        peer: str,
        send: Callable[[RelayResponse], None],
        end: Callable[[KvnodeError | None], None],
        is_congested: Callable[[int], bool] | None = None,
    ) -> None:
        """Create the session.

        Args:
            handlers: The handler of each method, by name.
            headers: Checks and adds the message headers.
            loop: The event loop.
            peer: The caller's address in gRPC's format.
            send: Sends a message on the stream.
            end: Ends the stream with an error, or with OK.
            is_congested: Returns True if the unread results, with this many more bytes, exceed their limit.
        """
        self.peer = peer
        self.sender: NodeName = ""
        self._handlers = handlers
        self._headers = headers
        self._loop = loop
        self._send = send
        self._end = end
        self._is_congested = is_congested
        self._calls: dict[int, RelayedCall] = {}
        self._results: list[RelayResult] = []
        self._reads: list[tuple[RelayedCall, RelayResult]] = []
        self._large: dict[int, _LargeResponse] = {}
        """The large responses by call id. They take turns."""
        self._results_size_bytes = 0
        self._received_bytes = 0
        self._reported_bytes = 0
        self._next_flush = NextIteration(loop, self._flush)
        self._has_timer = False
        self._is_draining = False
        self._is_closed = False

    @property
    def access_epoch(self) -> int:
        """The epoch of this node's access rules."""
        return self._headers.access_epoch

    @property
    def is_congested(self) -> bool:
        """True if the peer has not read so many results that large reads must fail."""
        unsent_bytes = sum([len(each.response) for each in self._large.values()])
        return self._is_congested is not None and self._is_congested(unsent_bytes)

    def is_member(self, name: NodeName) -> bool:
        """Return True if the node is in this node's cluster map."""
        return name in self._headers.uids

    def on_request(self, request: RelayRequest) -> None:
        """Start and cancel the calls of one message. An invalid header ends the stream."""
        if self._is_closed:
            return
        try:
            self._headers.check(request)
        except KvnodeError as error:
            if self.sender and not self.is_member(self.sender):
                # The caller was just removed. The end with OK tells it which of its writes never started.
                self.drain()
            else:
                self.close()
                self._end(error)
            return
        self.sender = header_of(request).from_node
        for number in request.cancelled:
            self._large.pop(number, None)
            cancelled = self._calls.pop(number, None)
            if cancelled is not None:
                cancelled.cancel()
        now: Seconds = self._loop.time()
        for message in request.calls:
            self._start(message, request.access_epoch, now)
        self._received_bytes = max(self._received_bytes, request.sent_bytes)
        if (
            not (request.calls or request.cancelled)
            or self._is_draining
            or self._received_bytes - self._reported_bytes >= limits.RELAY_MESSAGE_SIZE_BYTES
        ):
            self._next_flush.schedule()

    def _start(self, message: RelayCall, access_epoch: int, now: Seconds) -> None:
        if message.id in self._calls:  # It is a duplicate, and the first call's result will answer it.
            return
        call = RelayedCall(self, message, access_epoch, now)
        self._calls[message.id] = call
        handler = self._handlers.get(message.method)
        try:
            if self._is_draining:
                raise Unavailable(f"{self._headers.me} is stopping; use another node")
            if message.splits != self._headers.splits:
                raise split_in_progress()
            if handler is None:
                raise InvalidRequest("method", f"{message.method[:64]!r} cannot be called through the relay")
            handler(call, message.request)
        except KvnodeError as error:
            call.fail(error)

    def add_read(self, call: RelayedCall, result: RelayResult) -> None:
        """Check the access rules for a read again when its result is about to be sent."""
        self._reads.append((call, result))

    def add_result(self, result: RelayResult, is_urgent: bool) -> None:
        """Send a call's result with the next message."""
        self._calls.pop(result.id, None)
        self._results.append(result)
        self._results_size_bytes += limits.RELAY_CALL_OVERHEAD_BYTES + len(result.response or b"")
        if self._results_size_bytes >= limits.RELAY_MESSAGE_SIZE_BYTES:
            self._send_results()
        if is_urgent or self._is_draining:
            self._next_flush.schedule()
        else:
            self._flush_later()

    def add_large(self, call: RelayedCall, response: bytes) -> None:
        """Send a call's response in parts, one with each of the next messages."""
        self._large[call.id] = _LargeResponse(call, response)
        self._next_flush.schedule()

    def _next_part(self) -> RelayPart | None:
        if not self._large or (self._is_congested is not None and self._is_congested(0)):
            return None
        large = self._large.pop(next(iter(self._large)))
        call = large.call
        try:
            if call.is_read:
                call.check_access_rules()
        except Unavailable as error:
            call.send_error(error, ())
            return None
        data = large.response[large.offset : large.offset + limits.RELAY_PART_SIZE_BYTES]
        part = RelayPart(id=call.id, size_bytes=len(large.response), offset=large.offset, data=data)
        large.offset += len(data)
        if large.offset < len(large.response):
            self._large[call.id] = large
        else:
            self._calls.pop(call.id, None)
        return part

    def _flush_later(self) -> None:
        if not self._has_timer:
            self._has_timer = True
            self._loop.call_later(RESULT_DELAY_MAX, self._on_timer)

    def _on_timer(self) -> None:
        self._has_timer = False
        if self._results or self._large:
            self._next_flush.schedule()

    def drain(self) -> None:
        """Reject new calls, and end the stream with OK when the running ones have their results."""
        self._is_draining = True
        self._next_flush.schedule()

    def close(self) -> None:
        """Cancel the running calls, because the stream has ended."""
        self._is_closed = True
        self._next_flush.close()
        calls = list(self._calls.values())
        self._calls.clear()
        self._large.clear()
        for call in calls:
            call.cancel()

    def _flush(self) -> None:
        if self.sender:
            part = self._next_part()
            self._send_results(part)
            if self._large and part is None:
                self._flush_later()
            elif self._large:
                self._next_flush.schedule()
        if self._is_draining and not self._calls and not self._is_closed:
            self.close()
            self._end(None)

    def _send_results(self, part: RelayPart | None = None) -> None:
        for call, result in self._reads:
            try:
                call.check_access_rules()
            except Unavailable as error:
                result.response = None
                result.error = to_operation_error(error)
        self._reads.clear()
        response = RelayResponse(results=self._results, received_bytes=self._received_bytes, part=part)
        self._results = []
        self._results_size_bytes = 0
        self._reported_bytes = self._received_bytes
        if not self._is_closed:
            self._send(self._headers.add_header(self.sender, response))
