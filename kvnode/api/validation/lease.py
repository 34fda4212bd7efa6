"""Validates TTLs, leases and sequential keys. The checks raise `InvalidRequest`."""

from __future__ import annotations

from collections.abc import Sequence

from kvapi.v1 import kv_pb2
from kvcommon.hashing import hashed_part
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits
from kvnode.api.validation import kv
from kvnode.codec.messages import PutRequest
from kvnode.errors import InvalidRequest, lease_of_other_shard
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.sequences import sequential_key
from kvnode.types import EVENTUAL


def check_put(request: PutRequest, shard_map: ShardMap) -> None:
    """Validate the TTL, lease and sequential flag of a put whose key is already validated."""
    if request.new_lease is not None:
        if request.lease or request.ttl_ms or request.keep_ttl or request.keep_value:
            raise InvalidRequest("new_lease", "cannot be combined with lease, ttl_ms, keep_ttl or keep_value")
        request.new_lease.ttl_ms = _lease_ttl_ms("new_lease.ttl_ms", request.new_lease.ttl_ms)
    if not (request.ttl_ms or request.lease or request.sequential):
        return
    check_ttl(request.ttl_ms)
    if request.consistency == EVENTUAL and (request.lease or request.sequential):
        name = "lease" if request.lease else "sequential"
        raise InvalidRequest(name, "allowed only for strong writes; an eventual write can use ttl_ms")
    if request.lease and request.ttl_ms:
        raise InvalidRequest("ttl_ms", "cannot be combined with lease; set only one of the two")
    shard = shard_map.shard_of(request.key) if request.lease else 0
    if request.lease and not shard_map.descends_from(shard, shard_of_lease(request.lease)):
        shard_map.check_not_missed(shard_of_lease(request.lease))
        raise lease_of_other_shard(shard_of_lease(request.lease), shard)
    if request.sequential:
        kv.check_key(sequential_key(request.key, 0))
        if hashed_part(request.key) == request.key:
            raise InvalidRequest(
                "sequential",
                "the key needs a {tag}, because the appended number would otherwise change its shard",
            )


def check_grant(request: kv_pb2.GrantRequest, shard_map: ShardMap) -> None:
    """Validate a lease grant, and normalize its `key` and `ttl_ms` in place."""
    kv.move_text_field(request, "key")
    if not request.key:
        raise InvalidRequest(
            "key", "must not be empty; a lease belongs to one shard, so name a key that will use it"
        )
    request.ttl_ms = _lease_ttl_ms("ttl_ms", request.ttl_ms)


def _lease_ttl_ms(field: str, ttl_ms: int) -> int:
    """Return the TTL to grant for the one that a request states."""
    if ttl_ms and not limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX:
        raise InvalidRequest(
            field,
            f"{ttl_ms} is out of range; a lease's TTL must be between 5 s and one day, "
            "so that it outlasts an election",
        )
    return ttl_ms or limits.LEASE_TTL_MS_DEFAULT


def misplaced_new_lease(field: str) -> InvalidRequest:
    """Return the error for a `new_lease` anywhere but in the one place that allows it."""
    return InvalidRequest(
        field, "new_lease is allowed only in the then branch of a transaction within one shard; use KV.Grant"
    )


def check_leases(field: str, leases: Sequence[int], shard_map: ShardMap) -> None:
    """Check the number and the form of lease ids. `field` is the field's name in errors."""
    if not 0 < len(leases) <= limits.RENEW_LEASES_MAX:
        raise InvalidRequest(
            field, f"got {len(leases)} leases, but a call takes 1 to {limits.RENEW_LEASES_MAX}"
        )
    for lease in leases:
        if not 0 < lease < 1 << 63 or shard_of_lease(lease) >= shard_map.shards:
            shard_map.check_not_missed(shard_of_lease(lease))
            raise InvalidRequest(field, f"{lease} is not a valid lease id in this cluster")


def check_renew(request: kv_pb2.RenewRequest, shard_map: ShardMap) -> None:
    """Validate the leases and the keys of a renewal."""
    check_leases("leases", request.leases, shard_map)
    if len(request.keys) > limits.RENEW_KEYS_MAX:
        raise InvalidRequest(
            "keys", f"got {len(request.keys)} keys, but a call takes at most {limits.RENEW_KEYS_MAX}"
        )
    for expected in request.keys:
        kv.check_key(expected.key)
    if len({expected.lease for expected in request.keys}) < len(request.keys):
        raise InvalidRequest("keys", "names a lease twice; give at most one key for each lease")


def check_ttl(ttl_ms: int) -> None:
    """Check that a key's TTL is in range. 0 means that the key has no TTL."""
    if ttl_ms and not limits.KEY_TTL_MS_MIN <= ttl_ms <= limits.KEY_TTL_MS_MAX:
        raise InvalidRequest(
            "ttl_ms",
            f"{ttl_ms} is out of range; a key's TTL must be between {limits.KEY_TTL_MS_MIN} ms and 100 years",
        )
