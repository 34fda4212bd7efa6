"""Calls a node's gRPC services without a server."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

from kvnode.api.client_calls import AwaitedCall
from kvnode.api.cluster_service import ClusterService
from kvnode.api.kv_service import KvService
from kvnode.api.methods import KEYSPACE_METHODS, METHODS, Method
from kvnode.errors import KvnodeError
from kvnode.node import Node
from kvnode.routing.operation import Callback, Operation
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.waiters import resolve
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_cluster_service, build_metrics
from tests.support.messages import method_name, parse_kv_response, to_generated, to_library

KV_METHODS: Mapping[str, Method] = {method.name: method for method in (*METHODS, *KEYSPACE_METHODS)}
PEER = "ipv4:127.0.0.1:1"


def cluster_service(node: Node) -> ClusterService:
    """Return the `Cluster` service of a node without TLS."""
    authenticator = Authenticator(node.config.security, Audit(node.loop))
    return build_cluster_service(node, authenticator, build_metrics(node))


async def serve(
    kv: KvService,
    request: Any,
    timeout: float | None = 5.0,
    *,
    hops: int = 0,
    user: str = "",
    flow: str = "",
    metadata: tuple[tuple[str, str], ...] = (),
) -> Any:
    """Serve an authorized `KV` request as a transport would: admit it, parse it, and record its latency.

    Return the response as a library message, or raise the `KvnodeError`. Cancellation cancels the call.
    """
    method = KV_METHODS[method_name(request)]
    data = to_library(request).SerializeToString()
    context = SimpleNamespace(
        time_remaining=lambda: timeout,
        auth_context=dict,
        invocation_metadata=lambda: metadata,
        peer=lambda: PEER,
    )
    call = AwaitedCall(context, asyncio.get_running_loop())
    call.hops = hops
    try:
        kv.serve(method, call, user, flow or user or PEER, data, lambda _: (call, method.parse(data)))
        outcome, _ = await call.outcome
    finally:
        call.cancel()
        if call.claim is not None:
            call.claim.release()
    if isinstance(outcome, KvnodeError):
        raise outcome
    return parse_kv_response(method.name, outcome)


async def dispatch(kv: KvService, request: Any, context: RequestContext) -> Any:
    """Validate a `KV` request and run its operation with exactly this context, without admission control.

    Return the response as a library message, or raise the `KvnodeError`.
    """
    response = await run_operation(kv.operation_for(to_generated(request), context))
    return parse_kv_response(method_name(request), response)


async def run_operation(operation: Operation) -> Any:
    """Start an operation, and return its result or raise its error. Cancellation cancels the operation."""
    future: Awaitable[Any] = asyncio.get_running_loop().create_future()
    operation.start(Callback(partial(resolve, future)))
    try:
        return await future
    finally:
        operation.cancel()
