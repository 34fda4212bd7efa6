"""The interceptor that authenticates, authorizes and audits each call before its service receives it.

It enforces the table in `policy` on both transports. A call is authorized again when the rules change or its
credential expires, and a stream also for each of its messages. No response is therefore sent to a caller that
has lost the permission for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from itertools import chain, islice
from typing import Any

import grpc
from google.protobuf import text_format

from kvapi.v1 import access_pb2, cluster_pb2, kv_pb2, members_pb2
from kvcommon.addresses import redact_message
from kvcommon.credentials import TOKEN_FORM
from kvnode import limits
from kvnode.api.auth import policy
from kvnode.api.auth.authorizer import InlineHandler, MethodAuthorizer, check_headers
from kvnode.api.auth.policy import key_of
from kvnode.api.validation import kv
from kvnode.api.validation.malformed import Behavior, MalformedRequest, shape_of
from kvnode.api.watch_handler import DeniedWatch
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort, to_operation_error
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, CALLER, Principal

AUDITED_SIZE_MAX = 4_096
"""The maximum number of characters of a request in an audit entry."""


class AuthInterceptor:
    """Wraps a server with the interface of grpc.aio, and adds the checks to every registered handler."""

    def __init__(self, server: Any, authenticator: Authenticator) -> None:
        self._server = server
        self._authenticator = authenticator
        self._authorizers: dict[str, MethodAuthorizer] = {}
        self.header_filter = partial(check_headers, self._authorizers)

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Register a service's handlers, each wrapped in the checks for its method."""
        guarded = {}
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            authorizer = self._authorizers[path] = MethodAuthorizer(self._authenticator, path, handler)
            guarded[name] = (
                handler
                if path == policy.UNAUTHENTICATED_METHOD
                else _AuthorizedMethod(self._authenticator, authorizer, handler).handler()
            )
        # The asyncio server of grpcio 1.81 ignores registered method handlers, so also add a generic one.
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, guarded),))
        self._server.add_registered_method_handlers(service, guarded)

    def add_inline_handlers(self, service: str, handlers: Mapping[str, InlineHandler]) -> None:
        """Register a service's inline handlers with the same checks, if the server supports them."""
        if hasattr(self._server, "add_inline_handlers"):
            guarded = {
                name: partial(self._authorizers[f"/{service}/{name}"].handle_inline, inner)
                for name, inner in handlers.items()
            }
            self._server.add_inline_handlers(service, guarded)


