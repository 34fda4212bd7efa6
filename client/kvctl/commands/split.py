"""The `kvctl split` command, which raises the number of shards of a running cluster.

The cluster checks and carries out the split (docs/protocols/split.md). This command asks for confirmation,
submits it, and shows its progress.
"""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.format import count_text, duration_text, message_json, size_text
from kvctl.cli.moves import PROGRESS_INTERVAL_S, wait_for_moves
from kvctl.cli.options import CLUSTER, Context, Results, app, command, timeout_option
from kvctl.cli.output import Notice, Part, Result, note, spinner
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin

FIXED_S = 1.0
KEYS_PER_S = 25_000
BYTES_PER_S = 30 << 20
"""The terms of the estimate, measured roughly with three pure Python nodes on two busy cores."""

CONSEQUENCES = """\
What changes for applications:
- Keys keep a common order only if they have the same {tag}. For other keys:
  - a watch may deliver their changes in another order;
  - a mirror may show only a part of a transaction;
  - a page of a range is no snapshot;
  - revisions, fencing tokens and sequence numbers are not comparable;
  - a session that has seen one write may miss earlier writes by other clients;
  - one lease ID or new_lease does not serve them all, but the SDK's lease objects do.
- Transactions stay atomic, but those across shards cost more, because they need a two-phase commit.
- The split is permanent. Only a restore into a new cluster can lower the number of shards."""


