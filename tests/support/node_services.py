"""Calls a node's gRPC services without a server."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.api.cluster_service import ClusterService
from kvnode.api.kv_service import KvService
from kvnode.node import Node
from kvnode.runtime.request_context import RequestContext
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_cluster_service, build_metrics


def cluster_service(node: Node) -> ClusterService:
    """Return the `Cluster` service of a node without TLS."""
    authenticator = Authenticator(node.config.security, Audit(node.loop))
    return build_cluster_service(node, authenticator, build_metrics(node))


async def dispatch(kv: KvService, request: Any, context: RequestContext) -> Any:
    """Serve a `KV` request on the slow path, as if another node had forwarded it."""
    handlers: dict[type, Any] = {
        kv_pb2.PutRequest: kv.put,
        kv_pb2.GetRequest: kv.get,
        kv_pb2.DeleteRequest: kv.delete,
        kv_pb2.IncrementRequest: kv.increment,
        kv_pb2.RangeRequest: kv.range,
        kv_pb2.BatchRequest: kv.batch,
        kv_pb2.TxnRequest: kv.txn,
        kv_pb2.GrantRequest: kv.grant,
        kv_pb2.RenewRequest: kv.renew,
        kv_pb2.RevokeRequest: kv.revoke,
        kv_pb2.LeasesRequest: kv.leases,
        kv_pb2.OperationRequest: kv.router.operation,
    }
    return await handlers[type(request)](request, context)
