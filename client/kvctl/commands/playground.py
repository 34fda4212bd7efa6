"""The `kvctl cluster` commands, also available as `kvctl playground`, which manage a local cluster.

This module defines the options and the output. `kvctl.playground.cluster` does the work.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.completion import complete_daemon
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.format import count_text, duration_text
from kvctl.cli.format_status import failure_notes, leads_text, state_text, status_json
from kvctl.cli.options import (
    PLAYGROUND,
    Context,
    Results,
    Transport,
    app,
    command,
    command_group,
    timeout_option,
)
from kvctl.cli.output import Notice, Result, note, spinner
from kvctl.cli.table import Table
from kvctl.playground.current import directory_of, forget_playground, remember_playground
from kvctl.playground.logs import LogFile, merge_by_time

if TYPE_CHECKING:
    from kvctl.playground.cluster import Node, NodeStatus, Playground


NamesArgument = Annotated[
    list[str],
    typer.Argument(metavar="NAME...", help="Node names, such as n1 n2.", autocompletion=complete_daemon),
]
OptionalNamesArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[NAME...]", help="Node names (default: all).", autocompletion=complete_daemon),
]
SERVE_TIMEOUT_S = 30.0
REMOVE_TIMEOUT_S = 300.0
IN_DOUBT_REASONS = ("DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN")
"""The errors after which a membership change may still take effect."""
LOG_LINES = 20
LOG_POLL_INTERVAL_S = 0.2
ServeTimeout = Annotated[float | None, timeout_option("Time to wait for nodes to be ready (default: 30).")]
StopTimeout = Annotated[float | None, timeout_option("Time to wait for nodes to exit (default: 15).")]
RemoveTimeout = Annotated[float | None, timeout_option("Time to wait for the shards to move (default: 300).")]
StatusTimeout = Annotated[float | None, timeout_option("Time to wait for responses, at most 2 (default: 2).")]


def open_playground(context: Context) -> Playground:
    """Open the playground in --dir, or the default one. Raise PlaygroundError if it does not exist."""
    from kvctl.playground.cluster import Playground, PlaygroundError

    directory = directory_of(context.directory)
    if context.directory is None and not (directory / "cluster.json").exists():
        raise PlaygroundError(
            "no playground found: none has been started, or it was deleted",
            hint="start one with kvctl cluster up, or specify its directory with --dir DIR",
        )
    playground = Playground(directory)
    if (
        context.endpoints_option
        and not context.directory
        and set(context.endpoints).isdisjoint(playground.endpoints)
    ):
        raise usage(
            f"--endpoints does not name the playground in {_short_path(directory)}",
            "select a playground with --dir DIR, or manage another cluster with kvctl node",
        )
    return playground


def _only(playground: Playground, context: Context) -> Context:
    """Return the options for the playground's own nodes, whichever cluster a URL may name."""
    return replace(context, endpoints_option=None, directory=playground.directory)


def node_json(node: Node) -> dict[str, Any]:
    """Return the JSON representation of a node."""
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
        "etcd_address": node.etcd_address,
    }


group = command_group(
    "cluster",
    PLAYGROUND,
    "Run a local cluster for experiments and tests. `playground` is an alias of `cluster`.",
)
app.add_typer(group, name="playground", hidden=True)


