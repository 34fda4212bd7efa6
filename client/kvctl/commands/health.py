"""The `kvctl health` command, which checks whether the cluster can tolerate stopping a node.

A rolling restart waits for this check between nodes. The command is read-only.
"""

from __future__ import annotations

import time
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import CLUSTER, Context, app, command
from kvctl.cli.output import Part, Result, spinner
from kvctl.cli.table import Table
from kvctl.health import NOT_FROM_HERE, POLL_INTERVAL_S, Health, examine


@command(app, "health", panel=CLUSTER)
def health(
    context: Context,
    wait: Annotated[
        float,
        typer.Option(
            "--wait", min=0, metavar="SECONDS", help="Wait up to this long for the cluster to become healthy."
        ),
    ] = 0.0,
) -> Result:
    """Check that all nodes are ACTIVE and none is slow, all shards have a leader, and no replica lags.

    Exits with code 4 if the cluster is unhealthy. A healthy cluster with at least three replicas per shard
    can lose one node without an outage, so run this before each step of a rolling restart.
    """
    deadline = time.monotonic() + wait
    report = check_health(context)
    # A node that has just moved may reach its peers before kvctl can reach it, so kvctl waits for that too.
    if wait and not report.is_confirmed:
        with spinner("Waiting for a healthy cluster …", context.as_json):
            while not report.is_confirmed and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL_S)
                report = check_health(context)
    data = {
        "healthy": not report.problems,
        "problems": report.problems,
        "warnings": list(report.warnings),
        "nodes": report.nodes,
    }
    exit_code = ExitCode.UNAVAILABLE if report.problems else ExitCode.OK
    return Result(data, format_health(report), exit_code, members=[node["name"] for node in report.nodes])


def check_health(context: Context) -> Health:
    """Fetch and evaluate every node's status. An unreachable cluster is reported as a problem."""
    report = _check_once(context)
    if not report.problems and not report.can_spare_a_node:
        # The map is fetched before the statuses, so it may lack replicas that a restore has placed since.
        return _check_once(context)
    return report


def _check_once(context: Context) -> Health:
    with context.admin() as admin:
        try:
            topology = admin.topology()
        except CliError as failure:
            if failure.code is not ExitCode.UNAVAILABLE:
                raise
            return Health([], [failure.message])
        return examine(admin, topology).health


def format_health(report: Health) -> list[Part]:
    """Format the result as a table of nodes, followed by the warnings and the verdict."""
    parts: list[Part] = []
    if report.nodes:
        rows: list[list[object]] = []
        for node in report.nodes:
            leads = f"{node['leads']}/{node['shards']}" if node["state"] else ""
            state = node["state"] or node["failure"]
            lag = "" if state == NOT_FROM_HERE else f"{node['lag']:,}"
            rows.append([node["name"], node["address"], state, leads, lag])
        parts.append(Table(["node", "address", "state", "leads", "lag"], rows, right="leads lag"))
    parts += [f"warning: {warning}" for warning in report.warnings]
    return [*parts, *(report.problems or [report.verdict])]
