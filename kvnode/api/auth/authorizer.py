"""Authenticates and authorizes the calls of one gRPC method.

This module has the synchronous checks that every request passes. `kv_guard` applies them to the unary methods
of `KV`, and `interceptor` to all other methods.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import kvwire
from kvapi.v1 import members_pb2, observability_pb2
from kvnode.api.auth import policy
from kvnode.api.auth.policy import DENY_ALL, POLICIES
from kvnode.api.methods import may_write, request_size_bytes_max
from kvnode.api.validation.malformed import MalformedRequest
from kvnode.codec.messages import BatchRequest, KeyspaceRequest
from kvnode.codec.protobuf import AnyMessage
from kvnode.errors import KvnodeError, OutcomeUnknown, PermissionDenied, Unauthenticated, Unavailable
from kvnode.grpc_status import finish
from kvnode.observability.rpc import Metadata
from kvnode.security.audit import CHANGE, REFUSED, WRITE
from kvnode.security.authenticator import Authenticator, Connection
from kvnode.security.principal import ANONYMOUS, Principal

type Parsed = AnyMessage | MalformedRequest
"""The result of a method's deserializer."""
InlineHandler = Callable[[kvwire.ServerCall, bytes | AnyMessage], bool]
"""The inline handler of a stream, which receives the call and a message, either as bytes or parsed."""

UNAUTHENTICATED_SIZE_BYTES_MAX: Final = 1_024
"""The size limit for messages from unauthenticated clients."""


class MethodAuthorizer:
    """Applies the `MethodPolicy` of one method."""

    def __init__(self, authenticator: Authenticator, path: str, keyspace: str = "") -> None:
        """Authorize the calls on the port of `keyspace`, or on the node's own port if that is empty."""
        self._authenticator = authenticator
        self.keyspace = keyspace
        self.path = path
        self.request_size_bytes_max = request_size_bytes_max(path)
        self.policy = POLICIES.get(path, DENY_ALL)
        self.runs_to_completion = bool(self.policy.permission) and self.policy.audited == CHANGE
        """True for administrative changes, which are not reauthorized while they run.

        Their responses contain no data, and an admin must be able to revoke its own token.
        """
        self._last: tuple[object, object, float, object, Principal] = (None, None, 0.0, None, ANONYMOUS)

    def authenticate(self, connection: Connection, metadata: Metadata, peer: str) -> Principal:
        """Authenticate the caller, check that it has the method's permission, and return it.

        Raise the errors of `Authenticator.authenticate`, or that of `policy.denied`.
        """
        caller = self._authenticator.authenticate(connection, metadata, peer, self.keyspace)
        right = self.policy.permission
        if right and not getattr(caller.permissions, right, False):
            raise policy.denied(caller, f"call {self.path[1:]}: {policy.REQUIREMENTS[right]}")
        return caller

    def caller_of(self, call: kvwire.ServerCall) -> Principal:
        """Authenticate a kvwire call.

        Calls that arrive in the same socket read with equal metadata share one result, unless the rules
        change.
        """
        link = call.protocol
        metadata = call.head.metadata
        read_at = call.connection.received_at
        rules = self._authenticator.map
        last = self._last
        if link is last[0] and metadata == last[1] and read_at == last[2] and rules is last[3]:
            return last[4]
        caller = self.authenticate(link.auth_context, metadata, link.peer)
        # Do not cache anonymous calls, because the authenticator counts each of them.
        if caller is not ANONYMOUS:
            self._last = link, metadata, read_at, rules, caller
        return caller

    def authorize(self, caller: Principal, request: Parsed) -> None:
        """Raise an error if the method's rule does not allow the caller to make this request."""
        if caller is ANONYMOUS or self.policy.rule is None or type(request) is MalformedRequest:
            return
        self.policy.rule(caller, request)
        if type(request) is members_pb2.JoinRequest and self._authenticator.is_removed(caller.name):
            if request.map.epoch > self._authenticator.map.epoch or request.prepare_level:
                raise PermissionDenied(
                    f"{caller} is no longer a member, so its join request may not carry a newer cluster map "
                    "or prepare an upgrade; to rejoin, start it with an empty data directory and run "
                    "`kvctl node add`"
                )

    def reauthorize(
        self, before: Principal, connection: Connection, metadata: Metadata, peer: str, request: Parsed | None
    ) -> Principal:
        """Authorize a call in flight again, and return its caller with the current permissions.

        `before` is the caller as it was last authorized. `request` is None for a stream.
        If the call is no longer allowed, raise the error that ends it.
        """
        try:
            caller = self.authenticate(connection, metadata, peer)
            if request is not None and caller != before:
                self.authorize(caller, request)
        except KvnodeError as denial:
            error = _revocation_error(denial, request)
            # If the client receives the denial itself, it is audited when it is sent.
            if error is not denial:
                self.audit_denial(denial, peer)
            raise error from None
        if caller is not before and not caller.permissions.reads_all_of(before.permissions):
            if request is None:
                raise Unavailable(
                    f"{caller} has lost read permissions since this stream began; "
                    "resume the watches on a new stream"
                )
            if _lists_lease_keys(request):
                raise Unavailable(f"{caller} has lost read permissions since this request began; repeat it")
        is_filtered = isinstance(
            request, (observability_pb2.ActivityRequest, observability_pb2.HistoryRequest)
        )
        if is_filtered and caller.permissions != before.permissions:
            # The handler selects the keys and users by the earlier permissions.
            raise Unavailable(f"the permissions of {caller} have changed since this request began; repeat it")
        return caller

    def audit_denial(self, error: KvnodeError, peer: str) -> KvnodeError:
        """Record an authentication or permission error in the audit log, and return the error."""
        if isinstance(error, Unauthenticated | PermissionDenied):
            self._authenticator.audit.record(
                REFUSED, method=self.path, peer=peer, why=error.message, **error.metadata
            )
        return error

    def is_audited(self, caller: Principal) -> bool:
        """Return True if this caller's calls of the method are written to the audit log."""
        if self.policy.audited == WRITE:
            return self._authenticator.settings.audit_writes and caller.kind != "node"
        return self.policy.audited == CHANGE and (
            caller is not ANONYMOUS or self._authenticator.tls is not None
        )

    def handle_stream_message(
        self, parse: Callable[[bytes], Parsed], inner: InlineHandler, call: kvwire.ServerCall, message: bytes
    ) -> bool:
        """Authorize one message of a stream, and pass it to the inline handler `inner`."""
        passed: bytes | AnyMessage = message
        try:
            caller = self.caller_of(call)
            if caller is not ANONYMOUS:
                request = parse(message)
                self.authorize(caller, request)
                if not isinstance(request, MalformedRequest):
                    passed = request
        except KvnodeError as error:
            finish(call, self.audit_denial(error, call.protocol.peer))
            return True
        return inner(call, passed)


