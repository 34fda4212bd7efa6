"""Implements the `kvapi.v1.Backup` service, which streams a consistent snapshot of all shards to a client."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import backup_pb2, backup_pb2_grpc, members_pb2
from kvnode.api.members_admin import MapChangeClient
from kvnode.backup.coordinator import BackupCoordinator
from kvnode.grpc_status import await_or_abort


class BackupService(backup_pb2_grpc.BackupServicer):
    """Passes backup requests to the node's `BackupCoordinator`. Any node can serve them."""

    def __init__(self, backups: BackupCoordinator, changes: MapChangeClient) -> None:
        self._backups = backups
        self._changes = changes

    async def BeginBackup(
        self, request: backup_pb2.BeginBackupRequest, context: Any
    ) -> backup_pb2.BeginBackupResponse:
        """Take a consistent snapshot of all shards."""
        return await await_or_abort(context, self._backups.begin(request))

    async def ReadBackup(
        self, request: backup_pb2.ReadBackupRequest, context: Any
    ) -> backup_pb2.ReadBackupResponse:
        """Read the next part of the snapshot."""
        return await await_or_abort(context, self._backups.read(request))

    async def KeepBackup(
        self, request: backup_pb2.KeepBackupRequest, context: Any
    ) -> backup_pb2.KeepBackupResponse:
        """Keep the snapshot alive while the client is still reading it."""
        return await await_or_abort(context, self._backups.keep(request))

    async def EndBackup(
        self, request: backup_pb2.EndBackupRequest, context: Any
    ) -> backup_pb2.EndBackupResponse:
        """Release the snapshot."""
        return await await_or_abort(context, self._backups.end(request))

    async def RecordBackup(
        self, request: backup_pb2.RecordBackupRequest, context: Any
    ) -> backup_pb2.RecordBackupResponse:
        """Store the time of a verified backup in the cluster map."""
        # Only the known fields are copied, so that a client cannot send arbitrary data to the leader.
        known = backup_pb2.RecordBackupRequest(
            generation=request.generation, taken_ms=request.taken_ms, continuous=request.continuous
        )
        await await_or_abort(context, self._changes.request(members_pb2.ChangeRequest(backup=known)))
        return backup_pb2.RecordBackupResponse()
