"""The interceptor that authenticates, authorizes and audits each call before its service receives it.

It enforces the table in `policy` on both transports. A call is authorized again when the rules change or its
credential expires, and a stream also for each of its messages. No response is therefore sent to a caller that
has lost the permission for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, members_pb2
from kvnode import limits
from kvnode.api.auth import policy
from kvnode.api.auth.authorization import Authorization
from kvnode.api.auth.authorizer import InlineHandler, MethodAuthorizer, check_headers
from kvnode.api.auth.kv_guard import KvGuard
from kvnode.api.client_calls import AwaitedCall, GrpcioSender, sender_of
from kvnode.api.health import KV_SERVICE
from kvnode.api.kv_service import KvService
from kvnode.api.methods import KEYSPACE_METHODS, KEYSPACES_SERVICE, METHODS, Method, may_write
from kvnode.api.validation.malformed import Behavior, shape_of
from kvnode.api.watch_handler import DeniedWatch
from kvnode.errors import KvnodeError, OutcomeUnknown
from kvnode.grpc_status import abort
from kvnode.observability.rpc import Trailers
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, CALLER, Principal

RESPONSE_DISCARDED = (
    "the request was executed, but its response was discarded because clients have not read too many earlier "
    "ones; read the earlier responses, and do not repeat a write without its request id"
)


class AuthInterceptor:
    """Wraps a server with the interface of grpc.aio, and adds the checks to every registered handler."""

    def __init__(self, server: Any, authenticator: Authenticator) -> None:
        self._server = server
        self._authenticator = authenticator
        self._authorizers: dict[str, MethodAuthorizer] = {}
        self._parsers: dict[str, Callable[[bytes], Any]] = {}
        self.header_filter = partial(check_headers, self._authorizers)

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Register a service's handlers, each wrapped in the checks for its method."""
        guarded = {}
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            authorizer = self._authorizers[path] = MethodAuthorizer(self._authenticator, path)
            self._parsers[path] = handler.request_deserializer
            guarded[name] = (
                handler
                if path == policy.UNAUTHENTICATED_METHOD
                else _AuthorizedMethod(self._authenticator, authorizer, handler).handler()
            )
        self._register(service, guarded)

    def _register(self, service: str, handlers: dict[str, Any]) -> None:
        # The asyncio server of grpcio 1.81 ignores registered method handlers, so also add a generic one.
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
        self._server.add_registered_method_handlers(service, handlers)

    def add_inline_handlers(self, service: str, handlers: Mapping[str, InlineHandler]) -> None:
        """Register inline handlers for streams with the same checks, if the server supports them."""
        guarded: dict[str, Any] = {}
        for name, inner in handlers.items():
            path = f"/{service}/{name}"
            guarded[name] = partial(self._authorizers[path].handle_stream_message, self._parsers[path], inner)
        self._register_inline(service, guarded)

    def _register_inline(self, service: str, handlers: dict[str, Any]) -> None:
        if hasattr(self._server, "add_inline_handlers"):
            self._server.add_inline_handlers(service, handlers)

    def add_kv_service(self, service: KvService) -> None:
        """Register the unary methods of `KV` and `Keyspaces`. Both transports use the same `KvGuard`."""
        for name, methods in ((KV_SERVICE, METHODS), (KEYSPACES_SERVICE, KEYSPACE_METHODS)):
            awaited: dict[str, Any] = {}
            inline: dict[str, Any] = {}
            for method in methods:
                authorizer = self._authorizers[method.path] = MethodAuthorizer(
                    self._authenticator, method.path
                )
                guard = KvGuard(self._authenticator, authorizer, method, service)
                awaited[method.name] = grpc.unary_unary_rpc_method_handler(
                    partial(_await_call, guard, method)
                )
                inline[method.name] = guard.on_wire_call
            self._register(name, awaited)
            self._register_inline(name, inline)


async def await_guarded(
    guard: KvGuard, call: AwaitedCall, message: bytes
) -> tuple[bytes | KvnodeError, Trailers]:
    """Serve a call, and return the outcome that its caller may see now, with the trailing metadata.

    If this returns, the caller must release `call.claim`.
    """
    try:
        guard.on_call(call, message)
        outcome, trailers = await call.outcome
        return call.checked(
            outcome
        ), trailers  # The rules may have changed while this task was waiting to run.
    except BaseException:
        if call.claim is not None:
            call.claim.release()
        raise
    finally:
        call.last_check = None
        call.cancel()


