"""Creates and controls a playground, a cluster of kvnode processes on this machine.

All methods block, and all durations are in seconds. A playground only signals processes that it started (see
`kvctl.playground.process`).

Example:
    with Playground.create("/tmp/demo", nodes=3, base_port=7401) as playground:
        playground.kill("n1")
        playground.start("n1")
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from kvctl.cli.errors import NO_ANSWER, CliError
from kvctl.playground import process
from kvctl.playground.daemons import STOP_TIMEOUT_S, Daemons, check_config, free_base_port
from kvctl.playground.files import (
    KEYSPACE,
    NodeRecord,
    PlaygroundError,
    PlaygroundFiles,
    check_settings,
    check_unchanged,
    default_shards,
    flatten,
    new_record,
    next_node,
    record_of,
    require_posix,
)
from kvctl.playground.process import ProcessState

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.probe import ClusterProbe

__all__ = ["Node", "NodeStatus", "Playground", "PlaygroundError", "free_base_port"]

UP_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.05
JOIN_GRACE_PERIOD_S = 3.0


@dataclass(frozen=True)
class Node:
    """A snapshot of one node's address, process state and files."""

    name: str
    address: str
    """The listen address, as "host:port"."""
    state: str
    """One of "running", "paused", "stopped" (on request) and "died" (exited unexpectedly)."""
    pid: int | None
    """The process id, or None if the node has no process."""
    uptime_s: float | None
    config_path: Path
    log_path: Path
    data_path: Path
    zone: str
    """The node's zone, or an empty string if it has none."""
    etcd_address: str = ""
    """The "host:port" for etcd's API, or an empty string if the node does not serve it."""


@dataclass(frozen=True)
class NodeStatus:
    """A node together with its response to a status request, if it responded."""

    node: Node
    answer: cluster_pb2.StatusResponse | None
    failure: CliError | None = None
    """The reason why a running node did not respond."""


