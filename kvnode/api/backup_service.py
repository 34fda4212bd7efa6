"""`kvapi.v1.Backup`."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import backup_pb2, backup_pb2_grpc
from kvnode.backup.coordinator import BackupCoordinator
from kvnode.grpc_status import answer


class BackupService(backup_pb2_grpc.BackupServicer):
    """Of one node, which may be any."""

    def __init__(self, backups: BackupCoordinator) -> None:
        self._backups = backups

    async def BeginBackup(
        self, request: backup_pb2.BeginBackupRequest, context: Any
    ) -> backup_pb2.BeginBackupResponse:
        """Makes a cut."""
        return await answer(context, self._backups.begin(request))

    async def ReadBackup(
        self, request: backup_pb2.ReadBackupRequest, context: Any
    ) -> backup_pb2.ReadBackupResponse:
        """Reads on."""
        return await answer(context, self._backups.read(request))

    async def KeepBackup(
        self, request: backup_pb2.KeepBackupRequest, context: Any
    ) -> backup_pb2.KeepBackupResponse:
        """Receive a heartbeat of the backup's client."""
        return await answer(context, self._backups.keep(request))

    async def EndBackup(
        self, request: backup_pb2.EndBackupRequest, context: Any
    ) -> backup_pb2.EndBackupResponse:
        """Lets it go."""
        return await answer(context, self._backups.end(request))
