"""Follows the moves of replicas that a change of the members or a split has caused."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import Context, Results
from kvctl.cli.output import Notice, Result, spinner

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2

POLL_INTERVAL_S = 0.2
PROGRESS_INTERVAL_S = 2.0


def read_nodes(context: Context) -> cluster_pb2.NodesResponse:
    """Return the nodes with their replicas and moves."""
    with context.admin() as admin:
        return admin.nodes()


def shards_text(shards: Iterable[int]) -> str:
    """Join shard numbers with commas. Return a dash if there are none."""
    return ",".join(map(str, shards)) or "-"


def wait_for_moves(
    context: Context,
    is_done: Callable[[cluster_pb2.NodesResponse], bool],
    shown_warnings: Collection[str] | None = None,
) -> Results:
    """Yield progress until `is_done` holds and no replica moves.

    With `shown_warnings`, the cluster's other warnings are printed at the end.
    """
    began = time.monotonic()
    last_progress = ""
    with spinner("Shards are moving …", context.as_json):
        while not is_done(current := read_nodes(context)) or current.moving:
            arriving = [
                f"{node.member.name} +{shards_text(node.arriving)}" for node in current.nodes if node.arriving
            ]
            leaving = [
                f"{node.member.name} -{shards_text(node.leaving)}" for node in current.nodes if node.leaving
            ]
            progress = "; ".join([*arriving, *leaving]) or current.waits_for
            if progress != last_progress and not context.as_json:
                last_progress = progress
                if progress:
                    line = Notice(f"{time.monotonic() - began:5.1f} s  {progress}")
                    yield Result(parts=[line], members=[node.member.name for node in current.nodes])
            if context.timeout_option_s and time.monotonic() - began > context.timeout_option_s:
                raise CliError(
                    ExitCode.UNAVAILABLE,
                    "DEADLINE_EXCEEDED",
                    f"not done after {context.timeout_option_s:g} s: {progress}",
                    "the change continues in the background; see kvctl node list",
                )
            time.sleep(POLL_INTERVAL_S)
    warnings = [
        Notice(warning)
        for warning in current.warnings
        if shown_warnings is not None and warning not in shown_warnings
    ]
    yield Result(parts=[*warnings, Notice(f"done after {time.monotonic() - began:.1f} s")])
