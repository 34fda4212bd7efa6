"""The simulated world: a cluster's machines, the network between them, their clocks, and the violations.

`faults` decides what fails, `workload` what clients send, and `invariant_checker` what nodes must not do.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import structlog

from kvapi.v1.access_pb2 import AccessRules
from kvnode.config.settings import Cluster, Config
from kvnode.config.settings import Node as NodeConfig
from kvnode.storage.disk import DiskFailed
from kvnode.types import NodeName
from tests.support.loggers import reset_loggers
from tests.support.random_config import random_config

from .history import Violation
from .invariant_checker import InvariantChecker
from .loop import MONOTONIC_DRIFT_MAX, SimulatedLoop, current_group
from .machine import EPOCH_MS, SimNode
from .named_crash_points import CrashPoints, PowerCut
from .network import Network
from .trace import VIOLATION, Trace

if TYPE_CHECKING:
    from kvnode.security.authenticator import Authenticator
    from kvnode.shard.replica import Replica

KIB = 1024
SUCCESSOR_LATER_MS = 3_600_000


class World:
    """The machines, the network and the shared state of one simulated cluster."""

    def __init__(
        self,
        loop: SimulatedLoop,
        trace: Trace,
        *,
        nodes: int,
        shards: int,
        replication_factor: int,
        leader_lease: bool | None = None,
        spares: int = 0,
        is_bootstrapped: bool = True,
        clocks_keep_bound: bool = False,
        is_successor: bool = False,
    ) -> None:
        """Create the machines without starting them.

        Args:
            loop: The simulated event loop.
            trace: Receives the events of the run.
            nodes: The number of initial members.
            shards: The number of shards.
            replication_factor: The number of replicas per shard.
            leader_lease: Whether leaders use leases. None lets the seed decide.
            spares: The number of extra machines that may join later.
            is_bootstrapped: True if the nodes start with the initial cluster map instead of bootstrapping.
            clocks_keep_bound: Keep the drift within `clock.drift_max` even without leader leases.
            is_successor: True if the cluster replaces a lost one. It starts an hour later with another id.
        """
        self._clocks_keep_bound = clocks_keep_bound
        self._numbers = [
            number + 10 * (is_successor and number > nodes) for number in range(1, nodes + spares + 1)
        ]
        """The numbers in the machine names. A spare that reused a lost member's name would join as `n4~2`."""
        self._cluster_id = "sim-2" if is_successor else "sim"
        self.epoch_ms = EPOCH_MS + SUCCESSOR_LATER_MS * is_successor
        """The true date at time 0, in Unix milliseconds."""
        self.namespace = b"2" if is_successor else b""
        """The prefix of the keys whose histories are checked, which must not exist at the start."""
        self.think_time_factor = 1.0
        """Multiplies the pauses of the clients, so that a run with many workloads stays affordable."""
        self.work_unit_s = 0.0
        """The time that a unit of metered work takes in the processes that start from now on."""
        self.first_rules: AccessRules | None = None
        """The access rules with which the cluster is bootstrapped."""
        self.sdk_token = ""
        """The token that all SDK clients present, if any."""
        self.loop = loop
        self.trace = trace
        self.rng = loop.random("world")
        self.faults: Counter[str] = Counter()
        self.violations: list[Violation] = []
        self.over = False
        """True once the run has ended. Violations during teardown are ignored."""
        self.network = Network(loop, loop.random("network"), trace=trace)
        self.crash_points = CrashPoints(lambda sim, point, power: sim.die(point, power))
        self.config = self._random_config(nodes + spares, shards, replication_factor)
        self.shards = shards
        """The number of shards of the nodes that have switched last."""
        self.final_shards = shards
        """The number after all planned splits. The checkers group keys by it from the start."""
        self.earlier: list[tuple[int, int]] = []
        """For each finished split, the number of shards before it and the first log index after it."""
        self.initial_members = list(self.config.cluster.members)[:nodes]
        self.is_bootstrapped = is_bootstrapped
        if leader_lease is not None:
            election = self.config.election.model_copy(update={"leader_lease": leader_lease})
            self.config = self.config.model_copy(update={"election": election})
        self.network.addresses = dict(self.config.cluster.members)
        self.listed: dict[NodeName, Mapping[NodeName, str]] = {}
        """The `cluster.members` setting of the nodes whose configuration files are not kept up to date."""
        if spares and not is_bootstrapped:
            # Bootstrap waits for all configured nodes, so the initial members list only each other.
            initial = {name: self.config.cluster.members[name] for name in self.initial_members}
            self.listed = dict.fromkeys(initial, initial)
        self.nodes = {name: SimNode(self, name) for name in self.config.cluster.members}
        self.network.on_crash_point = partial(self.crash_points.reach_by_name, self.nodes)
        self.counts: Counter[str] = Counter()
        self.on_configured: Callable[[SimNode, Replica], None] = lambda sim, replica: None
        """Called when a leader has appended a configuration change, before it is replicated."""
        self.on_serving: Callable[[SimNode, Authenticator], None] = lambda sim, authenticator: None
        """Called when a process has registered its services, before it accepts calls."""
        self.checker = InvariantChecker(self)
        self._sleeper: asyncio.Future[None] | None = None

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        rng = self.loop.random("config")
        members = {f"n{number}": f"127.0.0.1:{7400 + number}" for number in self._numbers[:nodes]}
        config = random_config(
            rng,
            node=NodeConfig(name="n1", listen=members["n1"], data_dir="simulated"),  # type: ignore[arg-type]
            cluster=Cluster(
                id=self._cluster_id, shards=shards, replication_factor=replication_factor, members=members
            ),
        )
        # These are far below the configurable minimums, so that rotation, flushes and compaction happen
        # constantly.
        storage = config.storage.model_copy(
            update={
                "segment_size_bytes": rng.choice((8, 16, 64)) * KIB,
                "memtable_size_bytes": rng.choice((8, 16, 64, 256)) * KIB,
                "log_size_bytes": self.loop.random("log size").choice((48, 96, 192)) * KIB,
                "flush_interval_s": rng.choice((0.5, 2.0, 5.0)),
            }
        )
        replication = config.replication.model_copy(
            update={
                "entries_retained": rng.choice((1, 16, 64)),
                "wal_retention_bytes": self.loop.random("retention").choice((0, 0, 32 * KIB, 4096 * KIB)),
            }
        )
        watch = config.watch.model_copy(update={"history_size_bytes": rng.choice((3, 12, 48, 4096)) * KIB})
        return config.model_copy(update={"storage": storage, "replication": replication, "watch": watch})

    def config_of(self, name: NodeName) -> Config:
        """Return the current contents of a node's configuration file."""
        members = {**self.listed.get(name, self.config.cluster.members), name: self.network.addresses[name]}
        node = NodeConfig(name=name, listen=members[name], data_dir="simulated")  # type: ignore[arg-type]
        cluster = self.config.cluster.model_copy(update={"members": members})
        return self.config.model_copy(update={"node": node, "cluster": cluster})

    def move(self, addresses: Mapping[NodeName, str]) -> None:
        """Give stopped machines new addresses, and update every configuration that `listed` does not
        override.
        """
        assert not any(self.nodes[name].up for name in addresses)
        self.network.addresses.update(addresses)
        cluster = self.config.cluster.model_copy(update={"members": dict(self.network.addresses)})
        self.config = self.config.model_copy(update={"cluster": cluster})

    def monotonic_clock(self, name: NodeName) -> tuple[float, float]:
        """Return the rate and the offset of a machine's monotonic clock.

        With leases, the drift is within bounds.
        """
        rng = self.loop.random(f"monotonic clock {name}")
        election = self.config.election
        is_bounded = election.leader_lease or self._clocks_keep_bound
        drift = self.config.clock.drift_max if is_bounded else rng.choice((0.0, 1e-4, MONOTONIC_DRIFT_MAX))
        return 1.0 + rng.uniform(-drift, drift) * 0.999, rng.uniform(0.0, 1e5)

    # ---- Time and reporting ----

    def outside(self, delay: float, callback: Callable[..., Any], *args: Any) -> None:
        """Run a callback after `delay` seconds of true time, outside all nodes."""
        self.loop.call_at_true(self.loop.now + delay, callback, *args, context=self.network._context)

    async def sleep(self, seconds: float) -> None:
        """Sleep in virtual time."""
        future = self.loop.create_future()
        self.loop.call_later(seconds, lambda: None if future.done() else future.set_result(None))
        await future

    async def sleep_until_violation(self, seconds: float) -> None:
        """Sleep in virtual time, but wake up early on a violation."""
        self._sleeper = future = self.loop.create_future()
        self.loop.call_later(seconds, lambda: None if future.done() else future.set_result(None))
        if not self.violations:
            await future

    def note(self, node: str, text: str) -> None:
        """Add an event to the trace."""
        self.trace.event(node, text)

    def violate(self, rule: str, message: str, error: BaseException | None = None) -> None:
        """Record a violation of the invariant named `rule`."""
        if self.over:
            return
        violation = Violation(rule, f"at {self.loop.now:.6f} s: {message}")
        self.violations.append(violation)
        self.note("", f"{VIOLATION}{violation}")
        if self._sleeper is not None and not self._sleeper.done():
            self._sleeper.set_result(None)
        if error is not None and error.__traceback__ is not None:
            self.note("", "".join(traceback.format_exception(error)[-12:]))

    def shards_at(self, index: int) -> int:
        """Return the number of shards of the layout to which a log index belongs."""
        return next((shards for shards, first_index in self.earlier if index < first_index), self.shards)

    def final_shards_in(self, shard: int, shards: int) -> range:
        """Return the final shards whose keys are in `shard` while there are `shards` shards."""
        return range(shard, self.final_shards, shards)

    def live(self) -> list[SimNode]:
        """Return the members that are running on an intact disk."""
        return [node for node in self.nodes.values() if node.up and node.belongs and not node.lost]


# ---- Node logs ----


def log_to(world: World) -> None:
    """Redirect the nodes' log output into the world's trace."""

    def into_trace(_: Any, method: str, fields: Any) -> Any:
        group = current_group()
        error = fields.pop("exc_info", None)
        text = " ".join(f"{name}={value}" for name, value in fields.items() if name != "event")
        world.note(group.name if group else "", f"{method}: {fields.get('event')} {text}")
        if isinstance(error, BaseException) and not isinstance(error, (DiskFailed, PowerCut)):
            world.note("", repr(error))
            # An operation turns such an exception into INTERNAL, which a client would take for a failed call.
            if fields.get("event") == "unexpected exception in a request":
                world.violate("no request raises an unexpected exception", repr(error), error)
        raise structlog.DropEvent

    reset_loggers()
    structlog.configure(processors=[into_trace])
