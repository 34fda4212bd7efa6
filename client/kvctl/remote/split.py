"""Follows a split of the shards to its end, for `kvctl split` and the demo."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import count_text
from kvctl.remote.retries import Retrier

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin

POLL_INTERVAL_S = 0.2
PATIENCE_S = 30.0
"""The time for which the nodes may fail to respond, as during an election or a restart."""


def follow(admin: Admin, target: int, epoch: int) -> Iterator[cluster_pb2.SplitStatusResponse]:
    """Yield the state of a split until it is committed.

    Args:
        admin: The client. Each request gets its whole timeout.
        target: The number of shards after the split.
        epoch: The epoch of a cluster map that contains the split.

    Raises:
        CliError: The split was cancelled, or no node responds.
    """

    def fetch() -> cluster_pb2.SplitStatusResponse:
        admin.restart_timeout()
        return admin.split_status()

    retrier = Retrier(PATIENCE_S)
    while (status := retrier.call(fetch)).shards < target:
        if status.epoch < epoch:
            # This node has not learned of the split yet. It may be cut off, so the next one is asked.
            admin.endpoints = [*admin.endpoints[1:], admin.endpoints[0]]
        elif status.target != target:
            raise cancellation_error(status)
        yield status
        time.sleep(POLL_INTERVAL_S)


def cancellation_error(status: cluster_pb2.SplitStatusResponse) -> CliError:
    """Return the error for a split that has ended without a commit."""
    message = "another command has cancelled the split"
    if status.error:
        message = f"the cluster has cancelled the latest split: {status.error}"
    hint = f"nothing was changed, and the cluster still has {count_text(status.shards, 'shard')}"
    return CliError(ExitCode.REFUSED, "SPLIT_CANCELLED", message, hint)
