"""Validates and encodes lease requests and the expiry options of writes.

Lease requests need no request id and are retried like reads. Renewing or revoking twice is harmless, and a
lease whose grant got no response has no keys and expires by itself.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient._requests import PUT, Call, Method, invalid, is_whole, quoted, seconds
from kvclient.types import Consistency, Duration, StrOrBytes

KEY_TTL_S = (0.1, 100 * 365 * 86_400)
LEASE_TTL_S = (5, 86_400)
RENEW_LEASES_MAX = 10_000
RENEW_KEYS_MAX = 500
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
