"""Calls about leases, and what writes say of their keys' ends: checked and encoded, as in `_requests`.

None of these calls needs a request id. Renewing or revoking twice does no harm, and a lease whose grant was not answered has no
keys, and ends by itself. So they are tried again as reads are.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import timedelta

from kvapi.v1 import kv_pb2
from kvclient._requests import PUT, Call, Method, invalid, quoted
from kvclient.types import Consistency

Duration = float | timedelta
"""Seconds, as a rule."""
KEY_TTL_S = (0.1, 100 * 365 * 86_400)
LEASE_TTL_S = (5, 86_400)
RENEW_LEASES_MAX = 10_000
GRANT, RENEW, REVOKE, LEASES = (
    Method(name, "kvapi.v1.KV", False, "") for name in ("Grant", "Renew", "Revoke", "Leases")
)


def seconds(field: str, duration: Duration, bounds: tuple[float, float]) -> float:
    """A duration, checked. Raises `InvalidArgument`."""
    number = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if (
        isinstance(number, bool)
        or not isinstance(number, (int, float))
        or not bounds[0] <= number <= bounds[1]
    ):
        raise invalid(
            field, f"{quoted(duration)} is not a number of seconds from {bounds[0]} to {bounds[1]:,}"
        )
    return number


def ttl_ms(ttl: Duration | None) -> int:
    """A key's time, rounded up: never shorter than asked; 0: none. Raises `InvalidArgument`."""
    return 0 if ttl is None else math.ceil(seconds("ttl", ttl, KEY_TTL_S) * 1e3 - 1e-6)


def lease_number(lease: int | None) -> int:
    """An id, checked; 0: none. Raises `InvalidArgument`."""
    if lease is not None and (
        isinstance(lease, bool) or not isinstance(lease, int) or not 0 < lease < 1 << 63
    ):
        raise invalid("lease", f"{quoted(lease)} is not the id of a lease; lease.id_for(key) tells it")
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
    call: Call, ttl: Duration | None, lease: int | None = None, keep_ttl: bool | None = None
) -> Call:
    """Set the expiry options of a put or an increment, and return the call. Raises `InvalidArgument`."""
    request = call.request
    if ttl is not None:
        request.ttl_ms = ttl_ms(ttl)
    if lease is not None:
        request.lease = lease_number(lease)
    if call.method is not PUT:
        if not keep_ttl_of(keep_ttl, True):
            request.keep_ttl = False
    elif keep_ttl_of(keep_ttl, ttl is None and lease is None and request.if_revision > 0):
        request.keep_ttl = True
    return call


def grant_call(key: bytes, ttl: float) -> Call:
    """A lease in the shard of `key`."""
    return Call(GRANT, kv_pb2.GrantRequest(key=key, ttl_ms=ttl_ms(ttl)), key, Consistency.STRONG)


def renew_call(anchor: bytes, leases: Sequence[int]) -> Call:
    """A renewal of leases in the shard of `anchor`."""
    return Call(RENEW, kv_pb2.RenewRequest(leases=leases), None, Consistency.STRONG, anchor=anchor)


def revoke_call(anchor: bytes | None, lease: int) -> Call:
    """The end of a lease; `anchor` is a key of its shard, where one is known."""
    return Call(
        REVOKE, kv_pb2.RevokeRequest(lease=lease_number(lease)), None, Consistency.STRONG, anchor=anchor
    )


def leases_call(after: int) -> Call:
    """A page of leases."""
    return Call(LEASES, kv_pb2.LeasesRequest(after=after), None, Consistency.STRONG)