@command(group, "up", timeout=ServeTimeout)
def up(
    context: Context,
    nodes: Annotated[
        int | None, typer.Option("--nodes", min=1, max=9, help="Number of nodes (default: 3).")
    ] = None,
    base_port: Annotated[
        int | None,
        typer.Option(
            "--base-port",
            min=1,
            max=65535,
            help="Port of the first node. The other nodes use the following ports (default: 7401).",
        ),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            "--shards",
            min=1,
            max=1024,
            help="Number of shards (default: 1 for up to three nodes, and otherwise two per node).",
        ),
    ] = None,
    zones: Annotated[
        int | None,
        typer.Option(
            "--zones", min=1, max=9, help="Number of zones to spread the nodes over (default: no zones)."
        ),
    ] = None,
    transport: Annotated[
        Transport | None, typer.Option("--transport", help="gRPC implementation that the nodes use.")
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="SECTION.FIELD=VALUE",
            help="Change a setting on all nodes. An empty VALUE restores the default. Can be repeated.",
        ),
    ] = None,
    etcd: Annotated[
        bool | None,
        typer.Option(
            "--etcd/--no-etcd",
            help="Serve the keyspace `default` through etcd's API, on a second port of each node "
            "(default: on for a new cluster). With the default base port, three nodes use 12401 to 12403 if "
            "those are free. All etcd ports are in the range 10000 to 14999.",
        ),
    ] = None,
) -> Result:
    """Start a local cluster and wait until it is ready.

    If the directory already contains a cluster, that cluster is started again with its existing data.
    """
    from kvctl.playground.cluster import Playground, PlaygroundError
    from kvctl.playground.files import parse_setting
    from kvctl.remote.channels import environment_credentials

    environment_credentials()  # Invalid credentials would otherwise be noticed after the nodes have started.
    began = time.monotonic()
    added = dict(parse_setting(text) for text in settings or ())
    directory = directory_of(context.directory)
    is_new = not (directory / "cluster.json").exists()
    playground = Playground.create(
        directory,
        nodes,
        base_port,
        shards=shards,
        zones=zones,
        transport=transport,
        settings=added,
        etcd=True if is_new and etcd is None else etcd,
    )
    try:
        with spinner(f"Starting {len(playground.names)} nodes …", context.as_json):
            started = playground.up(context.timeout_option_s or SERVE_TIMEOUT_S)
    except PlaygroundError as error:
        if is_new and not error.in_progress:
            # Delete a cluster that never started, so that the next attempt can use different options.
            playground.down(purge=True)
            if error.log_tail:
                error.hint = ""  # The hint points to the log file, which has just been deleted.
        raise
    if not remember_playground(playground.directory):
        note(
            "could not save this playground as the default; to use it, run: "
            f"export KVCTL_ENDPOINTS={','.join(playground.endpoints)}"
        )
    etcd_notices = _serve_etcd(playground, _only(playground, context).timeout_s)
    seconds = time.monotonic() - began
    non_members = playground.non_members()
    started = [name for name in started if name not in non_members]
    data = {
        "endpoints": playground.endpoints,
        "uri": playground.uri,
        "etcd_endpoints": playground.etcd_endpoints,
        "cluster_id": playground.cluster_id,
        "directory": str(playground.directory),
        "started": started,
        "seconds": round(seconds, 3),
        "nodes": [node_json(node) for node in playground.nodes],
        "non_members": non_members,
    }
    summary = "all nodes were already running"
    if started:
        summary = f"{len(started)} of {len(playground.names)} nodes started"
    count = count_text(playground.current_shards(), "shard")
    notices = [f"{summary}; {count} ready after {duration_text(seconds)}; data in {playground.directory}"]
    notices += [
        f"{name} is not a member of the cluster and was skipped; its files are kept until you run: "
        f"kvctl cluster remove {name} --dir {_short_path(playground.directory)}"
        for name in non_members
    ]
    notices += etcd_notices
    if (added or transport or etcd is not None) and len(started) + len(non_members) < len(playground.names):
        notices.append("restart the running nodes to apply the new settings: kvctl cluster restart")
    option = f" --dir {_short_path(playground.directory)}"
    needed = ""
    if (variable := Context().url_source) and not Context().names_any(playground.endpoints):
        notices.append(f"{variable} is set, so other commands use this playground only with --dir")
        needed = option
    notices.append(
        f"try: kvctl put greeting hello{needed}    watch it: kvctl ui{needed}    "
        f"stop it: kvctl cluster down{option}"
    )
    return Result(data, [",".join(playground.endpoints), *map(Notice, notices)])


def _serve_etcd(playground: Playground, timeout_s: float) -> list[str]:
    """Create the playground's keyspace if it has ports for etcd's API, and return the notices to print."""
    from kvctl.playground.cluster import PlaygroundError

    if not playground.etcd_endpoints:
        return []
    try:
        playground.create_keyspace(timeout_s)
    except PlaygroundError as error:  # The cluster itself is ready, so the command succeeds.
        return [f"{error.message}; {error.hint}"]
    return [f"etcd's API: etcdctl --endpoints {','.join(playground.etcd_endpoints)}"]


def _short_path(directory: Path) -> str:
    """Return the relative or the absolute form of a path, whichever is shorter."""
    relative = os.path.relpath(directory)
    return relative if len(relative) < len(str(directory)) else str(directory)


