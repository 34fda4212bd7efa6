"""Authenticates, authorizes and audits the calls of one unary `KV` method, on both transports (invariant 27).

A call is authorized again when the rules change or its credential expires. No response is therefore sent to a
caller that has lost the permission for it.
"""

from __future__ import annotations

from functools import partial

import kvwire
from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.api.auth import ownership, policy
from kvnode.api.auth.authorization import Authorization
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.api.client_calls import ClientCall, WireCall
from kvnode.api.kv_service import KvService
from kvnode.api.methods import KvRequest, Method
from kvnode.api.validation import kv
from kvnode.codec.messages import BatchOperation, BatchRequest, BatchResponse, BatchResult, KeyspaceRequest
from kvnode.errors import KvnodeError
from kvnode.grpc_status import to_operation_error
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.rpc import Trailers
from kvnode.runtime.call import Call
from kvnode.runtime.response_memory import Claim
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, Principal


class KvGuard:
    """Passes the calls of one method to the `KvService` if their callers may make them."""

    def __init__(
        self, authenticator: Authenticator, authorizer: MethodAuthorizer, method: Method, service: KvService
    ) -> None:
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._method = method
        self._service = service

    def on_wire_call(self, wire_call: kvwire.ServerCall, message: bytes) -> bool:
        """Serve a call as a kvwire inline handler."""
        call = WireCall(wire_call)
        try:
            self._serve(self._authorizer.caller_of(wire_call), call, message)
        except KvnodeError as error:
            call.fail(self._authorizer.audit_denial(error, call.peer))
        if not call.is_done:
            wire_call.add_done_callback(call.on_closed)
        return True

    def on_call(self, call: ClientCall, message: bytes) -> None:
        """Serve a call of any transport."""
        try:
            self._serve(
                self._authorizer.authenticate(call.connection, call.metadata, call.peer), call, message
            )
        except KvnodeError as error:
            call.fail(self._authorizer.audit_denial(error, call.peer))

    def _serve(self, caller: Principal, call: ClientCall, message: bytes) -> None:
        user = "" if caller is ANONYMOUS else caller.user
        parse = partial(self._parse, caller, call, message)
        self._service.serve(self._method, call, user, user or call.peer, message, parse)

    def _parse(
        self, caller: Principal, call: ClientCall, message: bytes, has_waited: bool
    ) -> tuple[Call, KvRequest]:
        try:
            if has_waited:  # The rules may have changed meanwhile.
                caller = self._authorizer.authenticate(call.connection, call.metadata, call.peer)
            return self._authorized(caller, call, message)
        except KvnodeError as error:
            raise self._authorizer.audit_denial(error, call.peer) from None

    def _authorized(self, caller: Principal, call: ClientCall, message: bytes) -> tuple[Call, KvRequest]:
        request = self._method.parse(message)
        # Only the access policy may fill this field, which goes into the log without validation.
        if isinstance(request, KeyspaceRequest):
            request.allowed_prefixes = []
            # The name is copied into every key before it is validated. A name of this length stays invalid.
            request.keyspace = request.keyspace[:80]
        elif type(request) is kv_pb2.RevokeRequest:
            request.ClearField("allowed_prefixes")
        served: Call = call
        if caller is not ANONYMOUS or self._authorizer.is_audited(caller):
            served = _AuthorizedCall(
                self._authorizer, self._authorization(caller, call, request), call, request
            )
        if caller is ANONYMOUS and self._authorizer.keyspace:  # The keyspace may get a user meanwhile.
            authorization = self._authorization(caller, call, request)
            call.on_authorized(authorization)
            call.last_check = partial(_unless_denied, authorization)
        return served, request

    def _authorization(self, caller: Principal, call: ClientCall, request: KvRequest) -> Authorization:
        return Authorization(
            self._authenticator, self._authorizer, caller, call.connection, call.metadata, call.peer, request
        )


def _unless_denied(authorization: Authorization, outcome: bytes | KvnodeError) -> bytes | KvnodeError:
    return authorization.denial() or outcome