class Playground:
    """A local cluster whose state is stored in a directory.

    Several objects and processes may use the same directory concurrently. As a context manager, a playground
    starts all nodes on entry and stops them on exit.
    """

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        """Open an existing playground. Raise PlaygroundError if `directory` does not contain one."""
        require_posix()
        self._files = PlaygroundFiles(Path(directory).resolve())
        self._files.load()
        self._daemons = Daemons(self._files)

    @classmethod
    def create(
        cls,
        directory: str | os.PathLike[str],
        nodes: int | None = None,
        base_port: int | None = None,
        *,
        shards: int | None = None,
        zones: int | None = None,
        transport: str | None = None,
        settings: Mapping[str, Any] | None = None,
        command: Sequence[str] | None = None,
        etcd: bool | None = None,
    ) -> Self:
        """Create the files of a new cluster without starting it, or open the cluster in `directory`.

        For an existing cluster, only `transport`, `settings`, `command` and `etcd` can change. They take
        effect when a node next starts.

        Args:
            directory: The directory for the configuration, logs and data of all nodes.
            nodes: The number of nodes, which are named n1, n2 and so on. Defaults to 3.
            base_port: The port of n1 on 127.0.0.1. The other nodes use the following ports. Defaults to 7401.
            shards: The number of shards. Defaults to 1 if every node holds all data, or else two per node.
            zones: The number of zones (z1, z2, ...) to assign the nodes to, round-robin. Defaults to none.
            transport: The gRPC implementation, "kvwire" or "grpcio". Defaults to kvnode's default.
            settings: Extra settings for all nodes, either flat ("election.timeout_ms_min": 500) or nested. A
                value of None removes a setting. kvnode validates them before any file is written.
            command: The command that starts a node instead of the installed kvnode. `{config}` is replaced by
                the path of the configuration file.
            etcd: Whether each node has a port for etcd's API. Defaults to False. See `create_keyspace`.

        Raises:
            PlaygroundError: An argument is invalid or conflicts with the existing cluster, or the directory
                is not usable.
        """
        files = PlaygroundFiles(Path(directory).resolve())
        flat = flatten(settings or {})
        check_settings(flat)
        with files.locked():
            try:
                if files.exists():
                    record = files.load()
                    wanted = {"nodes": nodes, "base_port": base_port, "shards": shards, "zones": zones}
                    check_unchanged(files.directory, record, wanted)
                    if transport is None and not flat and command is None and etcd is None:
                        return cls(files.directory)
                else:
                    nodes = nodes or 3
                    shards = shards or default_shards(nodes, flat)
                    record = new_record(nodes, base_port or 7401, shards, zones or 0)
                record.transport = transport or record.transport
                record.settings = {
                    name: value for name, value in (record.settings | flat).items() if value is not None
                }
                record.command = list(command) if command else record.command
                record.etcd = record.etcd if etcd is None else etcd
                if transport is not None or flat:
                    check_config(files, record)
            except PlaygroundError:
                if not files.exists():
                    files.remove_if_empty()
                raise
            for name in record.nodes:
                files.write_config(record, name)
            files.save(record)
        return cls(files.directory)

    # Inspection.

    @property
    def directory(self) -> Path:
        """The playground's directory."""
        return self._files.directory

    @property
    def cluster_id(self) -> str:
        """The cluster id, generated when the playground was created."""
        return self._files.load().cluster_id

    @property
    def shards(self) -> int:
        """The number of shards with which the cluster was created. See also `current_shards`."""
        return self._files.load().shards

    @property
    def names(self) -> list[str]:
        """The names of all nodes."""
        return list(self._files.load().nodes)

    @property
    def endpoints(self) -> list[str]:
        """The "host:port" address of every node, including nodes that are not running."""
        return [node.address for node in self._files.load().nodes.values()]

    @property
    def etcd_endpoints(self) -> list[str]:
        """The "host:port" at which each node serves etcd's API. It is empty unless `etcd` was requested."""
        return [node.etcd_address for node in self._files.load().nodes.values() if node.etcd_address]

    @property
    def uri(self) -> str:
        """The URI to pass to `kvclient.connect`."""
        return "kv://" + ",".join(self.endpoints)

    @property
    def nodes(self) -> list[Node]:
        """The current state of all nodes."""
        return [self._node(name, node) for name, node in self._files.load().nodes.items()]

    def node(self, name: str) -> Node:
        """Return the current state of a node. Raise PlaygroundError if there is no such node."""
        return self._node(name, record_of(self._files.load(), name))

    def log_tail(self, name: str, lines_max: int = 15) -> str:
        """Return the last lines of a node's log, which may include output from earlier starts."""
        return self._files.log_tail(name, lines_max)

    def status(self, timeout_s: float = 1.0) -> list[NodeStatus]:
        """Return all nodes, each with its `Cluster.Status` response if one arrives within `timeout_s`."""
        nodes = self.nodes
        with self._probe() as probe:
            answers = probe.status([node.name for node in nodes if node.state == "running"], timeout_s)
        return [NodeStatus(node, answers.get(node.name), probe.failures.get(node.name)) for node in nodes]

    def current_shards(self) -> int:
        """Return the number of shards after any splits, or `shards` if no node responds."""
        with self._probe() as probe:
            views = probe.topology(self._running_names())
        return max((len(view.shards) for view in views.values()), default=self.shards)

    def leaders(self) -> dict[int, str]:
        """Return the running node that leads each shard, by its own account. Omit shards without a leader."""
        with self._probe() as probe:
            statuses = probe.status(self._running_names())
        claims = [
            (shard.term, shard.shard, name)
            for name, status in statuses.items()
            for shard in status.shards
            if shard.leader == status.node.name
        ]
        return {shard: name for _, shard, name in sorted(claims)}  # The claim with the latest term wins.

    def non_members(self) -> list[str]:
        """Return the nodes that were removed from the cluster or never added, according to running nodes."""
        with self._probe() as probe:
            return probe.non_members(self.names, probe.topology(self._running_names()))

    # Operations on the whole cluster.

    def __enter__(self) -> Self:
        try:
            self.up()
        except BaseException:
            self.down()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.down()

    def up(self, timeout_s: float = UP_TIMEOUT_S) -> list[str]:
        """Start stopped nodes, resume paused nodes, and wait until the cluster is ready.

        Returns:
            The names of the nodes that this call started.

        Raises:
            PlaygroundError: A node failed to start or died, in which case the nodes that this call started
                are stopped again. Or the timeout expired, in which case they keep running.
        """
        started: list[str] = []
        try:
            with self._files.edit() as record:
                for name in record.nodes:
                    self._files.write_config(record, name)
                for name in record.nodes:
                    if self._daemons.start(record, name):
                        started.append(name)
            self.wait_serving(timeout_s)
        except PlaygroundError as error:
            if not error.in_progress:
                self._daemons.terminate(started, STOP_TIMEOUT_S)
            raise
        return started

    def create_keyspace(self, timeout_s: float = UP_TIMEOUT_S) -> None:
        """Create the keyspace that `etcd_endpoints` serve, unless it exists. The cluster must be running.

        Raises:
            PlaygroundError: The cluster did not accept the request, for example without the role admin.
        """
        from kvctl.remote.admin import Admin
        from kvctl.remote.keyspaces import KeyspaceClient, kind_of

        running = [node.address for node in self.nodes if node.state == "running"]
        try:
            with Admin(running or self.endpoints, timeout_s) as admin:
                keyspace = KeyspaceClient(admin, KEYSPACE)
                if keyspace.find() is None:
                    keyspace.change(create={})
        except CliError as error:
            if kind_of(error) != "exists":
                raise PlaygroundError(
                    f"cannot create the keyspace {KEYSPACE} for etcd's API: {error.message}",
                    hint=f"create it later: kvctl etcd create {KEYSPACE}",
                ) from None

    def down(self, *, purge: bool = False, timeout_s: float = STOP_TIMEOUT_S) -> dict[str, float]:
        """Stop all nodes in parallel, and return the seconds that each took to exit.

        A node that is still running after `timeout_s` is killed. With `purge`, all files of the playground
        are deleted as well.
        """
        seconds = self._daemons.terminate(self.names, timeout_s)
        if purge:
            with self._files.locked():
                for name in self._files.load().nodes:
                    shutil.rmtree(self._files.node_directory(name), ignore_errors=True)
                self._files.record_path.unlink()
            self._files.remove_if_empty()
        return seconds

    def wait_serving(self, timeout_s: float = UP_TIMEOUT_S) -> float:
        """Wait until all running nodes respond and agree on the leader of every shard.

        Nodes that were deliberately stopped, killed or paused are ignored, and so are `non_members`.

        Returns:
            The seconds waited.

        Raises:
            PlaygroundError: A node died, or the timeout expired.
        """
        from kvctl.remote.probe import readiness_problems

        def check(probe: ClusterProbe) -> list[str]:
            running = self._running_names()
            views = probe.topology(running)
            ignored = probe.non_members(self.names, views)
            members = [node for node in self.nodes if node.name not in ignored]
            # A removed node exits when it starts. Only the other nodes' views tell that from a crash.
            if not any(map(probe.is_silent, running)):
                self._check_alive(members)
            names = [node.name for node in members if node.state in ("running", "died")]
            if not names:
                return ["no node is running"]
            died = [f"{node.name} exited unexpectedly" for node in members if node.state == "died"]
            return died or readiness_problems(
                names, {name: view for name, view in views.items() if name in names}, self.shards
            )

        return self._wait(check, timeout_s, "the cluster is not ready")

    def wait_caught_up(self, name: str, timeout_s: float = UP_TIMEOUT_S) -> float:
        """Wait until a node has applied as much as the leader in every shard. Return the seconds waited.

        Other nodes may be down, as long as every shard has a leader.

        Raises:
            PlaygroundError: The node died, or the timeout expired.
        """
        from kvctl.remote.probe import lagging_shards

        def check(probe: ClusterProbe) -> list[str]:
            self._check_alive([self.node(name)])
            # Query the other nodes first, because their positions keep advancing under load.
            statuses = probe.status(self._running_names(but=name)) | probe.status([name])
            if name not in statuses:
                return [f"{name} is not responding"]
            return [f"{name} is behind in shard {shard}" for shard in lagging_shards(name, statuses)]

        return self._wait(check, timeout_s, f"{name} has not caught up")

    def wait_removed(
        self, name: str, timeout_s: float = UP_TIMEOUT_S, on_listed: Callable[[], None] = lambda: None
    ) -> float:
        """Wait until no other node lists `name` as a member. Return the seconds waited.

        `on_listed` is called after each poll in which all responding nodes still list it.
        """
        from kvctl.remote.probe import lists_member

        def check(probe: ClusterProbe) -> list[str]:
            views = probe.topology(self._running_names(but=name))
            if not views:
                return ["no other node is responding"]
            if all(lists_member(view, name) for view in views.values()):
                on_listed()
            return [
                f"{other} still lists {name} as a member"
                for other, view in views.items()
                if lists_member(view, name)
            ]

        return self._wait(check, timeout_s, f"{name} has not left the cluster")

    def wait_listening(self, name: str, timeout_s: float = UP_TIMEOUT_S) -> float:
        """Wait until a node responds, if only to say that it waits to join. Return the seconds waited."""

        def check(probe: ClusterProbe) -> list[str]:
            self._check_alive([self.node(name)])
            probe.status([name])
            return [f"{name} is not responding"] if probe.is_silent(name) else []

        return self._wait(check, timeout_s, f"{name} has not started")

    # Operations on single nodes.

    def start(self, name: str, timeout_s: float = UP_TIMEOUT_S, *, expect_join: bool = False) -> float:
        """Start a node unless it is running, and wait until it responds.

        Args:
            name: The node to start.
            timeout_s: The seconds to wait for a response.
            expect_join: Keep waiting while the node waits to join the cluster. Pass True if the node has been
                added with `kvctl node add`.

        Returns:
            The seconds until the node responded.

        Raises:
            PlaygroundError: The node died or the timeout expired. Without `expect_join`, it is also raised if
                the node is still waiting to join after a few seconds. The node then keeps running.
        """
        began = time.monotonic()
        with self._files.edit() as record:
            if name in record.nodes:
                # The membership may have changed since the file was written.
                self._files.write_config(record, name)
            self._daemons.start(record, name)

        def check(probe: ClusterProbe) -> list[str]:
            node = self.node(name)
            self._check_alive([node])
            if node.state == "running" and probe.status([name]):
                return []
            is_overdue = not expect_join and time.monotonic() - began > JOIN_GRACE_PERIOD_S
            if is_overdue and (waiting := probe.waiting([name])):
                raise PlaygroundError(f"{name} is running but not ready: {waiting[name]}", in_progress=True)
            return [f"{name} is not responding"]

        self._wait(check, timeout_s, f"{name} is not ready")
        return time.monotonic() - began

    def add(self, zone: str | None = None) -> str:
        """Create and start a new node, and return its name.

        The node waits until it is added to the cluster, for example with `kvctl node add`. If the playground
        has zones, `zone` defaults to the one with the fewest nodes.

        Raises:
            PlaygroundError: The node has no credentials but needs them, or cannot be started.
        """
        with self._files.edit() as record:
            name, node = next_node(record, zone)
            if credentials := record.settings.get("security.credentials"):
                self._check_credentials(name, self._files.node_directory(name) / credentials)
            record.nodes[name] = node
            self._files.write_config(record, name)
            try:
                self._daemons.start(record, name)
            except PlaygroundError:
                del record.nodes[name]
                self._files.delete_generated(name)
                raise
        return name

    def undo_add(self, name: str, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop a node that is not a member, and delete its files except those that the user provided."""
        self._daemons.terminate([name], timeout_s)
        with self._files.edit() as record:
            del record.nodes[name]
        self._files.delete_generated(name)

    def forget(self, name: str, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop a node that has been removed from the cluster, and delete its files."""
        self.undo_add(name, timeout_s)
        shutil.rmtree(self._files.node_directory(name), ignore_errors=True)

    def stop(self, name: str, timeout_s: float = STOP_TIMEOUT_S) -> float:
        """Stop a running or paused node with SIGTERM, and return the seconds that it took to exit.

        Raises:
            PlaygroundError: The node is still running after `timeout_s`.
        """
        return self.stop_all([name], timeout_s)[name]

    def stop_all(self, names: Iterable[str], timeout_s: float = STOP_TIMEOUT_S) -> dict[str, float]:
        """Stop several nodes in parallel, like `stop`, and return the seconds that each took to exit."""
        results = self._daemons.signal_and_wait(names, signal.SIGTERM, timeout_s)
        for name, (_, ended) in results.items():
            if not ended:
                raise PlaygroundError(
                    f"{name} (pid {self.node(name).pid}) is still running {timeout_s:.0f} s after SIGTERM",
                    hint=f"force it to exit: kvctl cluster kill {name} --dir {self.directory}",
                    log_tail=self.log_tail(name),
                )
        return {name: seconds for name, (seconds, _) in results.items()}

    def kill(self, name: str) -> float:
        """Kill a node with SIGKILL to simulate a crash. Return the seconds until its process was gone."""
        return self.kill_all([name])[name]

    def kill_all(self, names: Iterable[str]) -> dict[str, float]:
        """Kill several nodes at the same time, and return the seconds until each process was gone."""
        results = self._daemons.signal_and_wait(names, signal.SIGKILL, STOP_TIMEOUT_S)
        return {name: seconds for name, (seconds, _) in results.items()}

    def pause(self, name: str) -> None:
        """Pause a node with SIGSTOP, so that it keeps its connections open but does not respond.

        Raises:
            PlaygroundError: The node is not running.
        """
        self._daemons.set_state(name, signal.SIGSTOP, ProcessState.PAUSED)

    def resume(self, name: str) -> None:
        """Resume a paused node with SIGCONT. Raise PlaygroundError if the node has no process."""
        self._daemons.set_state(name, signal.SIGCONT, ProcessState.RUNNING)

    # Helpers.

    def _node(self, name: str, record: NodeRecord) -> Node:
        paths = (self._files.config_path(name), self._files.log_path(name), self._files.data_path(name))
        if record.process is None:
            return Node(name, record.address, "stopped", None, None, *paths, record.zone, record.etcd_address)
        state = process.state_of(record.process)
        if state is ProcessState.GONE:
            return Node(name, record.address, "died", None, None, *paths, record.zone, record.etcd_address)
        uptime_s = process.age_s(record.process)
        return Node(
            name,
            record.address,
            state.value,
            record.process.pid,
            uptime_s,
            *paths,
            record.zone,
            record.etcd_address,
        )

    def _running_names(self, but: str = "") -> list[str]:
        return [node.name for node in self.nodes if node.name != but and node.state == "running"]

    def _check_alive(self, nodes: Iterable[Node]) -> None:
        """Raise PlaygroundError with its log if one of the nodes has died."""
        for node in nodes:
            if node.state == "died":
                raise PlaygroundError(
                    f"{node.name} ({node.address}) exited unexpectedly",
                    hint=f"see the full log: {node.log_path}",
                    log_tail=self._files.crash_log(node.name) or "(the log is empty)",
                )

    def _check_credentials(self, name: str, path: Path) -> None:
        if not path.exists():
            raise PlaygroundError(
                f"cannot add {name}: the playground uses TLS, but there are no credentials in {path}",
                hint=f"with the directory of kvctl cert new as CA_DIR, run: kvctl cert node CA_DIR {name}; "
                f"mkdir -p {shlex.quote(str(path.parent))}; "
                f'ln -sf "$(realpath CA_DIR/{name})" {shlex.quote(str(path))}; '
                f"kvctl cluster add --dir {shlex.quote(str(self.directory))}",
            )

    def _probe(self) -> ClusterProbe:
        # Imported lazily, because gRPC is slow to import and `stop` and `kill` do not need it.
        from kvctl.remote.probe import ClusterProbe

        return ClusterProbe({name: node.address for name, node in self._files.load().nodes.items()})

    def _wait(self, check: Callable[[ClusterProbe], list[str]], timeout_s: float, problem: str) -> float:
        began = time.monotonic()
        with self._probe() as probe:
            while missing := check(probe):
                for name, failure in probe.failures.items():
                    if failure.is_denial:
                        raise PlaygroundError(
                            f"{name} is running but denied access: {failure.message}",
                            hint=failure.hint,
                            in_progress=True,
                        )
                if time.monotonic() - began > timeout_s:
                    missing += [
                        failure.message for failure in probe.failures.values() if failure.label != NO_ANSWER
                    ]
                    raise PlaygroundError(
                        f"{problem} after {timeout_s:.0f} s: {'; '.join(missing)}",
                        hint=f"run kvctl cluster status --dir {self.directory}, "
                        f"or see the logs in {self.directory}/*/log.jsonl",
                        in_progress=True,
                    )
                time.sleep(POLL_INTERVAL_S)
        return time.monotonic() - began