def _for_each_node(
    context: Context, playground: Playground, names: Iterable[str], act: Callable[[str], tuple[str, float]]
) -> Results:
    """Call `act` for each node in turn, and yield the results.

    `act` returns a message and the seconds that it took. Messages are printed as they arrive, and JSON is
    printed once at the end.
    """
    names = list(dict.fromkeys(names))
    for name in names:
        playground.node(name)  # Validate all names before changing anything.
    done = []
    for name in names:
        text, seconds = act(name)
        if not context.as_json:
            yield Result(parts=[text])
        done.append({**node_json(playground.node(name)), "seconds": round(seconds, 3)})
    yield Result(done[0] if len(names) == 1 else {"nodes": done})


def _has_process(playground: Playground, names: list[str]) -> dict[str, bool]:
    """Return whether each node has a process. Raise PlaygroundError for an unknown name."""
    return {name: playground.node(name).pid is not None for name in names}


@command(group, "add", timeout=ServeTimeout)
def add(
    context: Context,
    zone: Annotated[
        str | None,
        typer.Option(
            "--zone", metavar="NAME", help="Zone of the new node (default: the zone with the fewest nodes)."
        ),
    ] = None,
) -> Result:
    """Start a new node and add it to the cluster. Shards are rebalanced automatically.

    If the node cannot join, it is removed again.
    """
    from kvctl.playground.cluster import PlaygroundError
    from kvctl.split_advice import advice_after_add

    playground = open_playground(context)
    context = _only(playground, context)
    timeout_s = context.timeout_option_s or SERVE_TIMEOUT_S
    began = time.monotonic()
    with spinner("Starting a new node …", context.as_json):
        name = playground.add(zone)
        address = playground.node(name).address
        is_invited = False
        try:
            # A node that cannot start must not become a member.
            playground.wait_listening(name, timeout_s)
            with context.admin() as admin:
                admin.endpoints = [endpoint for endpoint in playground.endpoints if endpoint != address]
                epoch = admin.change_members(add={"name": name, "address": address}).epoch
                is_invited = True
                advice = advice_after_add(admin, epoch)
            playground.start(name, timeout_s, expect_join=True)
        except (CliError, PlaygroundError) as error:
            is_in_doubt = isinstance(error, CliError) and error.reason in IN_DOUBT_REASONS
            try:
                if is_invited or is_in_doubt:
                    _leave_cluster(context, playground, name, timeout_s)
            except CliError, PlaygroundError:
                error.hint = f"{name} may have joined; to undo that, run: kvctl cluster remove {name}"
                raise error from None
            playground.undo_add(name)
            if isinstance(error, PlaygroundError):
                error.hint = f"{name} was not added"  # The hint pointed to the deleted log file.
            raise
    seconds = time.monotonic() - began
    notice = f"{name} joined after {duration_text(seconds)}; follow the rebalancing with: kvctl node list"
    data = {**node_json(playground.node(name)), "seconds": round(seconds, 3)}
    return Result(data, [name, *map(Notice, [notice, *advice])])


def _leave_cluster(context: Context, playground: Playground, name: str, timeout_s: float) -> list[str]:
    """Remove a node from the cluster if it is a member, wait until it has left, and return any warnings."""
    warnings = _request_removal(context, name, is_lost=False)
    is_lost = False

    def declare_lost_if_stopped() -> None:
        nonlocal is_lost
        if not is_lost and playground.node(name).state != "running":
            with suppress(CliError):  # The node may have been a leader. The next poll tries again.
                is_lost = _request_removal(context, name, is_lost=True) is not None

    playground.wait_removed(name, timeout_s, declare_lost_if_stopped)
    if is_lost:
        return [f"{name} was not running: any eventual writes that only it had are lost"]
    return warnings or []


def _request_removal(context: Context, name: str, *, is_lost: bool) -> list[str] | None:
    """Request a node's removal. Return the cluster's warnings, or None if the node is not a member."""
    try:
        with context.admin() as admin:
            return list(admin.change_members(remove={"name": name, "lost": is_lost}).warnings)
    except CliError as error:
        if error.metadata.get("field") != "name":  # The name is invalid only if it is not a member's.
            raise
    return None


