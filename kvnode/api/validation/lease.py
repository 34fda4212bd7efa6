"""Validates TTLs, leases and sequential keys."""

from __future__ import annotations

from collections.abc import Sequence

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvcommon.hashing import hashed_part
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits
from kvnode.api.validation import kv
from kvnode.api.validation.txn import field_path
from kvnode.errors import InvalidRequest
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.sequences import sequential_key


def check_put(request: kv_pb2.PutRequest, shard_map: ShardMap) -> None:
    """For a put that `convert` has checked. Raises `InvalidRequest`."""
    if not (request.ttl_ms or request.lease or request.sequential):
        return
    check_ttl(request.ttl_ms)
    for name in ("lease", "sequential"):
        if getattr(request, name) and request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
            raise InvalidRequest(name, "only for strong writes; an eventual one may have ttl_ms")
    if request.lease and request.ttl_ms:
        raise InvalidRequest("ttl_ms", "a key has a time of its own, or a lease; give one of them")
    if request.lease and shard_of_lease(request.lease) != (shard := shard_map.shard_of(request.key)):
        where = f"it is of shard {shard_of_lease(request.lease)}, the key of shard {shard}"
        raise InvalidRequest("lease", f"{where}; grant one with this key, or give the keys the same {{tag}}")
    if request.sequential:
        kv.check_key(sequential_key(request.key, 0))
        if hashed_part(request.key) == request.key:
            raise InvalidRequest(
                "sequential", "the key needs a {tag}, or what is appended would change its shard"
            )


def check_increment(request: kv_pb2.IncrementRequest, shard_map: ShardMap) -> None:
    """As `check_put`."""
    if request.ttl_ms:
        check_ttl(request.ttl_ms)


def check_txn(request: kv_pb2.TxnRequest | two_phase_commit_pb2.TransactionPart, shard_map: ShardMap) -> None:
    """As `check_put`."""
    for name, branch in (("then", request.then), ("else", request.otherwise)):
        for number, operation in enumerate(branch):
            with field_path(f"{name}[{number}].{operation.WhichOneof('operation')}"):
                check_put(operation.put, shard_map)
                check_increment(operation.increment, shard_map)


def check_grant(request: kv_pb2.GrantRequest, shard_map: ShardMap) -> None:
    """As `check_put`; afterwards `key` and `ttl_ms` are set."""
    kv.decode_text_fields(request, "key", "key_text")
    if not request.key:
        raise InvalidRequest("key", "empty; a lease belongs to one shard: name a key that it is for")
    request.ttl_ms = request.ttl_ms or limits.LEASE_TTL_MS_DEFAULT
    if not limits.LEASE_TTL_MS_MIN <= request.ttl_ms <= limits.LEASE_TTL_MS_MAX:
        raise InvalidRequest(
            "ttl_ms", f"{request.ttl_ms}; a lease has from 5 s, so that an election fits in, to a day"
        )


def check_leases(field: str, leases: Sequence[int], shard_map: ShardMap) -> None:
    """As `check_put`, for ids."""
    if not 0 < len(leases) <= limits.RENEW_LEASES_MAX:
        raise InvalidRequest(field, f"{len(leases)}; a call takes 1 to {limits.RENEW_LEASES_MAX}")
    for lease in leases:
        if not 0 < lease < 1 << 63 or shard_of_lease(lease) >= shard_map.shards:
            raise InvalidRequest(field, f"{lease} is no lease of this cluster")


def check_ttl(ttl_ms: int) -> None:
    """Raises `InvalidRequest` for what is no key's time; 0 is none."""
    if ttl_ms and not limits.KEY_TTL_MS_MIN <= ttl_ms <= limits.KEY_TTL_MS_MAX:
        raise InvalidRequest("ttl_ms", f"{ttl_ms}; a key has from {limits.KEY_TTL_MS_MIN} ms to 100 years")
