"""Describes each kind of `KeyspaceRequest` once: who may make it, and what it does to the log and the store.

A test compares `KINDS` with the message, so a new kind cannot be forgotten.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from kvnode.codec.messages import KeyspaceRequest
from kvnode.shard.keyspace.requests import operations_of
from kvnode.shard.space_budget import Growth


class Access(Enum):
    """The permission that a request needs in addition to those for the keys that it names."""

    READ_ANY = "read a key of the keyspace"
    WRITE_ANY = "write a key of the keyspace"
    READ_ALL = "read the whole keyspace"
    WRITE_ALL = "write the whole keyspace"
    DESCRIBE = "read a key of the keyspace, or operate the cluster"
    LIST = "read all keys, or operate the cluster"
    ADMIN = "administer the cluster"


class Kind:
    """The properties of one kind of request. `growth` is None if the request never becomes a log entry."""

    def __init__(self, access: Access, growth: Growth | None) -> None:
        self.access = access
        self.growth = growth


KINDS: Final = {
    "range": Kind(Access.READ_ANY, None),
    "put": Kind(Access.READ_ANY, Growth.ADDS),
    "delete_range": Kind(Access.READ_ANY, Growth.FREES),
    "txn": Kind(Access.READ_ANY, Growth.ADDS),  # `growth_of_request` looks at the operations.
    "compact": Kind(Access.WRITE_ALL, Growth.FREES),
    "lease_grant": Kind(Access.WRITE_ANY, Growth.ADDS),
    "lease_revoke": Kind(Access.WRITE_ANY, Growth.FREES),
    "lease_keep_alive": Kind(Access.WRITE_ANY, None),
    "lease_time_to_live": Kind(Access.READ_ANY, None),
    "lease_leases": Kind(Access.READ_ALL, None),
    "hash": Kind(Access.READ_ANY, None),
    "changes": Kind(Access.READ_ANY, None),
    "describe": Kind(Access.DESCRIBE, None),
    "list_shard": Kind(Access.LIST, None),
    "create": Kind(Access.ADMIN, Growth.ADDS),
    "retain": Kind(Access.ADMIN, Growth.FREES),
    "set_limits": Kind(Access.ADMIN, Growth.FREES),
    "drop": Kind(Access.ADMIN, Growth.FREES),
    "copy": Kind(Access.ADMIN, Growth.ADDS),
    "announce": Kind(Access.ADMIN, Growth.FREES),
}
_EMPTY: Final = Kind(Access.READ_ANY, None)
"""The kind of a request without an operation, which validation rejects."""


def access_of(request: KeyspaceRequest) -> Access:
    """Return the permission that a request needs."""
    return Access.ADMIN if request.importing else KINDS.get(request.which_operation, _EMPTY).access


def growth_of_request(request: KeyspaceRequest) -> Growth | None:
    """Return the effect of a request on the size of the store, or None if it does not become a log entry."""
    if request.txn is None:
        return KINDS.get(request.which_operation, _EMPTY).growth
    operations = operations_of(request)
    if any(item.request_put is not None for item in operations):
        return Growth.ADDS
    if not any(item.request_delete_range is not None for item in operations):
        return None
    # A delete leaves nothing behind if it finds no key. Only the results of reads are stored for retries.
    return Growth.RESIDUE if any(item.request_range is not None for item in operations) else Growth.FREES


def is_logged(request: KeyspaceRequest) -> bool:
    """Return True if the request becomes a log entry."""
    return growth_of_request(request) is not None
