"""Adapts a client's unary call on kvwire or on grpcio to `Call`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import kvwire
from kvnode.api.auth.authorization import Authorization
from kvnode.errors import KvnodeError
from kvnode.grpc_status import finish
from kvnode.observability.rpc import Metadata, Trailers, headers_of
from kvnode.runtime.call import Call
from kvnode.runtime.response_memory import Claim, Sender
from kvnode.security.authenticator import Connection
from kvnode.types import Seconds

type GrpcContext = Any  # type: ignore[explicit-any]
"""The `ServicerContext` of grpcio or of kvwire. They have the same methods, but no common type."""


class ClientCall(Call):
    """A call that arrives with a client's credentials. `connection` is gRPC's `auth_context()`."""

    def __init__(
        self, connection: Connection, metadata: Metadata, peer: str, deadline: Seconds | None
    ) -> None:
        super().__init__(headers_of(metadata), peer, deadline)
        self.connection = connection
        self.metadata = metadata
        self.last_check: Callable[[bytes | KvnodeError], bytes | KvnodeError] | None = None
        """Authorizes the outcome, and returns what may be sent in its place."""

    def on_authorized(self, authorization: Authorization) -> None:
        """Do nothing. The authorization holds the request, which an unread response must not keep."""

    def checked(self, outcome: bytes | KvnodeError) -> bytes | KvnodeError:
        """Return what to send for an outcome. Nothing else may run between this call and the sending."""
        check = self.last_check
        self.last_check = None  # It refers back to this call.
        return outcome if check is None else check(outcome)


class WireCall(ClientCall):
    """A call that kvwire has passed to an inline handler."""

    def __init__(self, call: kvwire.ServerCall) -> None:
        link = call.protocol
        super().__init__(link.auth_context, call.head.metadata, link.peer, call.deadline)
        self.wire_call = call

    def on_closed(self, _: object) -> None:
        """Stop the work if the client has cancelled the call or its deadline has passed."""
        self.cancel()

    def send_response(self, response: bytes, trailers: Trailers) -> None:
        """Send the response if the caller may see it."""
        self.send(self.checked(response), trailers)

    def send_error(self, error: KvnodeError, trailers: Trailers) -> None:
        """Send the error if the caller may see it."""
        self.send(self.checked(error), trailers)

    def send(self, outcome: bytes | KvnodeError, trailers: Trailers) -> None:
        """Pass an authorized outcome to the transport."""
        if not isinstance(outcome, bytes):
            finish(self.wire_call, outcome, trailers)
        elif trailers:
            self.wire_call.post(outcome)
            self.wire_call.finish(0, "", trailers)
        else:
            self.wire_call.respond(outcome)

    def release_when_sent(self, claim: Claim) -> None:
        """Keep the claim while flow control blocks the response."""
        if self.wire_call.is_blocked:
            claim.keep_for(self.wire_call)
            self.wire_call.add_done_callback(claim.release)
        else:
            claim.release()

    def reject(self, error: KvnodeError, encoded: bytes, should_shed: Callable[[Seconds], bool]) -> None:
        """Fail the call, and shed the next ones on its connection while the overload lasts."""
        self.is_done = True
        self.wire_call.finish(error.code, error.message, encoded)
        self.wire_call.shed_connection(encoded, should_shed)


class AwaitedCall(ClientCall):
    """A call whose handler is a coroutine, as on grpcio. `context` is its `grpc.aio.ServicerContext`."""

    def __init__(self, context: GrpcContext, loop: asyncio.AbstractEventLoop) -> None:
        remaining = context.time_remaining()
        deadline = None if remaining is None else loop.time() + remaining
        super().__init__(
            context.auth_context(), context.invocation_metadata() or (), context.peer(), deadline
        )
        self.outcome: asyncio.Future[tuple[bytes | KvnodeError, Trailers]] = loop.create_future()
        """The serialized response or the error, and the trailing metadata. Pass the first to `checked`."""
        self.claim: Claim | None = None
        """The memory of a large response. The handler must release it when the response has been sent."""
        self.authorization: Authorization | None = None

    def on_authorized(self, authorization: Authorization) -> None:
        """Keep the authorization for a handler that cannot send the outcome at once."""
        self.authorization = authorization

    def release_when_sent(self, claim: Claim) -> None:
        """Leave the claim to the handler."""
        self.claim = claim

    def send_response(self, response: bytes, trailers: Trailers) -> None:
        """Wake the handler with the response."""
        if not self.outcome.done():
            self.outcome.set_result((response, trailers))

    def send_error(self, error: KvnodeError, trailers: Trailers) -> None:
        """Wake the handler with the error."""
        if not self.outcome.done():
            self.outcome.set_result((error, trailers))


class GrpcioSender:
    """The `Sender` of a call on grpcio, which reports only the end of the call.

    grpcio's asyncio server has no way to cancel a call whose output is blocked, so none counts as blocked.
    """

    def __init__(self, context: GrpcContext) -> None:
        self._context = context
        self.is_blocked = False
        self.connection_progress_bytes = 0

    def discard_response(self) -> None:
        """Do nothing."""

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        """Call `callback` when grpcio has sent the status, or the client has cancelled the call."""
        self._context.add_done_callback(callback)


def sender_of(context: GrpcContext) -> Sender:
    """Return the transport's side of the call that has this `grpc.aio.ServicerContext`."""
    if isinstance(context, kvwire.ServicerContext):
        return context.call
    return GrpcioSender(context)
