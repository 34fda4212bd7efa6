"""What every call passes before its service sees it, with either transport: who calls, and whether they may (`permissions`).

Services know nothing of that. A call is authorized again when the rules change or its credential expires, and a stream also
with each of its messages, so that no answer leaves for a caller who has lost the right to it.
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
from kvnode.api.auth.authorizer import MethodAuthorizer, Prompt, gate
from kvnode.api.auth.policy import key_of
from kvnode.api.validation import kv
from kvnode.api.validation.malformed import Behavior, MalformedRequest
from kvnode.api.watch_handler import RefusedWatch
from kvnode.errors import KvnodeError
from kvnode.grpc_status import abort, to_operation_error
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, CALLER, Principal

AUDITED_SIZE_MAX = 4_096
"""Characters of a request in a line."""


class AuthInterceptor:
    """Stands between services' registration and a server with grpc.aio's interface."""

    def __init__(self, server: Any, guard: Authenticator) -> None:
        self._server = server
        self._guard = guard
        self._judges: dict[str, MethodAuthorizer] = {}
        self.gate = partial(gate, self._judges)

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Nothing: only what is registered by name is served."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Registers the handlers of a service."""
        guarded = {}
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            judge = self._judges[path] = MethodAuthorizer(self._guard, path, handler)
            guarded[name] = (
                handler
                if path == policy.UNAUTHENTICATED_METHOD
                else _Method(self._guard, judge, handler).handler()
            )
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, guarded),))
        self._server.add_registered_method_handlers(service, guarded)

    def add_prompts(self, service: str, prompts: Mapping[str, Prompt]) -> None:
        """The same for what serves without a task, where the server can."""
        if hasattr(self._server, "add_prompts"):
            guarded = {
                name: partial(self._judges[f"/{service}/{name}"].prompt, inner)
                for name, inner in prompts.items()
            }
            self._server.add_prompts(service, guarded)


class _Method:
    def __init__(self, guard: Authenticator, judge: MethodAuthorizer, inner: Any) -> None:
        self._guard = guard
        self._judge = judge
        self._inner = inner
        self._shape = "_".join(
            "stream" if streams else "unary"
            for streams in (inner.request_streaming, inner.response_streaming)
        )
        self._serve: Behavior = getattr(inner, self._shape)

    def handler(self) -> Any:
        inner = self._inner
        behavior = self._streamed if inner.response_streaming else self._answered
        return getattr(grpc, f"{self._shape}_rpc_method_handler")(
            behavior, inner.request_deserializer, inner.response_serializer
        )

    async def _answered(self, request: Any, context: Any) -> Any:
        peer = context.peer()
        admit = partial(self._judge.admit, context.auth_context(), context.invocation_metadata() or (), peer)
        try:
            CALLER.set(caller := admit())
            if self._inner.request_streaming:
                return await self._serve(self._checked(request, admit, peer), context)
            if self._judge.runs_to_completion:
                return await self._unary(caller, request, context)
            call = _TaskCall(self._guard, self._judge, caller, context, request)
            with call:
                response = await self._unary(caller, request, context)
            caller = call.caller
            if (
                type(response) is kv_pb2.OperationResponse
                and response.key
                and not response.key.startswith(caller.rights.read)
            ):
                raise policy.denied(caller, "ask about this operation, which is of another's key")
            if (
                type(response) is members_pb2.IntroduceResponse
                and caller is not ANONYMOUS
                and self._guard.is_removed(caller.name)
            ):
                response.map.ClearField("access")
            return response
        except KvnodeError as error:
            await abort(context, self._judge.refused(error, peer))

    async def _unary(self, caller: Principal, request: Any, context: Any) -> Any:
        if type(request) is kv_pb2.BatchRequest:
            return await self._batch(caller, request, context)
        if type(request) is kv_pb2.RenewRequest and len(request.leases) <= limits.RENEW_LEASES_MAX:
            return await self._renew(caller, request, context)
        self._judge.check(caller, request)
        return await self._audited(caller, request, context)

    async def _batch(self, caller: Principal, request: kv_pb2.BatchRequest, context: Any) -> Any:
        """Each operation by itself: an SDK puts those of many callers into one."""
        refusals: dict[int, KvnodeError] = {}
        if caller is not ANONYMOUS:
            kv.check_batch(request)
            for number, operation in enumerate(request.operations):
                try:
                    policy.operation(caller, operation)
                except KvnodeError as error:
                    refusals[number] = self._judge.refused(error, context.peer())
        for number in reversed(refusals):
            del request.operations[number]
        response = await self._audited(caller, request, context)
        for number, refusal in refusals.items():
            response.results.insert(number, kv_pb2.BatchResult(error=to_operation_error(refusal)))
        return response

    async def _renew(self, caller: Principal, request: kv_pb2.RenewRequest, context: Any) -> Any:
        """Renew the leases that the caller may use, and report the others. The SDK renews unrelated leases in one call."""
        denied = [lease for lease in request.leases if not policy.may_use_lease(caller, lease)]
        if 0 < len(denied) < len(request.leases):
            self._judge.refused(policy.denied(caller, f"renew lease {denied[0]}"), context.peer())
            request.leases[:] = [lease for lease in request.leases if policy.may_use_lease(caller, lease)]
        self._judge.check(caller, request)
        response = await self._audited(caller, request, context)
        response.denied.extend(denied)
        return response

    async def _audited(self, caller: Principal, request: Any, context: Any) -> Any:
        what = (
            _described(request)
            if self._judge.is_audited(caller) and type(request) is not MalformedRequest
            else None
        )
        if what is None:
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
            who = {"caller": str(caller), "credential": caller.credential, "peer": peer}
            self._guard.audit.note(
                self._judge.row.audited,
                method=self._judge.path,
                **who,
                request=what[:AUDITED_SIZE_MAX],
                outcome=outcome,
            )

    async def _streamed(self, request: Any, context: Any) -> AsyncIterator[Any]:
        peer = context.peer()
        try:
            caller = self._judge.admit(context.auth_context(), context.invocation_metadata() or (), peer)
            CALLER.set(caller)
            call = _TaskCall(self._guard, self._judge, caller, context, None)
            if self._inner.request_streaming:
                request = self._checked(request, call.check, peer)
            else:
                self._judge.check(caller, request)
            responses = self._serve(request, context)
            while True:
                with call:
                    response = await anext(responses, None)
                if response is None:
                    return
                yield response
        except KvnodeError as error:
            await abort(context, self._judge.refused(error, peer))

    async def _checked(
        self, requests: AsyncIterator[Any], admit: Callable[[], Principal], peer: str
    ) -> AsyncIterator[Any]:
        async for request in requests:
            caller = admit()
            try:
                self._judge.check(caller, request)
            except KvnodeError as error:
                self._judge.refused(error, peer)
                if type(request) is not kv_pb2.WatchRequest:
                    raise
                request = RefusedWatch(request.watch, error)
            yield request


