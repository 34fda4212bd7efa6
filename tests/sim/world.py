"""A cluster of whole nodes in a simulated world: the machines, the network between them, their time, and the verdict.

Owns: what belongs to no single machine. Never: decides when what fails (`faults` does), what clients ask (`workload` does), or
what a node must not do (`witness` does).
"""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import structlog

from kvapi.v1.access_pb2 import AccessRules
from kvnode.config.settings import Cluster, Config
from kvnode.config.settings import Node as NodeConfig
from kvnode.storage.disk import DiskFailed
from kvnode.types import NodeName
from tests.support.loggers import forget_configured_loggers

from .history import Violation
from .invariant_checker import InvariantChecker
from .loop import MONOTONIC_DRIFT_MAX, SimulatedLoop, current_group
from .machine import EPOCH_MS, SimNode
from .named_crash_points import Places, PowerCut
from .network import Network
from .trace import VIOLATION, Trace

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica

KIB = 1024
SUCCESSOR_LATER_MS = 3_600_000


class World:
    """Nodes, network, clocks, and everything that is known about the run."""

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
        is_founded: bool = True,
        clocks_keep_bound: bool = False,
        is_successor: bool = False,
    ) -> None:
        """`leader_lease`: whether leaders have leases; None: as the seed says. `spares`: machines that may join later.
        `is_founded`: whether the nodes begin with the cluster's first map; else they found it by themselves.
        `clocks_keep_bound`: they drift within `clock.drift_max`, also without leaders' leases.
        `is_successor`: the cluster replaces a lost one, an hour after that one began and under another id."""
        self._clocks_keep_bound = clocks_keep_bound
        self._numbers = [
            number + 10 * (is_successor and number > nodes) for number in range(1, nodes + spares + 1)
        ]
        """The numbers in the machines' names. A spare with a lost member's name would join as `n4~2`, unlike its machine."""
        self._cluster_id = "sim-2" if is_successor else "sim"
        self.epoch_ms = EPOCH_MS + SUCCESSOR_LATER_MS * is_successor
        """The true date at time 0, in Unix milliseconds."""
        self.namespace = b"2" if is_successor else b""
        """The prefix of the keys whose histories are checked, which must not exist at the start."""
        self.think_time_factor = 1.0
        """Multiplies the pauses of the clients, so that a run with many workloads stays affordable."""
        self.first_rules: AccessRules | None = None
        """The access rules with which the cluster is founded."""
        self.sdk_token = ""
        """The token that all clients of the SDK present, if any."""
        self.loop = loop
        self.trace = trace
        self.rng = loop.random("world")
        self.faults: Counter[str] = Counter()
        self.violations: list[Violation] = []
        self.over = False
        """The verdict is out; what is still torn down says nothing."""
        self.network = Network(loop, loop.random("network"), trace=trace)
        self.places = Places(lambda sim, place, power: sim.die(place, power))
        self.network.on_place = lambda name, place: (
            name in self.nodes and self.places.reach(self.nodes[name], place)
        )
        self.config = self._random_config(nodes + spares, shards, replication_factor)
        self.founders = list(self.config.cluster.members)[:nodes]
        self.is_founded = is_founded
        if leader_lease is not None:
            election = self.config.election.model_copy(update={"leader_lease": leader_lease})
            self.config = self.config.model_copy(update={"election": election})
        self.network.addresses = dict(self.config.cluster.members)
        self.listed: dict[NodeName, Mapping[NodeName, str]] = {}
        """`cluster.members` of the nodes whose files are not kept up to date."""
        if (
            spares and not is_founded
        ):  # A new cluster waits for all configured nodes, so the founders list only each other.
            founders = {name: self.config.cluster.members[name] for name in self.founders}
            self.listed = dict.fromkeys(founders, founders)
        self.nodes = {name: SimNode(self, name) for name in self.config.cluster.members}
        self.counts: Counter[str] = Counter()
        self.on_configured: Callable[[SimNode, Replica], None] = lambda sim, replica: None
        """Told when a leader has put a change of its shard's replicas into its log, before anybody else hears of it."""
        self.witness = InvariantChecker(self)
        self._asleep: asyncio.Future[None] | None = None

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        rng = self.loop.random("config")
        members = {f"n{number}": f"127.0.0.1:{7400 + number}" for number in self._numbers[:nodes]}
        config = Config.randomized(
            rng,
            node=NodeConfig(name="n1", listen=members["n1"], data_dir="simulated"),  # type: ignore[arg-type]
            cluster=Cluster(
                id=self._cluster_id, shards=shards, replication_factor=replication_factor, members=members
            ),
        )
        # Far below what the configuration permits, so that segments roll, tables are flushed and logs are cut all the time.
        storage = config.storage.model_copy(
            update={
                "segment_size_bytes": rng.choice((8, 16, 64)) * KIB,
                "memtable_size_bytes": rng.choice((8, 16, 64, 256)) * KIB,
                "flush_interval_s": rng.choice((0.5, 2.0, 5.0)),
            }
        )
        replication = config.replication.model_copy(update={"entries_retained": rng.choice((1, 16, 64))})
        watch = config.watch.model_copy(update={"history_size_bytes": rng.choice((3, 12, 48, 4096)) * KIB})
        return config.model_copy(update={"storage": storage, "replication": replication, "watch": watch})

    def config_of(self, name: NodeName) -> Config:
        """Return what a node's configuration file says now."""
        members = {**self.listed.get(name, self.config.cluster.members), name: self.network.addresses[name]}
        node = NodeConfig(name=name, listen=members[name], data_dir="simulated")  # type: ignore[arg-type]
        cluster = self.config.cluster.model_copy(update={"members": members})
        return self.config.model_copy(update={"node": node, "cluster": cluster})

    def move(self, addresses: Mapping[NodeName, str]) -> None:
        """Give stopped machines new addresses, and write those into every file that `listed` does not override."""
        assert not any(self.nodes[name].up for name in addresses)
        self.network.addresses.update(addresses)
        cluster = self.config.cluster.model_copy(update={"members": dict(self.network.addresses)})
        self.config = self.config.model_copy(update={"cluster": cluster})

    def monotonic_clock(self, name: NodeName) -> tuple[float, float]:
        """A machine's own: how fast it runs (with leases within what they tolerate), and what it shows at time 0."""
        rng = self.loop.random(f"monotonic clock {name}")
        election = self.config.election
        is_bounded = election.leader_lease or self._clocks_keep_bound
        drift = self.config.clock.drift_max if is_bounded else rng.choice((0.0, 1e-4, MONOTONIC_DRIFT_MAX))
        return 1.0 + rng.uniform(-drift, drift) * 0.999, rng.uniform(0.0, 1e5)

    # ---- the world's own time ---------------------------------------------------------------------------------------

    def outside(self, delay: float, callback: Callable[..., Any], *args: Any) -> None:
        """Calls back later, outside of all nodes."""
        self.loop.call_at_true(self.loop.now + delay, callback, *args, context=self.network._context)

    async def sleep(self, seconds: float) -> None:
        """Waits in virtual time."""
        future = self.loop.create_future()
        self.loop.call_later(seconds, lambda: None if future.done() else future.set_result(None))
        await future

    async def sleep_unless_broken(self, seconds: float) -> None:
        """The same, until a promise is broken."""
        self._asleep = future = self.loop.create_future()
        self.loop.call_later(seconds, lambda: None if future.done() else future.set_result(None))
        if not self.violations:
            await future

    def note(self, node: str, text: str) -> None:
        """An event for the trace."""
        self.trace.event(node, text)

    def violate(self, rule: str, message: str, error: BaseException | None = None) -> None:
        """A promise is broken."""
        if self.over:
            return
        violation = Violation(rule, f"at {self.loop.now:.6f} s: {message}")
        self.violations.append(violation)
        self.note("", f"{VIOLATION}{violation}")
        if self._asleep is not None and not self._asleep.done():
            self._asleep.set_result(None)
        if error is not None and error.__traceback__ is not None:
            self.note("", "".join(traceback.format_exception(error)[-12:]))

    def live(self) -> list[SimNode]:
        """Members that run and have their own disk."""
        return [node for node in self.nodes.values() if node.up and node.belongs and not node.lost]


# ---- what nodes log -----------------------------------------------------------------------------------------------------


def log_to(world: World) -> None:
    """What nodes log becomes part of the trace."""

    def into_trace(_: Any, method: str, fields: Any) -> Any:
        group = current_group()
        error = fields.pop("exc_info", None)
        text = " ".join(f"{name}={value}" for name, value in fields.items() if name != "event")
        world.note(group.name if group else "", f"{method}: {fields.get('event')} {text}")
        if isinstance(error, BaseException) and not isinstance(error, (DiskFailed, PowerCut)):
            world.note("", repr(error))
        raise structlog.DropEvent

    forget_configured_loggers()
    structlog.configure(processors=[into_trace])
