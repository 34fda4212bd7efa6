"""Validates and encodes lease requests and the expiry options of writes.

Lease requests need no request id and are retried like reads. Renewing or revoking twice is harmless, and a
lease whose grant got no response has no keys and expires by itself. `PendingGrant` is the exception.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient._request_ids import RequestIds
from kvclient._requests import PUT, TXN, Call, Method, invalid, is_whole, quoted, seconds
from kvclient._routing import reason_of
from kvclient.errors import KvError, Unavailable
from kvclient.types import Consistency, Duration, StrOrBytes

KEY_TTL_S = (0.1, 100 * 365 * 86_400)
LEASE_TTL_S = (5, 86_400)
RENEW_LEASES_MAX = 10_000
RENEW_KEYS_MAX = 500
_UNREACHABLE_REVISION = (1 << 64) - 1
GRANT = Method("Grant")
RENEW = Method("Renew")
REVOKE = Method("Revoke")
LEASES = Method("Leases")


class LeaseHandle(ABC):
    """A lease object from `kv.lease`. Writes accept it in place of a lease id."""

    @abstractmethod
    def id_for_full_key(self, key: StrOrBytes, *, timeout: Duration | None = None) -> Any:
        """Return the lease's id in the shard of `key`. On asyncio the result must be awaited."""


def ttl_ms(ttl: Duration | None) -> int:
    """Validate a TTL and return it in milliseconds, rounded up. None becomes 0."""
    return 0 if ttl is None else math.ceil(seconds("ttl", ttl, KEY_TTL_S) * 1e3 - 1e-6)


def required_ttl_ms(ttl: Duration) -> int:
    """Work like `ttl_ms`, but reject None, which would silently remove a key's TTL."""
    if ttl is None:
        raise invalid("ttl", "is None; use persist() to remove a key's TTL")
    return ttl_ms(ttl)


def lease_number(lease: int | None) -> int:
    """Validate a lease id and return it. None becomes 0."""
    if lease is not None and not (is_whole(lease) and 0 < lease < 1 << 63):
        raise invalid("lease", f"{quoted(lease)} is not a valid lease id; get a lease from kv.lease()")
    return lease or 0


def keep_ttl_of(keep_ttl: bool | None, default: bool) -> bool:
    """Return the caller's `keep_ttl`, or `default` if it is None. Raises `InvalidArgument`."""
    if keep_ttl is None:
        return default
    if not isinstance(keep_ttl, bool):
        raise invalid(
            "keep_ttl", f"{quoted(keep_ttl)} is neither True nor False; give a number of seconds as ttl"
        )
    return keep_ttl


def expiring(
    call: Call, ttl: Duration | None, lease: LeaseHandle | int | None = None, keep_ttl: bool | None = None
) -> Call:
    """Set the expiry options of a put or an increment, and return the call.

    For a lease object, the caller must fill in the lease's id before it sends the call.
    """
    request = call.request
    if ttl is not None:
        request.ttl_ms = ttl_ms(ttl)
    if lease is not None and not isinstance(lease, LeaseHandle):
        request.lease = lease_number(lease)
    if call.method is not PUT:
        if not keep_ttl_of(keep_ttl, True):
            request.keep_ttl = False
    elif keep_ttl_of(keep_ttl, ttl is None and lease is None and request.if_revision > 0):
        request.keep_ttl = True
    return call


def grant_call(key: bytes, ttl: float) -> Call:
    """Build a request for a lease in the shard of `key`."""
    return Call(GRANT, kv_pb2.GrantRequest(key=key, ttl_ms=ttl_ms(ttl)), key, Consistency.STRONG)


class PendingGrant:
    """A transaction with a `new_lease`, from before it is sent until the client knows its outcome.

    Without the response, the client has no lease id to revoke, so it cancels the request by its id. The id is
    assigned at once, because the cancellation may precede the first attempt. `end` must follow.
    """

    def __init__(self, call: Call, request_ids: RequestIds) -> None:
        self._call = call
        self._request_ids = request_ids
        call.executes_once = False  # The executor would assign another id.
        request_ids.begin(call)

    def cancel_call(self) -> Call:
        """Build a transaction that has the same request id and no effect.

        Only one of the two executes (invariant 12). The response therefore either names the lease, or proves
        that there will never be one. A stored result is returned only to a request that names the same keys,
        so the operations move to a branch that is never taken. The puts become deletes, because a full shard
        rejects a put in either branch (invariant 31).
        """
        request = self._request_ids.freeze(self._call)
        operations = [*request.then, *request.otherwise]
        for operation in operations:
            if operation.HasField("put"):
                operation.delete.key = operation.put.key  # This clears `put`.
        compares = [
            kv_pb2.Compare(
                key=compare.key, operator=kv_pb2.COMPARE_OPERATOR_NOT_EQUAL, revision=_UNREACHABLE_REVISION
            )
            for compare in request.compare
        ]
        empty = kv_pb2.TxnRequest(compare=compares, otherwise=operations, request=request.request)
        call = Call(TXN, empty, None, Consistency.STRONG, empty.ByteSize(), anchor=self._call.anchor)
        call.executes_once = False
        return call

    def lease_from(self, error: KvError) -> int:
        """Return the lease that an error of `cancel_call` names, or 0 if it proves that there is none.

        A shard that no longer has the result still knows the lease for as long as that exists.

        Raises:
            KvError: The error does not show the outcome.
        """
        if "executed" in error.metadata:
            return int(error.metadata.get("lease", 0))
        if reason_of(error) != "SESSION_EXPIRED":
            raise error
        if int(error.metadata.get("clock", 0)) < self._call.request.request.started:
            # The shard rejects an id from the future only until its clock has caught up.
            raise Unavailable(error.message) from error
        return 0

    def end(self) -> None:
        """Mark the request as finished after its last attempt. It can still be cancelled."""
        self._request_ids.end(self._call)


def granting_put(response: kv_pb2.TxnResponse) -> kv_pb2.PutResponse | None:
    """Return the result of the first put with a `new_lease`, or None if no lease was granted."""
    return next((result.put for result in response.results if result.put.lease), None)


def renew_call(anchor: bytes, leases: Sequence[int], keys: Sequence[kv_pb2.LeasedKey]) -> Call:
    """Build a renewal of leases in the shard of the key `anchor`, which also checks `keys`."""
    return Call(RENEW, kv_pb2.RenewRequest(leases=leases, keys=keys), None, Consistency.STRONG, anchor=anchor)


def revoke_call(anchor: bytes | None, lease: int) -> Call:
    """Build a revocation. `anchor` is a key in the lease's shard, if one is known."""
    return Call(
        REVOKE, kv_pb2.RevokeRequest(lease=lease_number(lease)), None, Consistency.STRONG, anchor=anchor
    )


def leases_call(after: int) -> Call:
    """Build a request for the page of leases whose ids follow `after`."""
    return Call(LEASES, kv_pb2.LeasesRequest(after=after), None, Consistency.STRONG)
