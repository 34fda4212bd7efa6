"""The `kvctl health` command, which says what is wrong with a cluster and which command to run next.

A rolling restart waits for this check between nodes. The command is read-only.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from typing import Annotated

import typer
from typer._click.globals import get_current_context

from kvctl.cli.errors import NO_ANSWER, CliError, ExitCode, printable
from kvctl.cli.options import CLUSTER, OPTIONS, Context, app, command
from kvctl.cli.output import Part, Result, spinner, verbatim
from kvctl.cli.table import Table
from kvctl.health import NOT_FROM_HERE, POLL_INTERVAL_S, RECENT_LATENCY, Health, examine

STEPS_IF_HEALTHY = {
    "if requests are slow": RECENT_LATENCY,
    "if an incident is past": "kvctl events --since 24h",
}
CHECK_HOSTS = (
    "check the addresses and the firewall, and run kvnode doctor on a node's host to see why the node is down"
)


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
    """Find out what is wrong with the cluster, and which command to run next.

    The cluster is healthy if all nodes are ACTIVE and none is slow, all shards have a leader, and no replica
    lags. Otherwise the exit code is 4. A healthy cluster with at least three replicas per shard can lose one
    node without an outage, so run this before each step of a rolling restart.

    The next steps are status, node list, liveness and topology for the nodes and shards; latency, trace
    explain, top and stats for slow requests; and events, availability and report for a past incident. ui
    shows most of this in a browser.
    """
    deadline = time.monotonic() + wait
    report = check_health(context)
    # A node that has just moved may reach its peers before kvctl can reach it, so kvctl waits for that too.
    if wait and not report.is_confirmed:
        with spinner("Waiting for a healthy cluster …", context.as_json):
            while not report.is_confirmed and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL_S)
                report = check_health(context)
    suggested = {**report.next_steps, **({} if report.problems else STEPS_IF_HEALTHY)}
    steps = {reason: _for_same_cluster(step) for reason, step in suggested.items()}
    data = {
        "healthy": not report.problems,
        "problems": report.problems,
        "warnings": list(report.warnings),
        "next_steps": [{"reason": reason, "command": step} for reason, step in steps.items()],
        "nodes": report.nodes,
    }
    parts = format_health(report, steps)
    if silent := [node["name"] for node in report.nodes if node.get("failure") == NO_ANSWER]:
        parts.append(_how_to_revive(silent, context))
    if not report.problems and not wait:  # With --wait, the command is a step of a procedure.
        parts += [_command_line(reason, steps[reason]) for reason in STEPS_IF_HEALTHY]
    exit_code = ExitCode.UNAVAILABLE if report.problems else ExitCode.OK
    return Result(data, parts, exit_code, members=[node["name"] for node in report.nodes])


def _how_to_revive(names: list[str], context: Context) -> Part:
    if context.playground is None:
        return f"if {names[0]} is down, run kvnode doctor on its host, and start its service"
    return _command_line(
        "to start a stopped node", _for_same_cluster(shlex.join(["kvctl", "cluster", "start", *names]))
    )


def _for_same_cluster(step: str) -> str:
    """Add the options with which the user has chosen the cluster. The step's own options override them."""
    invoked = get_current_context()
    options = {
        option.opts[0]: str(value)
        for level in (invoked.find_root(), invoked)
        for option in level.command.params
        if getattr(option, "rich_help_panel", "") == OPTIONS
        and option.name not in ("output", "timeout")
        and (value := level.params.get(option.name or ""))
    }
    words = (word for option in options.items() for word in option)
    return shlex.join(["kvctl", *words]) + step.removeprefix("kvctl")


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
            return _unreachable(failure, is_playground=context.playground is not None)
        return examine(admin, topology).health


def _unreachable(failure: CliError, is_playground: bool) -> Health:
    from kvctl.remote.connection_errors import DEFAULT_ADVICE

    advice = failure.hint if is_playground or failure.hint not in ("", DEFAULT_ADVICE) else CHECK_HOSTS
    problem = f"{failure.message}; {advice}"
    step = "kvctl cluster status" if is_playground else "kvctl health --wait 60"
    return Health([], [problem], next_steps={problem: step})


def _command_line(label: str, step: str) -> Part:
    """Format a command without wrapping it, so that it can be pasted."""
    return verbatim(f"{label}: {printable(step)}")


def format_health(report: Health, steps: Mapping[str, str]) -> list[Part]:
    """Format the result as a table of nodes, followed by each finding with its step, and the verdict."""
    parts: list[Part] = []
    if report.nodes:
        rows: list[list[object]] = []
        for node in report.nodes:
            leads = f"{node['leads']}/{node['shards']}" if node["state"] else ""
            state = node["state"] or node["failure"]
            lag = "" if state == NOT_FROM_HERE else f"{node['lag']:,}"
            rows.append([node["name"], node["address"], state, leads, lag])
        parts.append(Table(["node", "address", "state", "leads", "lag"], rows, right="leads lag"))
    for prefix, findings in (("warning: ", report.warnings), ("", report.problems)):
        for finding in findings:
            parts += [prefix + finding, _command_line("  next", steps[finding])]
    return parts if report.problems else [*parts, report.verdict]