class _TaskCall:
    """An `ActiveCall` that a task serves. If the caller has lost its right, a `with` block raises the reason.

    A user's block is cancelled as soon as the right is lost. Other callers are checked when the block ends. `request` is None
    for a stream.
    """

    def __init__(
        self, guard: Authenticator, judge: MethodAuthorizer, caller: Principal, context: Any, request: Any
    ) -> None:
        self.caller = caller
        self.expires = caller.expires
        self._guard = guard
        self._judge = judge
        self._context = context
        self._request = request
        self._map = guard.map
        self._error: KvnodeError | None = None
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False

    def __enter__(self) -> None:
        if self.caller.user:
            self._check_if_outdated()  # A stream is not tracked while it sends a response.
            self._task = asyncio.current_task()
            self._guard.active_calls.add(self)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._guard.active_calls.remove(self)
        task = self._task
        self._task = None
        if self._is_cancelled and task is not None and task.uncancel():
            return  # The transport has cancelled the call too.
        if kind is None and self._request is None:
            self.check()  # This also ends a stream without TLS once the node refuses such connections.
        elif kind is None or (self._is_cancelled and kind is asyncio.CancelledError):
            self._check_if_outdated()

    def check(self) -> Principal:
        """Return the caller with its current rights. Raises the error that ends the call."""
        self.reauthorize()
        if self._error is not None:
            raise self._error
        return self.caller

    def _check_if_outdated(self) -> None:
        if (
            self._error is not None
            or self._guard.map is not self._map
            or self._guard.wall_clock() >= self.expires
        ):
            self.check()

    def reauthorize(self) -> None:
        """Cancel the block if the caller has lost its right."""
        context = self._context
        if self._error is not None or context.done():
            return
        if not self.caller.user and policy.may_write(self._request):
            return  # The entry node decides about the answer to a forwarded write. Only that node knows the user.
        self._map = self._guard.map
        metadata = context.invocation_metadata() or ()
        try:
            self.caller = self._judge.readmit(
                self.caller, context.auth_context(), metadata, context.peer(), self._request
            )
        except KvnodeError as error:
            self._error = error
            if self._task is not None and self._task is not asyncio.current_task():
                self._is_cancelled = self._task.cancel()


def _described(request: Any) -> str | None:
    """Without values and secrets; None: it changes nothing."""
    if isinstance(request, kv_pb2.BatchRequest | kv_pb2.TxnRequest):
        parts: Iterable[Any] = (
            request.operations
            if isinstance(request, kv_pb2.BatchRequest)
            else chain(request.then, request.otherwise)
        )
        parts = islice(parts, max(limits.BATCH_OPERATIONS_MAX, limits.TRANSACTION_OPERATIONS_MAX))
        writes = [
            (which, one) for one in parts if (which := one.WhichOneof("operation") or "") in policy.WRITES
        ]
        return ", ".join(f"{which} {_described(getattr(one, which))}" for which, one in writes) or None
    if hasattr(request, "key_text"):
        return repr(key_of(request)[: policy.SHOWN_SIZE_BYTES_MAX])[1:]
    if isinstance(request, access_pb2.ChangeAccessRequest) and request.HasField("add_token"):
        request = access_pb2.ChangeAccessRequest(add_token=request.add_token)
        request.add_token.ClearField("sha256")
    text = TOKEN_FORM.sub(r"kvt_\1", text_format.MessageToString(request, as_one_line=True))
    if isinstance(request, cluster_pb2.ChangeMembersRequest):
        return redact_message(text[: policy.SHOWN_SIZE_BYTES_MAX])
    return text
