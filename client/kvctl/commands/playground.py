"""`kvctl cluster up | start | stop | restart | kill | pause | resume | status | down`: a cluster of daemons here.

Owns how the playground looks on a terminal. What it does is `kvctl.playground.cluster`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.completion import complete_daemon
from kvctl.cli.errors import ExitCode
from kvctl.cli.format import duration_text
from kvctl.cli.format_status import failure_notes
from kvctl.cli.options import PLAYGROUND, Answers, Context, Transport, app, command
from kvctl.cli.output import Notice, Result, note, spinner
from kvctl.cli.table import Table
from kvctl.playground.current import directory_of, forget_playground, remember_playground
from kvctl.playground.logs import LogFile, in_order

if TYPE_CHECKING:
    from kvctl.playground.cluster import Node, NodeStatus, Playground


NamesArgument = Annotated[
    list[str],
    typer.Argument(metavar="NAME...", help="The nodes: n1, n2, ...", autocompletion=complete_daemon),
]
OptionalNamesArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[NAME...]", help="The nodes; default: all.", autocompletion=complete_daemon),
]
SERVE_TIMEOUT_S = 30.0
REMOVE_TIMEOUT_S = 300.0
LOG_LINES = 20
LOG_POLL_INTERVAL_S = 0.2


def open_playground(call: Context) -> Playground:
    """The playground that the options mean. Raises PlaygroundError if there is none."""
    from kvctl.playground.cluster import Playground, PlaygroundError

    directory = directory_of(call.directory)
    if call.directory is None and not (directory / "cluster.json").exists():
        raise PlaygroundError(
            "no playground is known: none was started, or it was removed",
            hint="start one: kvctl cluster up, or name its directory: --dir DIR",
        )
    return Playground(directory)


def node_json(node: Node) -> dict[str, Any]:
    """A node for programs."""
    return {
        "name": node.name,
        "address": node.address,
        "state": node.state,
        "pid": node.pid,
        "uptime_s": None if node.uptime_s is None else round(node.uptime_s, 3),
        "config": str(node.config_path),
        "log": str(node.log_path),
        "data": str(node.data_path),
        "zone": node.zone,
    }


group = typer.Typer(no_args_is_help=True, help="A playground: a cluster of daemons on this machine.")
app.add_typer(group, name="cluster", rich_help_panel=PLAYGROUND)


@command(group, "up")
def up(
    call: Context,
    nodes: Annotated[
        int | None, typer.Option("--nodes", min=1, max=9, help="Number of nodes (default: 3).")
    ] = None,
    base_port: Annotated[
        int | None,
        typer.Option("--base-port", min=1, max=65535, help="Node i listens on this + i - 1 (default: 7401)."),
    ] = None,
    shards: Annotated[
        int | None, typer.Option("--shards", min=1, max=1024, help="Number of shards (default: 8).")
    ] = None,
    zones: Annotated[
        int | None,
        typer.Option(
            "--zones", min=1, max=9, help="Lay the nodes out over so many zones, in turn (default: none)."
        ),
    ] = None,
    transport: Annotated[Transport | None, typer.Option("--transport", help="What carries gRPC.")] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="SECTION.FIELD=VALUE", help="Configuration of all nodes; no VALUE takes it back."
        ),
    ] = None,
) -> Result:
    """Start a cluster of daemons on this machine, and wait until it serves.

    On an existing directory it starts the same cluster again: same identity, same data.
    """
    from kvctl.playground.cluster import Playground, PlaygroundError
    from kvctl.playground.files import parse_setting

    began = time.monotonic()
    added = dict(parse_setting(text) for text in settings or ())
    directory = directory_of(call.directory)
    is_new = not (directory / "cluster.json").exists()
    playground = Playground.create(
        directory, nodes, base_port, shards=shards, zones=zones, transport=transport, settings=added
    )
    try:
        with spinner(f"Starting {len(playground.names)} nodes …", call.as_json):
            started = playground.up(call.timeout_given_s or SERVE_TIMEOUT_S)
    except PlaygroundError as error:
        if (
            is_new and not error.goes_on
        ):  # a cluster that never was must not decide what the next try may ask for
            playground.down(purge=True)
            error.hint = (
                "" if error.log_tail else error.hint
            )  # its log is gone; what matters of it is in the error
        raise
    if not remember_playground(playground.directory):
        note(
            f"later commands do not find it by themselves: export KVCTL_ENDPOINTS={','.join(playground.endpoints)}"
        )
    seconds = time.monotonic() - began
    data = {
        "endpoints": playground.endpoints,
        "uri": playground.uri,
        "cluster_id": playground.cluster_id,
        "directory": str(playground.directory),
        "started": started,
        "seconds": round(seconds, 3),
        "nodes": [node_json(node) for node in playground.nodes],
    }
    done = f"{len(started)} of {len(playground.names)} nodes started" if started else "all nodes ran already"
    told = [
        f"{done}; {playground.shards} shards serve after {duration_text(seconds)}; data in {playground.directory}"
    ]
    if (added or transport) and len(started) < len(playground.names):
        told.append("nodes that ran already take new settings at their next start: kvctl cluster restart")
    told.append(
        f"try: kvctl put greeting hello    stop it: kvctl cluster down --dir {shown(playground.directory)}"
    )
    return Result(data, [",".join(playground.endpoints), *map(Notice, told)])


def shown(directory: Path) -> str:
    """A directory as a person would type it."""
    relative = os.path.relpath(directory)
    return relative if len(relative) < len(str(directory)) else str(directory)


def _each(
    call: Context, playground: Playground, names: Iterable[str], act: Callable[[str], tuple[str, float]]
) -> Answers:
    """Do something to one node after another; each answers what it was, and the seconds. People are told as it happens."""
    names = list(dict.fromkeys(names))
    for name in names:
        playground.node(name)  # all names are right, or nothing happens
    done = []
    for name in names:
        text, seconds = act(name)
        if not call.as_json:
            yield Result(parts=[text])
        done.append({**node_json(playground.node(name)), "seconds": round(seconds, 3)})
    yield Result(done[0] if len(names) == 1 else {"nodes": done})


def _living(playground: Playground, names: list[str]) -> dict[str, bool]:
    """Which of these nodes have a process now. Raises PlaygroundError for a name that is none."""
    return {name: playground.node(name).pid is not None for name in names}


@command(group, "add")
def add(
    call: Context,
    zone: Annotated[
        str | None,
        typer.Option(
            "--zone", metavar="NAME", help="Where it stands (default: the zone with the fewest nodes)."
        ),
    ] = None,
) -> Result:
    """Start one more node, and take it in; shards move to it by themselves."""
    from kvapi.v1 import cluster_pb2

    playground = open_playground(call)
    began = time.monotonic()
    with spinner("Starting one more node …", call.as_json):
        name = playground.add(zone)
        added = cluster_pb2.AddNode(name=name, address=playground.node(name).address)
        with call.admin() as admin:
            admin.endpoints = [endpoint for endpoint in playground.endpoints if endpoint != added.address]
            admin.any(
                lambda stub, wait_s: stub.ChangeMembers(
                    cluster_pb2.ChangeMembersRequest(add=added), timeout=wait_s
                )
            )
        playground.start(name, call.timeout_given_s or SERVE_TIMEOUT_S, is_invited=True)
    seconds = time.monotonic() - began
    told = f"{name} joined after {duration_text(seconds)}; watch its shards arrive: kvctl node list"
    return Result({**node_json(playground.node(name)), "seconds": round(seconds, 3)}, [name, Notice(told)])


@command(group, "remove")
def remove(
    call: Context,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The node.", autocompletion=complete_daemon)],
) -> Result:
    """Move everything off a node, let the cluster forget it, and end it."""
    from kvapi.v1 import cluster_pb2

    playground = open_playground(call)
    playground.node(name)
    began = time.monotonic()
    request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=name))
    with spinner(f"Removing {name} …", call.as_json), call.admin() as admin:
        admin.any(lambda stub, wait_s: stub.ChangeMembers(request, timeout=wait_s))
        playground.wait_removed(name, call.timeout_given_s or REMOVE_TIMEOUT_S)
        playground.forget(name)
    seconds = time.monotonic() - began
    return Result(
        {"name": name, "seconds": round(seconds, 3)}, [f"{name} is gone after {duration_text(seconds)}"]
    )


@command(group, "start")
def start(call: Context, names: NamesArgument) -> Answers:
    """Start nodes, and wait until they answer."""
    playground = open_playground(call)

    def act(name: str) -> tuple[str, float]:
        before = playground.node(name)
        with spinner(f"Starting {name} …", call.as_json):
            seconds = playground.start(name, call.timeout_given_s or SERVE_TIMEOUT_S)
        pid = playground.node(name).pid
        if before.state == "running":
            return f"{name} ran already (pid {pid})", seconds
        return f"{name} runs (pid {pid}); it answered after {duration_text(seconds)}", seconds

    return _each(call, playground, names, act)


@command(group, "stop")
def stop(call: Context, names: NamesArgument) -> Answers:
    """Stop nodes gracefully, all at once: each hands its leaderships over (SIGTERM)."""
    from kvctl.playground.daemons import STOP_TIMEOUT_S

    playground = open_playground(call)
    living = _living(playground, names)
    with spinner(f"Stopping {', '.join(living)} …", call.as_json):
        seconds = playground.stop_all(living, call.timeout_given_s or STOP_TIMEOUT_S)

    def act(name: str) -> tuple[str, float]:
        said = (
            f"{name} stopped in {duration_text(seconds[name])}" if living[name] else f"{name} was not running"
        )
        return said, seconds[name]

    return _each(call, playground, names, act)


@command(group, "restart")
def restart(call: Context, names: OptionalNamesArgument = None) -> Answers:
    """Restart nodes, one after the other: each hands its leaderships over, and answers before the next one's turn."""
    playground = open_playground(call)
    timeout_s = call.timeout_given_s or SERVE_TIMEOUT_S
    names = names or playground.names

    def act(name: str) -> tuple[str, float]:
        began = time.monotonic()
        with spinner(f"Restarting {name} …", call.as_json):
            playground.stop(name)
            playground.start(name, timeout_s)
            if len(names) > 1 and all(node.state == "running" for node in playground.nodes):
                playground.wait_serving(timeout_s)  # who leads nothing yet cannot take over from the next one
        seconds = time.monotonic() - began
        return f"{name} runs again (pid {playground.node(name).pid}) after {duration_text(seconds)}", seconds

    return _each(call, playground, names, act)