def _lists_lease_keys(request: Parsed | None) -> bool:
    """Return True if the response has keys that the leader checks against the caller's earlier prefixes."""
    asked = request.lease_time_to_live if isinstance(request, KeyspaceRequest) else None
    return asked is not None and asked.keys


def _revocation_error(denial: KvnodeError, request: Parsed | None) -> KvnodeError:
    """Return the error for an authorized call that is no longer allowed. `request` is None for a stream."""
    if may_write(request):
        # Clients treat a denial as definite, but the write may already be in a log.
        return OutcomeUnknown(
            "the caller lost its permission during the write, which may or may not take effect: "
            f"{denial.message}"
        )
    if request is None and isinstance(denial, Unauthenticated):
        # Return a retryable error, because the client may have newer credentials by now.
        return Unavailable(f"{denial.message}; resume the stream with current credentials")
    if isinstance(request, BatchRequest) and isinstance(denial, PermissionDenied):
        return Unavailable(f"{denial.message}; resend the batch to get the results of its other operations")
    return denial


def check_headers(authorizers: dict[str, MethodAuthorizer], call: kvwire.ServerCall) -> bool:
    """Authenticate a call from its headers, so that unauthenticated clients cannot send large messages.

    This is the `kvwire.Server.header_filter`. Return False if the call was rejected.
    """
    link = call.protocol
    authorizer = authorizers.get(call.path)
    if authorizer is None or authorizer.path == policy.UNAUTHENTICATED_METHOD:
        call.message_size_max = UNAUTHENTICATED_SIZE_BYTES_MAX
        return True
    try:
        if not authorizer.caller_of(call).permissions.peer:
            call.message_size_max = authorizer.request_size_bytes_max
        call.server.unauthenticated.pop(link, None)
    except KvnodeError as error:
        finish(call, authorizer.audit_denial(error, link.peer))
    return not call.done
