"""A unary call that this node is serving, independent of the transport that delivered it."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.errors import KvnodeError
from kvnode.observability.rpc import Headers, Trailers
from kvnode.runtime.response_memory import Claim
from kvnode.types import Seconds


class Call:
    """The server's side of one call. It ends with the first of `respond`, `fail` and `cancel`."""

    def __init__(self, headers: Headers, peer: str, deadline: Seconds | None, hops: int = 0) -> None:
        self.headers = headers
        self.peer = peer
        """The caller's address in gRPC's format."""
        self.deadline = deadline
        """The event loop time at which the caller stops waiting, or None if it has set no timeout."""
        self.hops = hops
        """The number of times that the request has been forwarded."""
        self.is_done = False
        self.on_cancel: Callable[[], None] | None = None
        """The server sets this in order to stop its work when the caller stops waiting."""

    def respond(self, response: bytes, trailers: Trailers = ()) -> None:
        """End the call with a serialized response."""
        if self._end():
            self.send_response(response, trailers)

    def fail(self, error: KvnodeError, trailers: Trailers = ()) -> None:
        """End the call with an error."""
        if self._end():
            self.send_error(error, trailers)

    def cancel(self) -> None:
        """End the call without sending anything, and stop the work for it."""
        on_cancel = self.on_cancel
        if self._end() and on_cancel is not None:
            on_cancel()

    def _end(self) -> bool:
        was_open = not self.is_done
        self.is_done = True
        self.on_cancel = None  # It refers back to this call.
        return was_open

    def send_response(self, response: bytes, trailers: Trailers) -> None:
        """Pass the response to the transport."""
        raise NotImplementedError

    def send_error(self, error: KvnodeError, trailers: Trailers) -> None:
        """Pass the error to the transport."""
        raise NotImplementedError

    def release_when_sent(self, claim: Claim) -> None:
        """Release the memory of the response that was just passed to `respond`, once it has been sent."""
        claim.release()

    def reject(self, error: KvnodeError, encoded: bytes, should_shed: Callable[[Seconds], bool]) -> None:
        """Fail the call because the node is overloaded.

        A transport may use `encoded`, the error as kvwire trailers. It may also reject the next calls on the
        same connection unread, as long as `should_shed(now)` returns True.
        """
        self.fail(error)