class _AuthorizedMethod:
    def __init__(self, authenticator: Authenticator, authorizer: MethodAuthorizer, inner: Any) -> None:
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._inner = inner
        self._shape = shape_of(inner)
        self._serve: Behavior = getattr(inner, self._shape)

    def handler(self) -> Any:
        inner = self._inner
        behavior = self._serve_stream_response if inner.response_streaming else self._serve_unary_response
        return getattr(grpc, f"{self._shape}_rpc_method_handler")(
            behavior, inner.request_deserializer, inner.response_serializer
        )

    async def _serve_unary_response(self, request: Any, context: Any) -> Any:
        peer = context.peer()
        admit = partial(
            self._authorizer.authenticate, context.auth_context(), context.invocation_metadata() or (), peer
        )
        try:
            CALLER.set(caller := admit())
            if self._inner.request_streaming:
                return await self._serve(self._authorize_each(request, admit, peer), context)
            if self._authorizer.runs_to_completion:
                return await self._unary(caller, request, context)
            call = _TaskCall(self._authenticator, self._authorizer, caller, context, request)
            with call:
                response = await self._unary(caller, request, context)
            caller = call.caller
            if (
                type(response) is kv_pb2.OperationResponse
                and response.key
                and not response.key.startswith(caller.permissions.read)
            ):
                raise policy.denied(
                    caller, "see the status of this operation: it lacks read permission for the key"
                )
            if (
                type(response) is members_pb2.JoinResponse
                and caller is not ANONYMOUS
                and self._authenticator.is_removed(caller.name)
            ):
                response.map.ClearField("access")
            return response
        except KvnodeError as error:
            await abort(context, self._authorizer.audit_denial(error, peer))

    async def _unary(self, caller: Principal, request: Any, context: Any) -> Any:
        if type(request) is kv_pb2.BatchRequest:
            return await self._batch(caller, request, context)
        if type(request) is kv_pb2.RenewRequest and len(request.leases) <= limits.RENEW_LEASES_MAX:
            return await self._renew(caller, request, context)
        self._authorizer.authorize(caller, request)
        return await self._serve_and_audit(caller, request, context)

    async def _batch(self, caller: Principal, request: kv_pb2.BatchRequest, context: Any) -> Any:
        """Authorize each operation separately, because the SDK combines unrelated calls into one batch."""
        denials: dict[int, KvnodeError] = {}
        if caller is not ANONYMOUS:
            kv.check_batch(request)
            for number, operation in enumerate(request.operations):
                try:
                    policy.authorize_operation(caller, operation)
                except KvnodeError as error:
                    denials[number] = self._authorizer.audit_denial(error, context.peer())
        for number in reversed(denials):
            del request.operations[number]
        response = await self._serve_and_audit(caller, request, context)
        for number, denial in denials.items():
            response.results.insert(number, kv_pb2.BatchResult(error=to_operation_error(denial)))
        return response

    async def _renew(self, caller: Principal, request: kv_pb2.RenewRequest, context: Any) -> Any:
        """Renew the leases that the caller may use, and report the others as denied.

        The SDK renews unrelated leases in one call, so one denial must not fail the rest.
        """
        denied = [lease for lease in request.leases if not policy.may_use_lease(caller, lease)]
        if 0 < len(denied) < len(request.leases):
            self._authorizer.audit_denial(policy.denied(caller, f"renew lease {denied[0]}"), context.peer())
            request.leases[:] = [lease for lease in request.leases if policy.may_use_lease(caller, lease)]
        self._authorizer.authorize(caller, request)
        response = await self._serve_and_audit(caller, request, context)
        response.denied.extend(denied)
        return response

    async def _serve_and_audit(self, caller: Principal, request: Any, context: Any) -> Any:
        description = (
            _describe(request)
            if self._authorizer.is_audited(caller) and type(request) is not MalformedRequest
            else None
        )
        if description is None:
            return await self._serve(request, context)
        outcome = "CANCELLED"
        peer = context.peer()
        try:
            response = await self._serve(request, context)
            outcome = "OK"
            return response
        except grpc.aio.AbortError:
            outcome = getattr(context.code(), "name", "FAILED")
            raise
        finally:
            identity = {"caller": str(caller), "credential": caller.credential, "peer": peer}
            self._authenticator.audit.record(
                self._authorizer.policy.audited,
                method=self._authorizer.path,
                **identity,
                request=description[:AUDITED_SIZE_MAX],
                outcome=outcome,
            )

    async def _serve_stream_response(self, request: Any, context: Any) -> AsyncIterator[Any]:
        peer = context.peer()
        try:
            caller = self._authorizer.authenticate(
                context.auth_context(), context.invocation_metadata() or (), peer
            )
            CALLER.set(caller)
            call = _TaskCall(self._authenticator, self._authorizer, caller, context, None)
            if self._inner.request_streaming:
                request = self._authorize_each(request, call.check, peer)
            else:
                self._authorizer.authorize(caller, request)
            responses = self._serve(request, context)
            while True:
                with call:
                    response = await anext(responses, None)
                if response is None:
                    return
                yield response
        except KvnodeError as error:
            await abort(context, self._authorizer.audit_denial(error, peer))

    async def _authorize_each(
        self, requests: AsyncIterator[Any], admit: Callable[[], Principal], peer: str
    ) -> AsyncIterator[Any]:
        async for request in requests:
            caller = admit()
            try:
                self._authorizer.authorize(caller, request)
            except KvnodeError as error:
                self._authorizer.audit_denial(error, peer)
                if type(request) is not kv_pb2.WatchRequest:
                    raise
                request = DeniedWatch(request.watch, error)
            yield request


