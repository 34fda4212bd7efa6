"""Finds the native lease behind a lease id of etcd's API.

etcd's clients choose their lease ids and may reuse them, whereas a native id is never reused (invariant 19).
A keyspace's lease is therefore a native lease with a name, which is the keyspace's prefix and etcd's id.
"""

from __future__ import annotations

from kvcommon.lease_ids import MIGRATED_OWNER, OWNER_SHIFT
from kvnode import rules
from kvnode.codec.messages import KeyspaceRequest
from kvnode.errors import ErrorKind, KeyspaceError, PermissionDenied
from kvnode.shard.evaluate import check_lease_keys
from kvnode.shard.expiry import Expiry
from kvnode.shard.keyspace.history import Keyspace


def lease_name(keyspace: Keyspace, etcd_id: int) -> bytes:
    """Return the name of the native lease that stands for a keyspace's lease."""
    return keyspace.prefix + etcd_id.to_bytes(8, "big", signed=True)


def split_lease_name(name: bytes) -> tuple[bytes, int]:
    """Return the keyspace's prefix and etcd's id that a lease's name consists of."""
    return name[:-8], int.from_bytes(name[-8:], "big", signed=True)


def etcd_id_of(expiry: Expiry, keyspace: Keyspace, lease: int) -> int:
    """Return etcd's id of a native lease, or 0 if it is not a lease of this keyspace."""
    name = expiry.names.by_lease.get(lease)
    if name is None or not name.startswith(keyspace.prefix):
        return 0
    return split_lease_name(name)[1]


def leases_of(expiry: Expiry, keyspace: Keyspace) -> list[int]:
    """Return the active native leases of a keyspace, in order."""
    names = expiry.names.by_lease
    return sorted(
        [
            lease
            for lease, name in names.items()
            if name.startswith(keyspace.prefix) and lease in expiry.leases.active
        ]
    )


def suspend_lease(expiry: Expiry, lease: int) -> None:
    """Keep a following keyspace's lease until the promotion. An expiry would delete keys that etcd has."""
    expiry.leases.renew(lease, expiry.lease_time_ms + rules.KEYSPACE_LEASE_TTL_S_MAX * 1000)


def find_lease(expiry: Expiry, keyspace: Keyspace, etcd_id: int, request: KeyspaceRequest) -> int:
    """Return the native id of an active lease, or 0. Raise `PermissionDenied` if another user owns it.

    A migrated lease has no owner, so its keys must be checked against the request's `allowed_prefixes`.
    """
    lease = expiry.names.by_name.get(lease_name(keyspace, etcd_id), 0)
    if lease not in expiry.leases.active:
        return 0
    owner = lease >> OWNER_SHIFT
    is_checked_by_keys = owner == MIGRATED_OWNER and len(request.allowed_prefixes) > 0
    if request.own_leases_only and owner != request.owner and not is_checked_by_keys:
        raise PermissionDenied(
            f"lease {etcd_id} of keyspace {request.keyspace} belongs to another user; using it requires "
            "write permission for the whole keyspace"
        )
    return lease


def check_migrated_lease(expiry: Expiry, lease: int, request: KeyspaceRequest) -> int:
    """Raise `PermissionDenied` if a lease is migrated and has a key that the caller may not write.

    The caller could otherwise keep another user's keys alive, or attach a key that keeps that user from using
    the lease (invariant 59). Return the number of index lookups.
    """
    if lease >> OWNER_SHIFT != MIGRATED_OWNER:
        return 0
    return check_lease_keys(expiry, lease, request.allowed_prefixes)


def usable_lease(expiry: Expiry, keyspace: Keyspace, etcd_id: int, request: KeyspaceRequest) -> int:
    """Return the result of `find_lease`, but raise `KeyspaceError` if the lease does not exist."""
    lease = find_lease(expiry, keyspace, etcd_id, request)
    if not lease:
        raise KeyspaceError(
            f"lease {etcd_id} of keyspace {request.keyspace} does not exist; nothing was written",
            kind=ErrorKind.LEASE_NOT_FOUND,
        )
    return lease