@command(group, "kill")
def kill(call: Context, names: NamesArgument) -> Answers:
    """End nodes at once, as a crash would (SIGKILL)."""
    playground = open_playground(call)
    living = _living(playground, names)
    seconds = playground.kill_all(living)

    def act(name: str) -> tuple[str, float]:
        return f"{name} {'killed' if living[name] else 'was not running'}", seconds[name]

    return _each(call, playground, names, act)


@command(group, "pause")
def pause(call: Context, names: NamesArgument) -> Answers:
    """Freeze nodes: they keep their connections and say nothing (SIGSTOP)."""
    playground = open_playground(call)

    def act(name: str) -> tuple[str, float]:
        playground.pause(name)
        return f"{name} paused; go on: kvctl cluster resume {name}", 0.0

    return _each(call, playground, names, act)


@command(group, "resume")
def resume(call: Context, names: NamesArgument) -> Answers:
    """Let frozen nodes go on (SIGCONT)."""
    playground = open_playground(call)

    def act(name: str) -> tuple[str, float]:
        was_paused = playground.node(name).state == "paused"
        playground.resume(name)
        return f"{name} goes on" if was_paused else f"{name} was not paused", 0.0

    return _each(call, playground, names, act)


@command(group, "status")
def status(call: Context) -> Result:
    """Show the playground's processes, and what the nodes say about themselves."""
    playground = open_playground(call)
    statuses = playground.status(min(call.timeout_s, 2.0))
    data = {
        "directory": str(playground.directory),
        "cluster_id": playground.cluster_id,
        "shards": playground.shards,
        "all_answer": all(one.answer is not None for one in statuses),
        "nodes": [_status_json(one) for one in statuses],
    }
    notes = failure_notes({one.node.name: one.failure for one in statuses})
    is_denied = any(one.failure and one.failure.is_denial for one in statuses)
    return Result(
        data, [processes_table(playground, statuses), *notes], ExitCode.REFUSED if is_denied else ExitCode.OK
    )