class _TaskCall:
    """An `ActiveCall` that is served by a task.

    A `with` block raises an error if the call is no longer allowed.

    A user's block is cancelled as soon as the permission is lost. Other callers are checked when the block
    ends. `request` is None for a stream.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        authorizer: MethodAuthorizer,
        caller: Principal,
        context: Any,
        request: Any,
    ) -> None:
        self.caller = caller
        self.expires = caller.expires
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._context = context
        self._request = request
        self._map = authenticator.map
        self._error: KvnodeError | None = None
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False

    def __enter__(self) -> None:
        if self.caller.user:
            self._check_if_outdated()  # A stream is not tracked while it sends a response.
            self._task = asyncio.current_task()
            self._authenticator.active_calls.add(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._authenticator.active_calls.remove(self)
        task = self._task
        self._task = None
        if self._is_cancelled and task is not None and task.uncancel():
            return  # The transport has cancelled the call too.
        if kind is None and self._request is None:
            self.check()  # This also ends a plaintext stream once the node requires TLS.
        elif kind is None or (self._is_cancelled and kind is asyncio.CancelledError):
            self._check_if_outdated()

    def check(self) -> Principal:
        """Return the caller with its current permissions, or raise the error that ends the call."""
        self.reauthorize()
        if self._error is not None:
            raise self._error
        return self.caller

    def _check_if_outdated(self) -> None:
        if (
            self._error is not None
            or self._authenticator.map is not self._map
            or self._authenticator.wall_clock() >= self.expires
        ):
            self.check()

    def reauthorize(self) -> None:
        """Cancel the `with` block if the call is no longer allowed."""
        context = self._context
        if self._error is not None or context.done():
            return
        if not self.caller.user and policy.may_write(self._request):
            # Only the entry node knows the user of a forwarded write, so it decides about the response.
            return
        self._map = self._authenticator.map
        metadata = context.invocation_metadata() or ()
        try:
            self.caller = self._authorizer.reauthorize(
                self.caller, context.auth_context(), metadata, context.peer(), self._request
            )
        except KvnodeError as error:
            self._error = error
            if self._task is not None and self._task is not asyncio.current_task():
                self._is_cancelled = self._task.cancel()


def _describe(request: Any) -> str | None:
    """Describe a request for the audit log, without values or secrets. Return None if it has no writes."""
    if isinstance(request, kv_pb2.BatchRequest | kv_pb2.TxnRequest):
        parts: Iterable[Any] = (
            request.operations
            if isinstance(request, kv_pb2.BatchRequest)
            else chain(request.then, request.otherwise)
        )
        parts = islice(parts, max(limits.BATCH_OPERATIONS_MAX, limits.TRANSACTION_OPERATIONS_MAX))
        writes = [
            (kind, operation)
            for operation in parts
            if (kind := operation.WhichOneof("operation") or "") in policy.WRITES
        ]
        return (
            ", ".join(f"{kind} {_describe(getattr(operation, kind))}" for kind, operation in writes) or None
        )
    if hasattr(request, "key_text"):
        return repr(key_of(request)[: policy.SHOWN_SIZE_BYTES_MAX])[1:]
    if isinstance(request, access_pb2.ChangeAccessRequest) and request.HasField("add_token"):
        request = access_pb2.ChangeAccessRequest(add_token=request.add_token)
        request.add_token.ClearField("sha256")
    text = TOKEN_FORM.sub(r"kvt_\1", text_format.MessageToString(request, as_one_line=True))
    if isinstance(request, cluster_pb2.ChangeMembersRequest):
        return redact_message(text[: policy.SHOWN_SIZE_BYTES_MAX])
    return text