@command(
    app,
    "split",
    panel=CLUSTER,
    timeout=Annotated[
        float | None,
        timeout_option("Timeout for each request (default: 5) and for each wait (default: no limit)."),
    ],
)
def split(
    context: Context,
    shards: Annotated[
        int | None,
        typer.Argument(
            min=1, max=1024, metavar="[SHARDS]", help="New number of shards, a multiple of the present."
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Also wait until the new shards have spread over the nodes.")
    ] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the split that is in progress.")] = False,
) -> Results:
    """Raise the number of shards while the cluster serves requests.

    The command shows what the split needs and what it changes, and asks. The split continues if kvctl is
    interrupted. Without SHARDS, the command follows the split that is in progress.
    """
    from kvctl.remote.split import cancellation_error

    if cancel:
        if shards or wait:
            raise usage("--cancel takes neither a number of shards nor --wait", "run: kvctl split --cancel")
        yield _cancel(context)
        return
    with context.admin() as admin:
        status = admin.split_status(shards or 0)
        target = shards or status.target
        epoch = status.epoch
        data: dict[str, Any] = {"shards_before": status.shards, "shards": target or status.shards}
        if target != status.target:
            data["estimated_s"] = round(estimate_s(status), 1)
            data["nodes"] = [
                {name: getattr(node, name) for name in ("node", "keys", "needed_bytes", "free_bytes")}
                for node in status.nodes
            ]
            if not context.as_json:
                yield Result(parts=_plan(status, target), members=[node.node for node in status.nodes])
            if not yes and not _confirms(context, status, target):
                yield Result(data | {"shards": status.shards}, ["nothing was changed"])
                return
            admin.restart_timeout()
            epoch = admin.change_members(shards=target).epoch
        elif not target and status.error:
            raise cancellation_error(status)
        summary = f"no split is in progress; the cluster has {count_text(status.shards, 'shard')}"
        if target:
            seconds = _follow(context, admin, target, epoch)
            data["seconds"] = round(seconds, 3)
            summary = f"the cluster has {target} shards after {duration_text(seconds)}"
    if not context.as_json:
        yield Result(parts=[summary])
    if wait:
        # A node that has not switched to the new shards yet reports no moves.
        yield from wait_for_moves(context, lambda current: _has_shards(current, target))
    if context.as_json:
        yield Result(data)
    elif target and not wait:
        yield Result(parts=[Notice("the new shards now spread over the nodes; see kvctl node list")])


def estimate_s(status: cluster_pb2.SplitStatusResponse) -> float:
    """Estimate the seconds until the split is committed. The nodes copy at the same time."""
    copies_s = (node.keys / KEYS_PER_S + node.needed_bytes / BYTES_PER_S for node in status.nodes)
    return FIXED_S + max(copies_s, default=0.0)


def _plan(status: cluster_pb2.SplitStatusResponse, target: int) -> list[Part]:
    rows = [
        [node.node, f"{node.keys:,}", size_text(node.needed_bytes), size_text(node.free_bytes)]
        for node in status.nodes
    ]
    title = f"Split of {count_text(status.shards, 'shard')} into {target}"
    return [
        Table(["node", "keys", "needed", "free"], rows, title, right="keys needed free"),
        _estimate_text(status),
        CONSEQUENCES,
    ]


def _estimate_text(status: cluster_pb2.SplitStatusResponse) -> str:
    return (
        f"The split takes about {duration_text(round(estimate_s(status)))}. This is a rough estimate, "
        "and busy nodes take several times as long.\n"
        "Requests are served meanwhile, and writes wait briefly at the end."
    )


def _confirms(context: Context, status: cluster_pb2.SplitStatusResponse, target: int) -> bool:
    what = f"{count_text(status.shards, 'shard')} into {target}"
    if not (sys.stdin and sys.stdin.isatty()):
        raise usage(f"this would split {what} permanently", "nothing was changed; pass --yes to confirm")
    if context.as_json:  # Standard output has only the result, so the plan has not been shown.
        note(f"{_estimate_text(status)}\n{CONSEQUENCES}")
    return typer.confirm(f"Split {what} permanently?", err=True)


def _cancel(context: Context) -> Result:
    with context.admin() as admin:
        try:
            response = admin.change_members(cancel_split=True)
        except CliError as error:
            if error.reason == "CHANGE_REFUSED":
                error.hint = "if a split has just finished, it is too late: its handover cannot be undone"
            raise
    return Result(message_json(response), [response.decided])


def _follow(context: Context, admin: Admin, target: int, epoch: int) -> float:
    """Show the progress until the split is committed, and return the seconds waited."""
    from kvctl.remote.split import follow

    began = time.monotonic()
    if not context.as_json:
        note("the split continues if kvctl is interrupted; to stop it, run kvctl split --cancel")
    logged = ""
    logged_at_s = 0.0
    with spinner("Splitting …", context.as_json) as show:
        for status in follow(admin, target, epoch):
            elapsed_s = time.monotonic() - began
            progress = progress_text(status)
            show(f"Splitting … {progress}")
            is_due = progress != logged and elapsed_s >= logged_at_s + PROGRESS_INTERVAL_S
            if is_due and not context.as_json and not sys.stderr.isatty():
                logged = progress
                logged_at_s = elapsed_s
                note(f"{elapsed_s:5.1f} s  {progress}")
            if context.timeout_option_s and elapsed_s > context.timeout_option_s:
                raise CliError(
                    ExitCode.UNAVAILABLE,
                    "DEADLINE_EXCEEDED",
                    f"not done after {context.timeout_option_s:g} s: {progress}",
                    "the split continues in the background; follow it with kvctl split",
                )
    return time.monotonic() - began


def progress_text(status: cluster_pb2.SplitStatusResponse) -> str:
    """Describe how far the copy is, and what the split waits for."""
    if not status.nodes:
        return "the split is being announced"
    waiting: dict[str, list[str]] = {}
    for node in status.nodes:
        if node.waits_for:
            waiting.setdefault(node.waits_for, []).append(node.node)
    copied = sum(node.copied_keys for node in status.nodes)
    percent = 100 * copied // max(1, sum(node.keys for node in status.nodes))
    reasons = "; ".join(f"{', '.join(names)}: {reason}" for reason, names in waiting.items())
    return f"{percent}% copied; {reasons}" if waiting else "all keys are copied; the handover is next"


def _has_shards(current: cluster_pb2.NodesResponse, count: int) -> bool:
    return len({shard for node in current.nodes for shard in node.shards}) >= count