class _AuthorizedCall(Call):
    """The service's view of a call whose caller is known, or which is audited."""

    def __init__(
        self, authorizer: MethodAuthorizer, authorization: Authorization, call: ClientCall, request: KvRequest
    ) -> None:
        """Authorize the request, or raise the denial. Denied parts of a batch or renewal are removed."""
        super().__init__(call.headers, call.peer, call.deadline)
        caller = authorization.caller
        self._authorizer = authorizer
        self._authorization = authorization
        self._call = call
        self._request = request
        self._denials: dict[int, KvnodeError] = {}
        """The denied operations of a batch, by position."""
        self._denied_leases: list[int] = []
        if isinstance(request, BatchRequest) and caller is not ANONYMOUS:
            self._authorize_batch(request)
        else:
            if type(request) is kv_pb2.RenewRequest and len(request.leases) <= limits.RENEW_LEASES_MAX:
                self._remove_denied_leases(request)
            authorizer.authorize(caller, request)
        authorization.begin_audit()
        call.on_cancel = self._on_cancelled
        if caller is not ANONYMOUS:
            ownership.bind(request, caller.first_number)
            call.on_authorized(authorization)
            call.last_check = self._check_outcome
            authorization.track(self._on_permission_lost)

    def _authorize_batch(self, request: BatchRequest) -> None:
        """Authorize each operation separately, because the SDK combines unrelated calls into one batch."""
        kv.check_batch(request)
        allowed: list[BatchOperation] = []
        for number, operation in enumerate(request.operations):
            try:
                policy.authorize_operation(self._authorization.caller, operation)
                allowed.append(operation)
            except KvnodeError as error:
                error.__traceback__ = None  # Its frames refer to this call, which would be a reference cycle.
                self._denials[number] = self._authorizer.audit_denial(error, self.peer)
        request.operations = allowed

    def _remove_denied_leases(self, request: kv_pb2.RenewRequest) -> None:
        """Keep the leases that the caller may use, because the SDK renews unrelated leases in one call."""
        caller = self._authorization.caller
        denied = [lease for lease in request.leases if not policy.may_use_lease(caller, lease)]
        if 0 < len(denied) < len(request.leases):
            self._authorizer.audit_denial(policy.denied(caller, f"renew lease {denied[0]}"), self.peer)
            request.leases[:] = [lease for lease in request.leases if policy.may_use_lease(caller, lease)]
            self._denied_leases = denied

    def _on_permission_lost(self, error: KvnodeError) -> None:
        self._call.last_check = None
        self._call.fail(self._authorizer.audit_denial(error, self.peer))
        self._on_cancelled()

    def _on_cancelled(self) -> None:
        self._call.last_check = None
        self._authorization.close("CANCELLED")
        self.cancel()

    def send_response(self, response: bytes, trailers: Trailers) -> None:
        """Pass the response on. The transport has it checked at the moment of sending."""
        self._authorization.close("OK")
        self._call.respond(response, trailers)

    def send_error(self, error: KvnodeError, trailers: Trailers) -> None:
        """Pass the error on, which is checked too, because it may disclose a revision or a value."""
        self._authorization.close(outcome_of(error)[1])
        self._call.fail(error, trailers)

    def release_when_sent(self, claim: Claim) -> None:
        """Leave the claim to the transport."""
        self._call.release_when_sent(claim)

    def _check_outcome(self, outcome: bytes | KvnodeError) -> bytes | KvnodeError:
        """Return the outcome if the caller may still see it, and otherwise the error to send."""
        try:
            self._authorization.check_if_outdated()
            return self._adjusted(outcome) if isinstance(outcome, bytes) else outcome
        except KvnodeError as error:
            return self._authorizer.audit_denial(error, self.peer)

    def _adjusted(self, response: bytes) -> bytes:
        """Return the response with the results of the denied parts, or raise the denial of the whole."""
        if self._denials:
            batch = BatchResponse.decode(response)
            for number, denial in self._denials.items():
                batch.results.insert(number, BatchResult(error=to_operation_error(denial)))
            return batch.encode()
        if self._denied_leases:
            denied: bytes = kv_pb2.RenewResponse(denied=self._denied_leases).SerializeToString()
            return response + denied
        if type(self._request) is kv_pb2.OperationRequest:
            key = kv_pb2.OperationResponse.FromString(response).key
            caller = self._authorization.caller
            if key and not key.startswith(caller.permissions.read):
                raise policy.denied(
                    caller, "see the status of this operation: it lacks read permission for the key"
                )
        return response
