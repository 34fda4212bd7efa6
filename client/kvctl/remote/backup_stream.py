"""One moment of a cluster, read from its nodes: for `kvctl backup` and `kvctl export`."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator
from itertools import cycle
from typing import Any

import grpc

from kvapi.v1 import backup_pb2, backup_pb2_grpc
from kvcommon.backup_format import is_well_formed
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import Context
from kvctl.remote.channels import Channels

PATIENCE_S = 30.0
"""For each step, unless --timeout says otherwise: an election, or a busy moment, fails no backup."""
PAUSE_S = 0.5
SHARDS_AT_ONCE = 2
HEARTBEAT_INTERVAL_S = 1.0


class BackupStream(Channels):
    """For a `with`. Everything raises `CliError`."""

    def __init__(
        self, call: Context, prefix: bytes = b"", bytes_per_s: float = 16 * 1024 * 1024, hold_ms: int = 0
    ) -> None:
        super().__init__()
        self._patience_s = call.timeout_given_s or PATIENCE_S
        self._bytes_per_s = bytes_per_s
        self._due = time.monotonic()
        with call.admin() as admin:
            first, _ = admin.members()
            self._addresses = cycle([first, *(address for address in admin.endpoints if address != first)])
        try:
            self.begun = self._ask(
                self._begin_at_next_node, backup_pb2.BeginBackupRequest(prefix=prefix, hold_ms=hold_ms)
            )
        except CliError as failure:
            super().close()
            if failure.code is ExitCode.UNAVAILABLE:
                failure.hint = (
                    "see kvctl health; nodes that are far apart, or very busy, need a longer --hold-ms"
                )
            raise
        self.shards = range(len(self.begun.header.cut))
        self._closed = threading.Event()
        self._heartbeats = threading.Thread(
            target=self._send_heartbeats, name="kvctl-backup-heartbeats", daemon=True
        )
        self._heartbeats.start()

    def _begin_at_next_node(self, request: backup_pb2.BeginBackupRequest, timeout: float) -> Any:
        """Use another endpoint for each attempt, since one node may refuse what the others can do."""
        self._address = next(self._addresses)
        self._stub = backup_pb2_grpc.BackupStub(self.channel(self._address))
        return self._stub.BeginBackup(request, timeout=timeout)

    def _send_heartbeats(self) -> None:
        """Protect the backup from eviction while --rate or a slow reader delays the next read."""
        request = backup_pb2.KeepBackupRequest(backup=self.begun.backup)
        while not self._closed.wait(HEARTBEAT_INTERVAL_S):
            with contextlib.suppress(grpc.RpcError):  # The next read reports a failure that matters.
                self._stub.KeepBackup(request, timeout=HEARTBEAT_INTERVAL_S)

    def close(self) -> None:
        """Lets the nodes forget it, which they would do by themselves."""
        self._closed.set()
        with contextlib.suppress(grpc.RpcError):
            self._stub.EndBackup(backup_pb2.EndBackupRequest(backup=self.begun.backup), timeout=1.0)
        self._heartbeats.join()
        super().close()

    def of_shard(self, shard: int) -> Iterator[backup_pb2.BackupChunk]:
        """Its keys, in order."""
        return self._read([shard])

    def __iter__(self) -> Iterator[backup_pb2.BackupChunk]:
        """The keys of all shards."""
        return self._read(list(self.shards))

    def _read(self, shards: list[int]) -> Iterator[backup_pb2.BackupChunk]:
        waiting = deque(
            backup_pb2.ReadBackupRequest(backup=self.begun.backup, shard=shard) for shard in shards
        )
        asked: deque[tuple[backup_pb2.ReadBackupRequest, Any]] = deque()
        while waiting or asked:
            while waiting and len(asked) < SHARDS_AT_ONCE:
                request = waiting.popleft()
                asked.append((request, self._stub.ReadBackup.future(request, timeout=self._patience_s)))
            request, future = asked.popleft()
            response = self._ask(self._stub.ReadBackup, request) if future.exception() else future.result()
            if not is_well_formed(
                response.chunk
            ):  # A backup with it could not be restored, and an export would lack keys.
                message = f"shard {request.shard} sent a chunk whose columns differ in length; upgrade the nodes and try again"
                raise CliError(ExitCode.INTERNAL, "INTERNAL", message)
            if not response.done:
                request.number += 1
                waiting.appendleft(request)
            yield response.chunk
            self._due = max(self._due + response.ByteSize() / self._bytes_per_s, now := time.monotonic())
            time.sleep(self._due - now)

    def _ask(self, method: Any, request: Any) -> Any:
        until = time.monotonic() + self._patience_s
        while True:
            try:
                return method(request, timeout=self._patience_s)
            except grpc.RpcError as error:
                failure = self.failure_of(error, self._address)
            if failure.metadata.get("field") == "backup":  # A node has lost it: no fault of the arguments.
                raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", failure.message)
            if failure.code is not ExitCode.UNAVAILABLE or time.monotonic() + PAUSE_S >= until:
                raise failure
            time.sleep(PAUSE_S)