@command(group, "remove", timeout=RemoveTimeout)
def remove(
    context: Context,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Node to remove.", autocompletion=complete_daemon)
    ],
) -> Result:
    """Move all shards off a node, remove it from the cluster, and delete its files.

    If the node is no longer a member, as after kvctl node remove, only its files are deleted.
    """
    playground = open_playground(context)
    context = _only(playground, context)
    playground.node(name)
    began = time.monotonic()
    with spinner(f"Removing {name} …", context.as_json):
        warnings = _leave_cluster(context, playground, name, context.timeout_option_s or REMOVE_TIMEOUT_S)
        playground.forget(name)
    seconds = time.monotonic() - began
    return Result(
        {"name": name, "seconds": round(seconds, 3), "warnings": warnings},
        [f"{name} removed in {duration_text(seconds)}", *map(Notice, warnings)],
    )


@command(group, "start", timeout=ServeTimeout)
def start(context: Context, names: NamesArgument) -> Results:
    """Start nodes and wait until they respond."""
    playground = open_playground(context)

    def act(name: str) -> tuple[str, float]:
        before = playground.node(name)
        with spinner(f"Starting {name} …", context.as_json):
            seconds = playground.start(name, context.timeout_option_s or SERVE_TIMEOUT_S)
        pid = playground.node(name).pid
        if before.state == "running":
            return f"{name} is already running (pid {pid})", seconds
        return f"{name} started in {duration_text(seconds)} (pid {pid})", seconds

    return _for_each_node(context, playground, names, act)


@command(group, "stop", timeout=StopTimeout)
def stop(context: Context, names: NamesArgument) -> Results:
    """Stop nodes gracefully with SIGTERM, in parallel. Each node first transfers its leaderships."""
    from kvctl.playground.daemons import STOP_TIMEOUT_S

    playground = open_playground(context)
    was_running = _has_process(playground, names)
    with spinner(f"Stopping {', '.join(was_running)} …", context.as_json):
        seconds = playground.stop_all(was_running, context.timeout_option_s or STOP_TIMEOUT_S)

    def act(name: str) -> tuple[str, float]:
        outcome = f"stopped in {duration_text(seconds[name])}" if was_running[name] else "was not running"
        return f"{name} {outcome}", seconds[name]

    return _for_each_node(context, playground, names, act)


@command(group, "restart", timeout=ServeTimeout)
def restart(context: Context, names: OptionalNamesArgument = None) -> Results:
    """Restart nodes gracefully, one at a time. Each node must respond before the next one is stopped."""
    playground = open_playground(context)
    timeout_s = context.timeout_option_s or SERVE_TIMEOUT_S
    non_members = playground.non_members()
    members = [name for name in playground.names if name not in non_members]
    names = names or members

    def act(name: str) -> tuple[str, float]:
        began = time.monotonic()
        with spinner(f"Restarting {name} …", context.as_json):
            playground.stop(name)
            playground.start(name, timeout_s)
            if len(names) > 1 and all(playground.node(member).state == "running" for member in members):
                # The restarted node must be ready to take over leadership from the next node.
                playground.wait_serving(timeout_s)
        seconds = time.monotonic() - began
        return f"{name} restarted in {duration_text(seconds)} (pid {playground.node(name).pid})", seconds

    return _for_each_node(context, playground, names, act)


@command(group, "kill")
def kill(context: Context, names: NamesArgument) -> Results:
    """Kill nodes with SIGKILL to simulate a crash."""
    playground = open_playground(context)
    was_running = _has_process(playground, names)
    seconds = playground.kill_all(was_running)

    def act(name: str) -> tuple[str, float]:
        return f"{name} {'killed' if was_running[name] else 'was not running'}", seconds[name]

    return _for_each_node(context, playground, names, act)


@command(group, "pause")
def pause(context: Context, names: NamesArgument) -> Results:
    """Pause nodes with SIGSTOP. They keep their connections open but stop responding."""
    playground = open_playground(context)

    def act(name: str) -> tuple[str, float]:
        playground.pause(name)
        return f"{name} paused; to resume it: kvctl cluster resume {name}", 0.0

    return _for_each_node(context, playground, names, act)


@command(group, "resume")
def resume(context: Context, names: NamesArgument) -> Results:
    """Resume paused nodes with SIGCONT."""
    playground = open_playground(context)

    def act(name: str) -> tuple[str, float]:
        was_paused = playground.node(name).state == "paused"
        playground.resume(name)
        return f"{name} resumed" if was_paused else f"{name} was not paused", 0.0

    return _for_each_node(context, playground, names, act)