def _status_json(one: NodeStatus) -> dict[str, Any]:
    """A process and its node's word; `status` has the protos' names, which programs know from earlier versions."""
    from kvctl.cli.format_status import state_text, status_json

    if one.answer is None:
        error = {"error": one.failure.message} if one.failure else {}
        return {**node_json(one.node), "answers": False, "serves": None, "status": None, **error}
    told = status_json(one.node.name, one.node.address, one.answer, wire_names=True)
    return {**node_json(one.node), "answers": True, "serves": state_text(one.answer), "status": told}


def processes_table(playground: Playground, statuses: list[NodeStatus]) -> Table:
    """One row a node."""
    from kvctl.cli.format_status import leads_text, state_text

    rows: list[list[object]] = []
    for one in statuses:
        node = one.node
        answer = one.answer
        uptime = "" if node.uptime_s is None else duration_text(node.uptime_s)
        silent = one.failure.label if one.failure else ""
        serves, leads = (silent, "") if answer is None else (state_text(answer), leads_text(answer))
        rows.append(
            [node.name, node.address, node.state, node.pid or "", uptime, serves, leads, shown(node.log_path)]
        )
    title = f"{shown(playground.directory)}: cluster {playground.cluster_id}, {playground.shards} shards"
    headers = ["node", "address", "process", "pid", "up", "serves", "leads", "log"]
    return Table(headers, rows, title, right="pid up leads", wide="log")


