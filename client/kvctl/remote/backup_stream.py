"""Streams a consistent snapshot of the cluster's keys, for backups, exports and restore plans."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import cycle
from typing import Any

import grpc

from kvapi.v1 import backup_pb2, backup_pb2_grpc, cluster_pb2
from kvcommon.backup_format import is_well_formed
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import Context
from kvctl.remote.channels import Channels

STEP_TIMEOUT_S = 30.0
"""The default timeout of each step. It is long enough that an election does not fail a backup."""
PAUSE_S = 0.5
CONCURRENT_SHARDS = 2
HEARTBEAT_INTERVAL_S = 1.0
RECORD_TIMEOUT_S = 10.0
SNAPSHOT_ATTEMPTS_MAX = 3


def record_backup(context: Context, request: backup_pb2.RecordBackupRequest) -> CliError | None:
    """Tell the cluster that a backup is stored and verified. Return the failure, which leaves it valid."""
    try:
        with context.admin() as admin, Channels() as channels:
            address, _ = admin.members()
            try:
                stub = backup_pb2_grpc.BackupStub(channels.channel(address))
                stub.RecordBackup(request, timeout=RECORD_TIMEOUT_S)
            except grpc.RpcError as error:
                return channels.failure_of(error, address)
    except CliError as failure:
        return failure
    return None


def read_snapshot(
    context: Context,
    request: backup_pb2.BeginBackupRequest,
    consume: Callable[[Iterable[backup_pb2.BackupChunk]], object],
) -> backup_pb2.BackupHeader:
    """Pass the chunks of a snapshot to `consume`, and return the header. Raise `CliError`.

    A snapshot is lost with any node that holds a part of it. `consume` is then called again with a new one.
    """
    attempts = 0
    while True:
        attempts += 1
        with BackupStream(context, request) as stream:
            try:
                consume(stream)
            except CliError as failure:
                if failure.code is not ExitCode.UNAVAILABLE or attempts == SNAPSHOT_ATTEMPTS_MAX:
                    raise
            else:
                header: backup_pb2.BackupHeader = stream.begun.header
                return header


class BackupStream(Channels):
    """Begins a backup and reads its chunks at a limited rate.

    Use it as a context manager. The constructor and the iterators raise `CliError`.
    """

    def __init__(
        self, context: Context, request: backup_pb2.BeginBackupRequest, bytes_per_s: float = 16 * 1024 * 1024
    ) -> None:
        super().__init__()
        self._step_timeout_s = context.timeout_option_s or STEP_TIMEOUT_S
        self._bytes_per_s = bytes_per_s
        self._due = time.monotonic()
        with context.admin() as admin:
            first, topology = admin.any(
                lambda stub, timeout_s: stub.Topology(cluster_pb2.TopologyRequest(), timeout=timeout_s)
            )
        # A leader that coordinates its only shard pauses for no round trip, and relays no data.
        leaders = [placement.leader for placement in topology.shards[:1]]
        leader = [member.address for member in topology.members if member.name in leaders]
        preferred = [*(address for address in leader if address in admin.endpoints), first]
        self._addresses = cycle(dict.fromkeys([*preferred, *admin.endpoints]))
        try:
            self.begun = self._call_with_retries(self._begin_at_next_node, request)
        except CliError as failure:
            super().close()
            if failure.code is ExitCode.UNAVAILABLE:
                failure.hint = "check kvctl health; distant or busy nodes need a longer --pause-ms"
            raise
        self.shards = range(len(self.begun.header.cut))
        self._closed = threading.Event()
        self._heartbeats = threading.Thread(
            target=self._send_heartbeats, name="kvctl-backup-heartbeats", daemon=True
        )
        self._heartbeats.start()

    def _begin_at_next_node(self, request: backup_pb2.BeginBackupRequest, timeout: float) -> Any:
        """Begin the backup at the next endpoint, since another node may succeed where one has failed."""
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
        """End the backup, so that the nodes release it before it expires, and close the connections."""
        if self._closed.is_set():
            return
        self._closed.set()
        with contextlib.suppress(grpc.RpcError):
            self._stub.EndBackup(backup_pb2.EndBackupRequest(backup=self.begun.backup), timeout=1.0)
        self._heartbeats.join()
        super().close()

    def read_shard(self, shard: int) -> Iterator[backup_pb2.BackupChunk]:
        """Yield the chunks of one shard in key order."""
        return self._read([shard])

    def __iter__(self) -> Iterator[backup_pb2.BackupChunk]:
        """Yield the chunks of all shards."""
        return self._read(self.shards)

    def _read(self, shards: Iterable[int]) -> Iterator[backup_pb2.BackupChunk]:
        waiting = deque(
            backup_pb2.ReadBackupRequest(backup=self.begun.backup, shard=shard) for shard in shards
        )
        in_flight: deque[tuple[backup_pb2.ReadBackupRequest, Any]] = deque()
        while waiting or in_flight:
            while waiting and len(in_flight) < CONCURRENT_SHARDS:
                request = waiting.popleft()
                in_flight.append(
                    (request, self._stub.ReadBackup.future(request, timeout=self._step_timeout_s))
                )
            request, future = in_flight.popleft()
            if future.exception():
                try:
                    response = self._call_with_retries(self._stub.ReadBackup, request)
                except CliError as failure:
                    if failure.code is ExitCode.UNAVAILABLE:
                        failure.hint = "repeat the command, which begins again at a node that responds"
                    raise
            else:
                response = future.result()
            # A backup with such a chunk could not be restored, and an export would lack keys.
            if not is_well_formed(response.chunk):
                message = (
                    f"shard {request.shard} sent a chunk whose columns differ in length; "
                    "upgrade the nodes and try again"
                )
                raise CliError(ExitCode.INTERNAL, "INTERNAL", message)
            if not response.done:
                request.number += 1
                waiting.appendleft(request)
            yield response.chunk
            self._due = max(self._due + response.ByteSize() / self._bytes_per_s, now := time.monotonic())
            time.sleep(self._due - now)

    def _call_with_retries(self, method: Any, request: Any) -> Any:
        deadline = time.monotonic() + self._step_timeout_s
        while True:
            try:
                return method(request, timeout=self._step_timeout_s)
            except grpc.RpcError as error:
                failure = self.failure_of(error, self._address)
            # A node has lost the backup. This is not a usage error.
            if failure.metadata.get("field") == "backup":
                raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", failure.message)
            if failure.code is not ExitCode.UNAVAILABLE or time.monotonic() + PAUSE_S >= deadline:
                raise failure
            time.sleep(PAUSE_S)
