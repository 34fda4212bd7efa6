"""Applies the log entries that grant, renew and end leases, and that delete expired keys."""

from __future__ import annotations

import struct
from typing import Final

from kvcommon.lease_ids import OWNER_MAX
from kvnode.codec.messages import ExpireCommand, GrantCommand, RevokeCommand
from kvnode.errors import PermissionDenied
from kvnode.protocol.two_phase_commit.locks import LockTable
from kvnode.shard.apply_result import Expired, Granted
from kvnode.shard.evaluate import check_lease_keys
from kvnode.shard.event_buffer import Source
from kvnode.shard.expiry import Due
from kvnode.shard.keyspace.deletion_steps import DeletionSteps
from kvnode.shard.leases import lease_id
from kvnode.shard.row_writer import RowWriter
from kvnode.shard.rows import Rows
from kvnode.types import Hlc, Index

_U64: Final = struct.Struct(">Q")


class LeaseCommands:
    """Changes a shard's leases, and deletes the keys that `Expiry` finds to be due."""

    def __init__(self, rows: Rows, writer: RowWriter, locks: LockTable, deletions: DeletionSteps) -> None:
        self._rows = rows
        self._expiry = rows.expiry
        self._writer = writer
        self._locks = locks
        self._deletions = deletions

    def on_grant(self, index: Index, generation: Hlc, grant: GrantCommand) -> Granted:
        """Grant a lease, whose id is derived from the shard's generation and the entry's index."""
        lease = lease_id(generation, index, grant.shard, grant.owner & OWNER_MAX)
        self._expiry.leases.grant(lease, grant.ttl_ms, self._expiry.lease_time_ms)
        return Granted(lease)

    def on_revoke(self, index: Index, command: RevokeCommand) -> Expired | PermissionDenied:
        """Revoke a lease, unless it has a key that the caller may not delete."""
        try:
            check_lease_keys(self._expiry, command.lease, command.allowed_prefixes)
        except PermissionDenied as error:
            return error
        return self.revoke(index, command.lease)

    def revoke(self, index: Index, lease: int) -> Expired:
        """End a lease and delete the first batch of its keys."""
        unknown = self._unknown_of([lease])
        due = self._new_due()
        self._expiry.revoke(lease, due)
        return Expired(unknown, self._delete_due(index, due))

    def on_expire(self, index: Index, command: ExpireCommand) -> Expired:
        """Renew leases before expiring any, so that a renewal that reached the leader in time counts."""
        renewed = command.renew
        for lease in renewed:
            self._expiry.leases.renew(lease, self._expiry.lease_time_ms)
        due = self._new_due()
        resume_at = self._expiry.expire(due, command.resume_at)
        is_full = self._delete_due(index, due)
        return Expired(self._unknown_of(renewed), is_full, resume_at)

    def _unknown_of(self, leases: list[int]) -> frozenset[int]:
        return frozenset([lease for lease in leases if lease not in self._expiry.leases.active])

    def _new_due(self) -> Due:
        return Due(self._rows.version, self._locks.is_locked, self._rows.meter, self._rows.space)

    def _delete_due(self, index: Index, due: Due) -> bool:
        is_full = due.is_full and len(due.keys) > 0
        self._rows.space.total += due.space_bytes
        for key, old, cause in due.keys:
            self._writer.events.source = Source(cause)
            self._writer.expire(index, key, old)
        for lease in due.large_leases:
            self._deletions.maybe_begin_for_lease(index, lease)
        self._expiry.expired_total += len(due.keys)
        self._writer.mix(_U64.pack(self._expiry.lease_time_ms) + _U64.pack(len(self._expiry.leases.active)))
        return is_full
