"""Temporary clusters, which are playgrounds (`kvctl.playground`) with small files and fault injection."""

from __future__ import annotations

import importlib.util
import math
import os
import shutil
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvctl.playground.cluster import Playground

TIMEOUT_S = 60.0
"""The time limit of each operation on a cluster. It is generous, because test machines are often busy."""
RETRY_INTERVAL_S = 0.05
SHARDS = 8
"""Several shards expose an application that relies on an order across keys without a common `{tag}`."""
SETTINGS = {
    "faults.enabled": True,
    "storage.ballast_size_bytes": 0,
    "storage.log_size_bytes": "4MiB",
    "storage.segment_size_bytes": "1MiB",
    "tracing.file": "",
}
_LEADER_CHANGE_REASONS = ("NO_LEADER", "OUTCOME_UNKNOWN", "UNAVAILABLE")


class ClusterError(Exception):
    """A temporary cluster could not be started or controlled."""


class Cluster:
    """A running temporary cluster of one or more nodes. `run_node` and `run_cluster` create it."""

    def __init__(self, playground: Playground) -> None:  # noqa: DOC101, DOC103
        self._playground = playground

    @property
    def url(self) -> str:
        """The URL of all nodes, such as `kv://127.0.0.1:17401`.

        Only the URL of an existing cluster has a path, and it may have settings.
        """
        return self._playground.uri

    @property
    def etcd_endpoints(self) -> list[str]:
        """The "host:port" at which each node serves etcd's API, if the cluster was run with `etcd=True`."""
        return self._playground.etcd_endpoints

    @property
    def names(self) -> list[str]:
        """The names of all nodes, including those that were killed."""
        return self._playground.names

    @property
    def killed(self) -> list[str]:
        """The names of the nodes that are not running."""
        return [node.name for node in self._playground.nodes if node.pid is None]

    def new_namespace_url(self) -> str:
        """Return the URL of a namespace that has not been used before.

        Returns:
            `url` with a random path.
        """
        return with_new_namespace(self.url, "test")

    def advance_time(self, seconds: float | timedelta) -> None:
        """Let time pass for all TTLs, and wait until the keys and leases that have expired are deleted.

        This affects all namespaces. A lease or lock with less than `seconds` left expires even if its client
        is still running. The clocks of the clients do not change.

        Args:
            seconds: The time to skip.

        Raises:
            ValueError: `seconds` is negative or not finite.
            ClusterError: A shard has no leader, for example because most nodes were killed.
        """
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not 0 <= seconds < math.inf:
            raise ValueError(
                f"cannot advance the time by {seconds} s: pass a finite number that is 0 or more"
            )
        # A TTL lasts one millisecond longer than requested, to offset rounding.
        skipped_ms = math.ceil(seconds * 1000) + 1
        with _as_cluster_error():
            # The targets are absolute, so that a retry after a leader change cannot skip the time twice.
            now_ms = self._advance_shards(dict.fromkeys(range(self._playground.shards), 0))
            self._advance_shards({shard: ms + skipped_ms for shard, ms in now_ms.items()})
            if len(self.names) > 1:  # An eventual read may be served by a follower.
                for node in self._playground.nodes:
                    if node.state == "running":
                        self._playground.wait_caught_up(node.name, TIMEOUT_S)

    def kill_leader(self, key: str | bytes | None = None) -> str:
        """Kill the leader of a shard with SIGKILL. Do not wait for the election of the next leader.

        Args:
            key: A key of the shard, including the prefix of its namespace. By default, the node that leads
                the most shards is killed.

        Returns:
            The name of the killed node.

        Raises:
            ClusterError: A shard has no leader, for example because most nodes were killed.
        """
        from kvcommon.hashing import shard_of

        with _as_cluster_error():
            leaders = self._wait_for_leaders(time.monotonic() + TIMEOUT_S)
            if key is None:
                name = max(self.names, key=list(leaders.values()).count)
            else:
                name = leaders[shard_of(key.encode() if isinstance(key, str) else key, len(leaders))]
            self._playground.kill(name)
        return name

    def restart(self, name: str | None = None) -> None:
        """Start a node that was killed, and wait until it responds. A running node is left alone.

        Args:
            name: The node to start. By default, all nodes are started, and the call also waits until every
                shard has a leader.

        Raises:
            ClusterError: There is no such node, or it did not start.
        """
        with _as_cluster_error():
            if name is None:
                self._playground.up(TIMEOUT_S)
            else:
                self._playground.start(name, TIMEOUT_S)

    def _wait_for_leaders(self, deadline: float) -> dict[int, str]:
        while len(leaders := self._playground.leaders()) < self._playground.shards:
            if len(self.killed) == len(self.names) or time.monotonic() > deadline:
                states = ", ".join(f"{node.name}: {node.state}" for node in self._playground.nodes)
                raise ClusterError(
                    f"some shards have no leader ({states}). "
                    "A majority of the nodes must run, so call restart() first"
                )
            time.sleep(RETRY_INTERVAL_S)
        return leaders

    def _advance_shards(self, targets_ms: Mapping[int, int]) -> dict[int, int]:
        """Advance each shard to a lease time, and return the lease times that the shards have reached."""
        from kvctl.cli.errors import CliError
        from kvctl.remote.faults import FaultClient

        deadline = time.monotonic() + TIMEOUT_S
        reached_ms: dict[int, int] = {}
        with FaultClient(TIMEOUT_S) as faults:
            while True:
                leaders = self._wait_for_leaders(deadline)
                try:
                    for shard in targets_ms.keys() - reached_ms.keys():
                        address = self._playground.node(leaders[shard]).address
                        reached_ms[shard] = faults.advance_lease_time(address, shard, targets_ms[shard])
                    return reached_ms
                except CliError as error:
                    if error.reason not in _LEADER_CHANGE_REASONS or time.monotonic() > deadline:
                        raise ClusterError(f"cannot advance the time: {error.message}") from None
                time.sleep(RETRY_INTERVAL_S)


