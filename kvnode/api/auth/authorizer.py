"""Whether a call of one method is let in: the part of `door` that waits for nothing, and that every request passes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import kvwire
from kvapi.v1 import kv_pb2, members_pb2
from kvnode import limits
from kvnode.api.auth import policy
from kvnode.api.auth.policy import DENY_ALL, POLICIES
from kvnode.api.validation.malformed import MalformedRequest
from kvnode.codec import kv
from kvnode.errors import KvnodeError, OutcomeUnknown, PermissionDenied, Unauthenticated, Unavailable
from kvnode.grpc_status import finish
from kvnode.security.active_calls import ActiveCalls
from kvnode.security.audit import CHANGE, REFUSED, WRITE
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, Principal

Prompt = Callable[..., bool]
"""Takes the call and a message's bytes. That of a stream also takes a parsed request. That of a unary method takes the name of
the user as a third argument, if the caller is a user."""
PUT: Final = "/kvapi.v1.KV/Put"
GET: Final = "/kvapi.v1.KV/Get"
STRANGER_SIZE_BYTES_MAX: Final = 1_024
"""Of a message that anybody may send."""


class MethodAuthorizer:
    """Of one method; `handler` is its `grpc.RpcMethodHandler`."""

    def __init__(self, guard: Authenticator, path: str, handler: Any) -> None:
        self._guard = guard
        self.path = path
        self.row = POLICIES.get(path, DENY_ALL)
        self._parse = handler.request_deserializer
        self._is_stream: bool = handler.request_streaming
        self.runs_to_completion = bool(self.row.right) and self.row.audited == CHANGE
        """Operators' changes are not authorized again. Their answers hold no data, and an admin may revoke its own token."""
        self._last: tuple[object, object, float, object, Principal] = (None, None, 0.0, None, ANONYMOUS)

    def admit(self, connection: Any, metadata: Any, peer: str) -> Principal:
        """Who calls. Raises as `Authenticator.identify`, and for who lacks the method's right."""
        caller = self._guard.identify(connection, metadata, peer)
        right = self.row.right
        if right and not getattr(caller.rights, right, False):
            raise policy.denied(caller, f"call {self.path[1:]}: {policy.LACKS[right]}")
        return caller

    def caller_of(self, call: kvwire.ServerCall) -> Principal:
        """As `admit`. What one read of a connection brings with equal metadata is judged once, unless the rules change."""
        link = call.link
        metadata = call.head.metadata
        read_at = call.connection.received_at
        rules = self._guard.map
        last = self._last
        if link is last[0] and metadata == last[1] and read_at == last[2] and rules is last[3]:
            return last[4]
        caller = self.admit(link.auth_context, metadata, link.peer)
        if caller is not ANONYMOUS:  # (Those are counted.)
            self._last = link, metadata, read_at, rules, caller
        return caller

    def check(self, caller: Principal, request: Any) -> None:
        """Raises for a request that the caller may not make."""
        if caller is ANONYMOUS or self.row.rule is None or type(request) is MalformedRequest:
            return
        self.row.rule(caller, request)
        if type(request) is members_pb2.IntroduceRequest and self._guard.is_removed(caller.name):
            if request.map.epoch > self._guard.map.epoch or request.prepare_level:
                raise PermissionDenied(f"{caller} is no member, and may not say who is a member")

    def readmit(
        self, before: Principal, connection: Any, metadata: Any, peer: str, request: Any
    ) -> Principal:
        """Authorize a call in flight again, and return its caller with the current rights. Raises the error that ends the call.

        `before` is the caller as it was last admitted. `request` is the parsed request or its bytes, or None for a stream.
        """
        try:
            caller = self.admit(connection, metadata, peer)
            if request is not None and caller != before:
                self.check(caller, self._parsed(request))
        except KvnodeError as refusal:
            error = _interruption(refusal, self._parsed(request))
            if error is not refusal:  # A refusal that the client receives is audited when it is sent.
                self.refused(refusal, peer)
            raise error from None
        if request is None and caller is not before and not caller.rights.reads_all_of(before.rights):
            raise Unavailable(f"{caller} may read less than when this stream began; resume its watches")
        return caller

    def _parsed(self, request: Any) -> Any:
        return self._parse(request) if isinstance(request, bytes) else request

    def refused(self, error: KvnodeError, peer: str) -> KvnodeError:
        """The same error, once the audit log has it."""
        if isinstance(error, Unauthenticated | PermissionDenied):
            self._guard.audit.note(REFUSED, method=self.path, peer=peer, why=error.message, **error.metadata)
        return error

    def is_audited(self, caller: Principal) -> bool:
        """Whether its calls get a line."""
        if self.row.audited == WRITE:
            return self._guard.settings.audit_writes and caller.kind != "node"
        return self.row.audited == CHANGE and (caller is not ANONYMOUS or self._guard.tls is not None)

    def _is_plainly_allowed(self, caller: Principal, message: bytes) -> bool:
        """Whether it is a plain put or get of a key of the caller's: their rules ask nothing else."""
        if self.path == PUT:
            return (put := kv.decode_put(message)) is not None and put.key.startswith(caller.rights.write)
        return (
            self.path == GET
            and (get := kv.decode_get(message)) is not None
            and get.key.startswith(caller.rights.read)
        )

    def prompt(self, inner: Prompt, call: kvwire.ServerCall, message: bytes) -> bool:
        """Has `inner` serve what is allowed, and needs no line."""
        passed: Any = message
        try:
            caller = self.caller_of(call)
            if (
                caller is not ANONYMOUS
                and not caller.rights.admin
                and not self._is_plainly_allowed(caller, message)
            ):
                request = self._parse(message)
                self.check(caller, request)
                if (
                    type(request) is kv_pb2.BatchRequest
                ):  # (Its parts are served as the rules have left them.)
                    passed = request.SerializeToString()
                elif self._is_stream and type(request) is not MalformedRequest:
                    passed = request
        except KvnodeError as error:
            if self._is_stream:
                finish(call, self.refused(error, call.link.peer))
            return call.is_over  # Else the handler refuses it.
        if self.is_audited(caller):
            return False
        if caller.kind != "user":
            return inner(call, passed)
        if not inner(call, passed, caller.name):
            return False
        if not call.is_over:
            active = _PromptedCall(self, self._guard.active_calls, caller, call, passed)
            self._guard.active_calls.add(active)
            call.add_done_callback(active.on_done)
        return True