@command(group, "down")
def down(
    call: Context,
    purge: Annotated[bool, typer.Option("--purge", help="Also remove the data, for good.")] = False,
) -> Result:
    """Stop all nodes. The data stay: `up` starts the same cluster again."""
    from kvctl.playground.daemons import STOP_TIMEOUT_S

    playground = open_playground(call)
    with spinner("Stopping all nodes …", call.as_json):
        seconds = playground.down(purge=purge, timeout_s=call.timeout_given_s or STOP_TIMEOUT_S)
    if purge:
        forget_playground(playground.directory)
    longest = max(seconds.values(), default=0.0)
    rest = "removed" if purge else f"kept in {shown(playground.directory)}"
    data = {
        "directory": str(playground.directory),
        "purged": purge,
        "seconds": {k: round(v, 3) for k, v in seconds.items()},
    }
    return Result(data, [f"all nodes are down after {duration_text(longest)}; the data are {rest}"])


@command(group, "logs")
def logs(
    call: Context,
    names: OptionalNamesArgument = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new lines, until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, help="Show this many lines of each node first.")
    ] = LOG_LINES,
) -> Answers:
    """Show the nodes' logs: of all, or of those named. In a pipe, the lines are as they were written: JSON."""
    playground = open_playground(call)
    files = [LogFile(playground.node(name).log_path) for name in names or playground.names]
    yield Result(parts=in_order(line for file in files for line in file.last(lines)))
    while follow:
        time.sleep(LOG_POLL_INTERVAL_S)
        yield Result(parts=in_order(line for file in files for line in file.more()))