async def _await_call(guard: KvGuard, method: Method, message: bytes, context: Any) -> bytes:
    """Serve a call on grpcio, or a compressed one on kvwire."""
    call = AwaitedCall(context, asyncio.get_running_loop())
    outcome, trailers = await await_guarded(guard, call, message)
    if (claim := call.claim) is not None:
        sender = sender_of(context)
        if isinstance(sender, GrpcioSender) and claim.is_excessive:
            claim.release()
            del outcome, call  # grpcio keeps the traceback of an abort until a garbage collection.
            await context.abort(grpc.StatusCode.INTERNAL, RESPONSE_DISCARDED)
        claim.keep_for(sender)
        sender.add_done_callback(claim.release)
    size_max = limits.PEER_MESSAGE_SIZE_BYTES_MAX
    if isinstance(outcome, bytes) and len(outcome) > size_max and may_write(method.parse(message)):
        # The transport's own error would tell the client that nothing was deleted (invariant 12).
        outcome = OutcomeUnknown(
            f"the delete was executed, but its response of {len(outcome)} bytes exceeds this port's limit of "
            f"{size_max}; leave out prev_kv, or use the keyspace's port",
            executed="true",
        )
    if isinstance(outcome, KvnodeError):
        del message, call  # The traceback of the abort would keep the request.
        await abort(context, outcome, trailers)
    assert isinstance(outcome, bytes)
    if trailers:
        context.set_trailing_metadata(trailers)
    return outcome


class _AuthorizedMethod:
    def __init__(self, authenticator: Authenticator, authorizer: MethodAuthorizer, inner: Any) -> None:
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._inner = inner
        self._shape = shape_of(inner)
        self._serve: Behavior = getattr(inner, self._shape)
        # The parts of a peer's message are not limited, and grpcio parses a single request before it calls
        # the handler. Parse it only after the caller has proved to be a node (invariant 15).
        self._parses_late = authorizer.policy.permission == "peer" and not inner.request_streaming

    def handler(self) -> Any:
        inner = self._inner
        behavior = self._serve_stream_response if inner.response_streaming else self._serve_unary_response
        return getattr(grpc, f"{self._shape}_rpc_method_handler")(
            behavior, None if self._parses_late else inner.request_deserializer, inner.response_serializer
        )

    async def _serve_unary_response(self, request: Any, context: Any) -> Any:
        peer = context.peer()
        credentials = context.auth_context(), context.invocation_metadata() or (), peer
        admit = partial(self._authorizer.authenticate, *credentials)
        try:
            CALLER.set(caller := admit())
            if self._parses_late:
                request = self._inner.request_deserializer(request)
            if self._inner.request_streaming:
                return await self._serve(self._authorize_each(request, admit, peer), context)
            self._authorizer.authorize(caller, request)
            authorization = Authorization(
                self._authenticator, self._authorizer, caller, *credentials, request
            )
            if self._authorizer.runs_to_completion:
                return await self._audited(authorization, request, context)
            with TaskCall(authorization, context.done, is_stream=False):
                response = await self._audited(authorization, request, context)
            caller = authorization.caller
            if (
                type(response) is members_pb2.JoinResponse
                and caller is not ANONYMOUS
                and self._authenticator.is_removed(caller.name)
            ):
                response.map.ClearField("access")
            return response
        except KvnodeError as error:
            await abort(context, self._authorizer.audit_denial(error, peer))

    async def _audited(self, authorization: Authorization, request: Any, context: Any) -> Any:
        with authorization:
            try:
                return await self._serve(request, context)
            except grpc.aio.AbortError:
                authorization.close(getattr(context.code(), "name", "FAILED"))
                raise

    async def _serve_stream_response(self, request: Any, context: Any) -> AsyncIterator[Any]:
        peer = context.peer()
        credentials = context.auth_context(), context.invocation_metadata() or (), peer
        try:
            CALLER.set(caller := self._authorizer.authenticate(*credentials))
            authorization = Authorization(self._authenticator, self._authorizer, caller, *credentials, None)
            call = TaskCall(authorization, context.done, is_stream=True)
            if self._inner.request_streaming:
                request = self._authorize_each(request, authorization.check, peer)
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


class TaskCall:
    """A call that is served by a task. A `with` block raises an error if the call is no longer allowed.

    A user's block is cancelled as soon as the permission is lost. Other callers are checked when the block
    ends. `is_done` returns True once the call's status has been sent, after which nothing may replace it.
    """

    def __init__(self, authorization: Authorization, is_done: Callable[[], bool], *, is_stream: bool) -> None:
        self._authorization = authorization
        self._is_done = is_done
        self._is_stream = is_stream
        self._task: asyncio.Task[Any] | None = None
        self._is_cancelled = False

    def __enter__(self) -> None:
        if self._authorization.caller.user:
            self._authorization.check_if_outdated()  # A stream is not tracked while it sends a response.
            self._task = asyncio.current_task()
            self._authorization.track(self._on_permission_lost)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._authorization.untrack()
        task = self._task
        self._task = None
        if self._is_cancelled and task is not None and task.uncancel():
            return  # The transport has cancelled the call too.
        if self._is_cancelled and kind in (None, asyncio.CancelledError):
            self._authorization.check()
        elif kind is None and not self._is_done():
            if self._is_stream:
                self._authorization.check()  # This also ends a plaintext stream once the node requires TLS.
            else:
                self._authorization.check_if_outdated()

    def _on_permission_lost(self, _: KvnodeError) -> None:
        if self._task is not None and self._task is not asyncio.current_task() and not self._is_done():
            self._is_cancelled = self._task.cancel()