class _PromptedCall:
    """An `ActiveCall` on the fast path. Once the call is finished, the fast path drops its answer and begins no more work."""

    def __init__(
        self,
        judge: MethodAuthorizer,
        calls: ActiveCalls,
        caller: Principal,
        call: kvwire.ServerCall,
        message: bytes,
    ) -> None:
        self.expires = caller.expires
        self._judge = judge
        self._calls = calls
        self._caller = caller
        self._call = call
        self._message = message

    def reauthorize(self) -> None:
        """Finish the call if its user has lost the right to make it."""
        call = self._call
        if (
            call.is_over or call.task is not None
        ):  # A task that has taken the call over is authorized by itself.
            return
        link = call.link
        try:
            self._judge.readmit(self._caller, link.auth_context, call.head.metadata, link.peer, self._message)
        except KvnodeError as error:
            finish(call, self._judge.refused(error, link.peer))

    def on_done(self, _: object) -> None:
        """Stop tracking the call."""
        self._calls.remove(self)


def _interruption(refusal: KvnodeError, request: Any) -> KvnodeError:
    """Return the error for a call that was admitted and would be refused now. `request` is None for a stream."""
    if policy.may_write(
        request
    ):  # Clients treat a refusal as definite, but the write may be in a log already.
        return OutcomeUnknown(
            f"the caller lost its right; the write may or may not take effect: {refusal.message}"
        )
    if request is None and isinstance(
        refusal, Unauthenticated
    ):  # The client may have newer credentials by now.
        return Unavailable(f"{refusal.message}; resume with what you have now")
    if isinstance(request, kv_pb2.BatchRequest) and isinstance(refusal, PermissionDenied):
        return Unavailable(f"{refusal.message}; send the batch again for the results of its other operations")
    return refusal


def gate(judges: dict[str, MethodAuthorizer], call: kvwire.ServerCall) -> bool:
    """For `kvwire.Server.gate`: a caller is judged by the headers first, so that nothing is kept for strangers."""
    link = call.link
    judge = judges.get(call.path)
    if judge is None or judge.path == policy.UNAUTHENTICATED_METHOD:
        call.message_size_max = STRANGER_SIZE_BYTES_MAX
        return True
    try:
        if not judge.caller_of(call).rights.peer:
            call.message_size_max = limits.REQUEST_SIZE_BYTES_MAX
        call.server.strangers.pop(link, None)
    except KvnodeError as error:
        finish(call, judge.refused(error, link.peer))
    return not call.is_over
