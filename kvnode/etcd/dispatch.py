"""Validates each `KeyspaceRequest`, and chooses its operation. `KvService` calls this after admission."""

from __future__ import annotations

import random
from collections.abc import Callable

from kvnode.api.validation import kv
from kvnode.codec.messages import KeyspaceRequest
from kvnode.errors import InvalidRequest, KeyspaceError
from kvnode.etcd import validation
from kvnode.etcd.handlers import Handlers
from kvnode.etcd.operations import (
    AtReplica,
    KeyspaceWrite,
    LargeReads,
    LeaseAtLeader,
    NodeWrites,
    ReadKeys,
    shard_of,
)
from kvnode.memory_budget import MemoryBudget
from kvnode.routing.operation import Operation, Services
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.keyspace.kinds import is_logged
from kvnode.shard.keyspace.request_limits import check_operations
from kvnode.shard.keyspace.requests import operations_of
from kvnode.types import Hlc


class KeyspaceOperations:
    """Creates the operations of one node's keyspace requests."""

    def __init__(
        self,
        services: Services,
        handlers: Handlers,
        clock: Callable[[], Hlc],
        rng: random.Random,
        memory: MemoryBudget,
    ) -> None:
        self._services = services
        self._handlers = handlers
        self._rng = rng
        self._writes = NodeWrites(self._new_session, clock)
        self._large_reads = LargeReads(services.scheduler, memory)

    def _new_session(self) -> bytes:
        return self._rng.randbytes(16)

    def _validate(self, request: KeyspaceRequest) -> None:
        services = self._services
        try:
            services.shard_map.check_not_missed(request.list_shard or 0)
            validation.check_request(request, services.shard_map.shards)
        except KeyspaceError:
            # etcd reports too many operations before any other fault. A replica that lags is good enough for
            # choosing between two errors.
            replica = services.local.replicas.get(shard_of(services, request))
            keyspace = None if replica is None else replica.machine.keyspaces.by_name.get(request.keyspace)
            if keyspace is not None:
                check_operations(request, keyspace.request_limits)
            raise

    def operation_for(self, request: KeyspaceRequest, context: RequestContext) -> Operation[bytes]:
        """Return the request's operation. Raise a `KvnodeError` if it is invalid."""
        services = self._services
        handlers = self._handlers
        writes = self._writes
        self._validate(request)
        services.proposer.check_no_split_restore()
        if request.lease_keep_alive is not None:
            return LeaseAtLeader(services, context, request, handlers.keep_alive)
        if context.is_renewal:
            raise InvalidRequest("operation", "the method KeepAlive serves only lease_keep_alive")
        if is_logged(request):
            kv.check_request_id(request.request)
            if request.lease_grant is not None and not request.lease_grant.ID:
                # The original may be authorized again, and the id must not look like the caller's choice.
                request = KeyspaceRequest.decode(request.encode())
                assert request.lease_grant is not None
                request.lease_grant.ID = self._rng.randrange(1, 1 << 63)
            return KeyspaceWrite(services, context, request, writes, self._large_reads)
        if request.range is not None or request.txn is not None or request.hash is not None:
            return ReadKeys(services, context, request, _is_linearizable(request), writes, self._large_reads)
        if request.lease_time_to_live is not None:
            return LeaseAtLeader(services, context, request, handlers.time_to_live)
        if request.lease_leases is not None:
            return AtReplica(services, context, request, True, writes, handlers.leases)
        if request.changes is not None:
            return AtReplica(services, context, request, True, writes, handlers.changes)
        if request.describe is not None:
            return AtReplica(
                services, context, request, request.describe.linearizable, writes, handlers.describe
            )
        return AtReplica(services, context, request, True, writes, handlers.list_shard)


def _is_linearizable(request: KeyspaceRequest) -> bool:
    if request.range is not None:
        return not request.range.serializable
    if request.hash is not None:  # Operators compare the hashes of the replicas, so each reports its own.
        return False
    # etcd also answers a transaction without reads from the local state. Its comparisons would then be stale.
    reads = [item.request_range for item in operations_of(request) if item.request_range is not None]
    return not reads or not all(read.serializable for read in reads)