def with_new_namespace(url: str, label: str) -> str:  # noqa: DOC101, DOC103, DOC201
    """Return the URL of a random namespace inside that of `url`, with the same settings."""
    location, mark, query = url.partition("?")
    return f"{location.rstrip('/')}/{label}-{uuid.uuid4().hex[:12]}{mark}{query}"


def run_node(
    *, settings: Mapping[str, Any] | None = None, etcd: bool = False
) -> AbstractContextManager[Cluster]:
    """Run one node for the duration of a `with` block. This is `run_cluster` with one node.

    Args:
        settings: Additional settings of the node, such as `{"log.level": "debug"}`.
        etcd: Whether to serve a keyspace through etcd's API, at `Cluster.etcd_endpoints`.

    Returns:
        A context manager that yields the cluster once the node accepts writes.

    Raises:
        ClusterError: The server is not installed, or the node did not start.
    """
    return run_cluster(1, settings=settings, etcd=etcd)


@contextmanager
def run_cluster(
    nodes: int = 3, *, settings: Mapping[str, Any] | None = None, etcd: bool = False
) -> Iterator[Cluster]:
    """Run a cluster on free loopback ports for the duration of a `with` block.

    The nodes are killed and their data is deleted when the block ends, or when this process is killed.

    Args:
        nodes: The number of nodes, from 1 to 9.
        settings: Additional settings of all nodes, such as `{"log.level": "debug"}`.
        etcd: Whether to serve a keyspace through etcd's API, at `Cluster.etcd_endpoints`.

    Yields:
        The cluster, once every shard has a leader.

    Raises:
        ValueError: `nodes` is out of range.
        ClusterError: The server is not installed, or a node did not start.
    """
    if not 1 <= nodes <= 9:
        raise ValueError(f"cannot run a cluster of {nodes} nodes: pass a number from 1 to 9")
    _check_can_run_nodes()
    from kvctl.playground.cluster import Playground
    from kvctl.playground.daemons import reserved_base_port
    from kvctl.playground.files import flatten

    settings = SETTINGS | flatten(settings or {})
    for name in ("KVCLIENT_CREDENTIALS", "KVCLIENT_TOKEN"):
        if os.environ.get(name) and "security.credentials" not in settings:
            raise ClusterError(f"cannot start a node without TLS while {name} is set; unset the variable")
    owner_pid = os.getpid()
    with reserved_base_port(nodes) as port, ExitStack() as cleanup:
        directory = tempfile.mkdtemp(prefix="kvtesting-")
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        command = [sys.executable, "-m", "kvtesting._launcher", str(owner_pid), directory, "{config}"]
        with _as_cluster_error():
            playground = Playground.create(
                directory, nodes, port, shards=SHARDS, settings=settings, command=command, etcd=etcd
            )
        cleanup.callback(playground.kill_all, playground.names)
        cluster = Cluster(playground)
        cluster.restart()
        if etcd:
            with _as_cluster_error():
                playground.create_keyspace(TIMEOUT_S)
        try:
            yield cluster
        finally:
            if os.getpid() != owner_pid:  # A forked child that calls `sys.exit` leaves the block too.
                cleanup.pop_all()


def _check_can_run_nodes() -> None:
    from kvcommon.portable import IS_POSIX

    if not IS_POSIX:
        raise ClusterError(
            "cannot start a node: the server needs a POSIX system, such as Linux, macOS or WSL. To use the "
            "fixtures here, set KVTESTING_URL to the URL of an existing cluster"
        )
    spec = importlib.util.find_spec("kvnode")
    # A directory named kvnode without __init__.py, such as a clone of the repository, has no origin.
    if spec is None or spec.origin is None:
        raise ClusterError(
            "cannot start a node: only the SDK (kvnode-client) is installed, and not the server. Run "
            "`pip uninstall kvnode-client`, and then `pip install .` in a clone of the kvnode repository. "
            "That installs both the server and the SDK. Alternatively, the fixtures use the existing cluster "
            "in KVTESTING_URL"
        )


@contextmanager
def _as_cluster_error() -> Iterator[None]:
    """Convert the playground's errors. Their hints are dropped, because they refer to kvctl's options."""
    from kvctl.playground.files import PlaygroundError

    try:
        yield
    except PlaygroundError as error:
        raise ClusterError(f"{error.message}\n{error.log_tail}".rstrip()) from None
