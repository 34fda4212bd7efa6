"""Compacts one node's store and polls its progress, for `kvctl node compact`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import grpc

from kvapi.v1 import cluster_pb2
from kvctl.cli.errors import CliError, ExitCode

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin, Member

POLL_INTERVAL_S = 0.1
CALL_TIMEOUT_S = 10.0


def compact(admin: Admin, member: Member) -> Iterator[cluster_pb2.StatusResponse]:
    """Start a compaction on `member`, and yield the node's status until it has finished.

    Raises:
        CliError: The node rejected or abandoned the compaction, restarted, or is unreachable.
    """
    stub = admin.cluster(member.address)
    try:
        started = stub.Compact(cluster_pb2.CompactRequest(), timeout=CALL_TIMEOUT_S)
        while True:
            status = stub.Status(cluster_pb2.StatusRequest(), timeout=CALL_TIMEOUT_S)
            has_restarted = status.node.incarnation != started.incarnation
            error = "the node has restarted" if has_restarted else status.compaction.error
            if error:
                hint = f"no data was lost; run kvctl node compact {member.name} again"
                raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", f"{member.name}: {error}", hint)
            yield status
            if not status.compaction.running:
                return
            time.sleep(POLL_INTERVAL_S)
    except grpc.RpcError as error:
        failure = admin.failure_of(error, member.address)
        failure.message = f"{member.name}: {failure.message}"
        raise failure from None