@command(group, "status", timeout=StatusTimeout)
def status(context: Context) -> Result:
    """Show the process state and the status of each node in the playground."""
    playground = open_playground(context)
    statuses = playground.status(min(_only(playground, context).timeout_s, 2.0))
    shards = playground.current_shards()
    data = {
        "directory": str(playground.directory),
        "cluster_id": playground.cluster_id,
        "shards": shards,
        "all_answer": all(entry.answer is not None for entry in statuses),
        "nodes": [_status_json(entry) for entry in statuses],
    }
    notes = failure_notes({entry.node.name: entry.failure for entry in statuses})
    is_denied = any(entry.failure and entry.failure.is_denial for entry in statuses)
    return Result(
        data,
        [processes_table(playground, statuses, shards), *notes],
        ExitCode.REFUSED if is_denied else ExitCode.OK,
    )


def _status_json(entry: NodeStatus) -> dict[str, Any]:
    """Return a node's process state and status as JSON. Other tools rely on the proto names in `status`."""
    if entry.answer is None:
        error = {"error": entry.failure.message} if entry.failure else {}
        return {**node_json(entry.node), "answers": False, "serves": None, "status": None, **error}
    reported = status_json(entry.node.name, entry.node.address, entry.answer, wire_names=True)
    return {**node_json(entry.node), "answers": True, "serves": state_text(entry.answer), "status": reported}


def processes_table(playground: Playground, statuses: list[NodeStatus], shards: int) -> Table:
    """Return the table of `kvctl cluster status`, with one row per node."""
    rows: list[list[object]] = []
    for entry in statuses:
        node = entry.node
        answer = entry.answer
        uptime = "" if node.uptime_s is None else duration_text(node.uptime_s)
        if answer is None:
            serves = entry.failure.label if entry.failure else ""
            leads = ""
        else:
            serves = state_text(answer)
            leads = leads_text(answer)
        log = _short_path(node.log_path)
        rows.append(
            [
                node.name,
                node.address,
                node.state,
                node.pid or "",
                uptime,
                serves,
                leads,
                log,
                node.etcd_address,
            ]
        )
    count = count_text(shards, "shard")
    title = f"{_short_path(playground.directory)}: cluster {playground.cluster_id}, {count}"
    headers = ["node", "address", "process", "pid", "uptime", "state", "leads", "log", "etcd"]
    wide = "log" if playground.etcd_endpoints else "log etcd"
    return Table(headers, rows, title, right="pid uptime leads", wide=wide)


@command(group, "down", timeout=StopTimeout)
def down(
    context: Context,
    purge: Annotated[bool, typer.Option("--purge", help="Also delete all data permanently.")] = False,
) -> Result:
    """Stop all nodes. The data is kept, and `up` starts the same cluster again."""
    from kvctl.playground.daemons import STOP_TIMEOUT_S

    playground = open_playground(context)
    with spinner("Stopping all nodes …", context.as_json):
        seconds = playground.down(purge=purge, timeout_s=context.timeout_option_s or STOP_TIMEOUT_S)
    if purge:
        forget_playground(playground.directory)
    longest = max(seconds.values(), default=0.0)
    data_state = "deleted" if purge else f"kept in {_short_path(playground.directory)}"
    data = {
        "directory": str(playground.directory),
        "purged": purge,
        "seconds": {name: round(stop_s, 3) for name, stop_s in seconds.items()},
    }
    return Result(data, [f"all nodes stopped in {duration_text(longest)}; data {data_state}"])


@command(group, "logs")
def logs(
    context: Context,
    names: OptionalNamesArgument = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new lines until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, help="Number of recent lines to show for each node.")
    ] = LOG_LINES,
) -> Results:
    """Show the logs of the nodes, merged by time. When piped, the output is the original JSON lines."""
    playground = open_playground(context)
    files = [LogFile(playground.node(name).log_path) for name in names or playground.names]
    yield Result(parts=merge_by_time(line for file in files for line in file.tail(lines)))
    while follow:
        time.sleep(LOG_POLL_INTERVAL_S)
        yield Result(parts=merge_by_time(line for file in files for line in file.read_new()))
