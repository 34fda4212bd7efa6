"""The process, network, disk and clock faults of the nemesis, with one class for each kind.

Process faults use signals. The others use the nodes' fault injection service. nemesis.py decides when each
fault runs.

Invariants:
- A process fault holds its nodes' locks throughout, so no other task starts or stops those nodes.
- Every fault ends by itself. An injected fault expires even if the request to heal it is lost.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, ClassVar, Self

from kvapi.v1 import fault_pb2
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground, PlaygroundError
from kvctl.playground.files import REPLICATION_FACTOR
from kvctl.remote import faults
from kvctl.remote.probe import ClusterProbe

from .record import Recorder

STOPPING_S = 1.5
"""The time that a node gets to exit after its disk has failed."""
MINORITY = (REPLICATION_FACTOR - 1) // 2
"""The number of nodes that may be down while every shard keeps its quorum.

It does not grow with the cluster, because any two nodes may hold replicas of the same shard.
"""


class FaultTarget:
    """The cluster under test, with the operations and locks that the faults share."""

    def __init__(self, playground: Playground, recorder: Recorder) -> None:
        self.playground = playground
        self.recorder = recorder
        self.addresses: Mapping[str, str] = {node.name: node.address for node in playground.nodes}
        self.locks = {name: asyncio.Lock() for name in self.addresses}
        self.disks = asyncio.Lock()
        """Held by a fault that removes data, until the data is restored or replicated elsewhere."""
        self.members = {name: name for name in self.addresses}
        """The member name of each node, which changes when the node is replaced."""
        self.shards = playground.shards
        """The number of shards that all nodes have. During a split, some may already have more."""
        self._client = faults.FaultClient(timeout_s=2.0)

    def close(self) -> None:
        """Close the connections."""
        self._client.close()

    async def inject(self, name: str, fault: fault_pb2.InjectedFault, for_s: float) -> str:
        """Inject a fault into a node. Return the fault's id, or "" if the request failed."""
        if fault.HasField("link"):
            fault.link.peer = self.members.get(fault.link.peer, fault.link.peer)
        try:
            return (await asyncio.to_thread(self._client.inject, self.addresses[name], fault, for_s)).id
        except CliError:
            return ""

    async def heal(self, name: str, fault_id: str = "") -> None:
        """Heal one or all faults of a node. If the node is unreachable, they expire by themselves."""
        try:
            await asyncio.to_thread(self._client.heal, self.addresses[name], fault_id)
        except CliError:
            pass

    async def leader(self, shard: int) -> str:
        """Return the leader of a shard according to most nodes, or "" if no node knows one."""

        def query() -> str:
            with ClusterProbe(self.addresses) as probe:
                views = probe.topology(self.addresses, timeout_s=0.5)
            named = [view.shards[shard].leader for view in views.values() if view.shards[shard].leader]
            return max(named, key=named.count) if named else ""

        return await asyncio.to_thread(query)

    async def start(self, name: str) -> None:
        """Start a node, and record a finding if it does not come up."""
        try:
            await asyncio.to_thread(self.playground.start, name)
        except PlaygroundError as error:
            self.recorder.finding(f"{name} failed to start: {error}\n{error.log_tail}")

    async def watch(self, stop: asyncio.Event) -> None:
        """Restart any node that exits unexpectedly and record a finding, until `stop` is set."""
        while not stop.is_set():
            for name, lock in self.locks.items():
                if lock.locked():
                    continue
                async with lock:
                    if self.playground.node(name).state == "died":
                        log_tail = self.playground.log_tail(name, 8)
                        self.recorder.finding(f"{name} exited unexpectedly; the end of its log:\n{log_tail}")
                        await self.start(name)
            await asyncio.sleep(0.5)


@dataclass
class Fault:
    """One occurrence of a fault."""

    kind: ClassVar[str]
    nodes: list[str]
    duration_s: float
    facts: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the affected nodes and the duration, using only `rng`."""
        raise NotImplementedError

    async def run(self, target: FaultTarget, number: int) -> None:
        """Start the fault, wait for its duration, and end it."""
        raise NotImplementedError

    def _record_begin(self, target: FaultTarget, number: int) -> None:
        target.recorder.fault(self.kind, number, "begin", self.nodes, _describe(self.facts))

    def _record_end(self, target: FaultTarget, number: int) -> None:
        target.recorder.fault(self.kind, number, "end", self.nodes)


def _describe(facts: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} {value}" for name, value in facts.items())


# ---- process faults ----


class ProcessFault(Fault):
    """A fault that has exclusive control of its nodes' processes until it ends."""

    async def run(self, target: FaultTarget, number: int) -> None:
        """Lock the nodes, waiting for other faults if necessary, and then run the fault."""
        async with AsyncExitStack() as stack:
            for name in sorted(self.nodes):
                await stack.enter_async_context(target.locks[name])
            self._record_begin(target, number)
            try:
                await self.apply(target)
                await asyncio.sleep(self.duration_s)
            finally:
                await self.revert(target)
                self._record_end(target, number)

    async def apply(self, target: FaultTarget) -> None:
        """Apply the fault."""
        raise NotImplementedError

    async def revert(self, target: FaultTarget) -> None:
        """Start the nodes again."""
        await asyncio.gather(*map(target.start, self.nodes))


class Kill(ProcessFault):
    """Kills one node with SIGKILL."""

    kind: ClassVar[str] = "kill"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a downtime that may be shorter or longer than an election."""
        return cls([rng.choice(names)], rng.choice((0.0, rng.uniform(0.0, 1.0), rng.uniform(1.0, 6.0))))

    async def apply(self, target: FaultTarget) -> None:
        """Kill all affected nodes at once."""
        await asyncio.to_thread(target.playground.kill_all, self.nodes)


class KillMinority(Kill):
    """Kills a minority of each shard's replicas at once with SIGKILL."""

    kind: ClassVar[str] = "kill-minority"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose as many nodes as every shard can lose."""
        return cls(rng.sample(list(names), MINORITY), rng.uniform(0.0, 6.0))


class KillAll(Kill):
    """Kills all nodes at once with SIGKILL."""

    kind: ClassVar[str] = "kill-all"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a short downtime, after which the nodes restart together."""
        return cls(list(names), rng.uniform(0.0, 1.5))


class KillLeader(Kill):
    """Kills the current leader of a shard with SIGKILL. A seed cannot name it, so no schedule has this."""

    kind: ClassVar[str] = "kill-leader"


class Pause(ProcessFault):
    """Freezes a node with SIGSTOP. It resumes with its connections and leases, unaware of the pause."""

    kind: ClassVar[str] = "pause"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a pause that may be shorter or longer than elections and timeouts."""
        return cls([rng.choice(names)], rng.choice((rng.uniform(0.1, 1.0), rng.uniform(1.0, 6.0))))

    async def apply(self, target: FaultTarget) -> None:
        """Send SIGSTOP."""
        await asyncio.to_thread(target.playground.pause, self.nodes[0])

    async def revert(self, target: FaultTarget) -> None:
        """Send SIGCONT."""
        await asyncio.to_thread(target.playground.resume, self.nodes[0])


class Restart(ProcessFault):
    """Restarts a node with SIGTERM. A node that does not exit in time is a finding."""

    kind: ClassVar[str] = "restart"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose one node and a short downtime."""
        return cls([rng.choice(names)], rng.uniform(0.0, 2.0))

    async def apply(self, target: FaultTarget) -> None:
        """Stop the node gracefully, or kill it if that fails."""
        try:
            await asyncio.to_thread(target.playground.stop_all, self.nodes)
        except PlaygroundError as error:
            target.recorder.finding(f"a node did not exit after SIGTERM: {error}\n{error.log_tail}")
            await asyncio.to_thread(target.playground.kill_all, self.nodes)


class DiskFail(ProcessFault):
    """Fails the next WAL sync. The node must exit by itself and is then restarted."""

    kind: ClassVar[str] = "disk-fail"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a short duration, which is enough because the workloads write constantly."""
        return cls([rng.choice(names)], rng.uniform(1.0, 3.0))

    async def apply(self, target: FaultTarget) -> None:
        """Inject the disk failure."""
        await target.inject(self.nodes[0], faults.disk_fault(fail=True), self.duration_s + 1.0)

    async def revert(self, target: FaultTarget) -> None:
        """Heal the node if it survived because it synced nothing, and restart it otherwise."""
        await target.heal(self.nodes[0])
        await asyncio.sleep(STOPPING_S)
        await target.start(self.nodes[0])


# ---- network, disk and clock faults ----


class InjectedFault(Fault):
    """A fault that runs in the nodes' fault injection service. Restarting a node also clears it."""

    async def run(self, target: FaultTarget, number: int) -> None:
        """Inject the fault into all affected nodes at once, wait, and heal it."""
        wanted = await self.injections(target)
        self._record_begin(target, number)
        for_s = self.duration_s + 2.0
        ids = await asyncio.gather(*(target.inject(name, fault, for_s) for name, fault in wanted))
        if unreached := sorted(
            {name for (name, _), fault_id in zip(wanted, ids, strict=True) if not fault_id}
        ):
            target.recorder.fault(
                self.kind, number, "note", unreached, "the request to inject the fault failed"
            )
        try:
            await asyncio.sleep(self.duration_s)
        finally:
            await asyncio.gather(
                *(
                    target.heal(name, fault_id)
                    for (name, _), fault_id in zip(wanted, ids, strict=True)
                    if fault_id
                )
            )
            self._record_end(target, number)

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Return the (node name, fault) pairs to inject."""
        raise NotImplementedError


def _partition(left: Iterable[str], right: Iterable[str]) -> list[tuple[str, fault_pb2.InjectedFault]]:
    """Return faults that drop all traffic between two sides, at both ends to cover forwarded requests."""
    right = list(right)
    return [pair for a in left for b in right for pair in ((a, faults.drop_all(b)), (b, faults.drop_all(a)))]


class Partition(InjectedFault):
    """Splits the nodes into two sides that cannot reach each other."""

    kind: ClassVar[str] = "partition"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the smaller side, which becomes `nodes`."""
        side = rng.sample(list(names), rng.randint(1, len(names) // 2))
        return cls(sorted(side), rng.uniform(1.0, 8.0))

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Drop all traffic between the sides."""
        return _partition(self.nodes, [name for name in target.addresses if name not in self.nodes])


class IsolateLeader(Partition):
    """Isolates the current leader of a shard. The seed determines the shard but not the node."""

    kind: ClassVar[str] = "isolate-leader"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a shard, and a fallback node in case the shard has no leader."""
        return cls([rng.choice(names)], rng.uniform(2.0, 8.0), {"shard": rng.randrange(1 << 16)})

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Look up the current leader and drop all traffic between it and the other nodes."""
        self.facts["shard"] %= target.shards
        self.nodes = [await target.leader(self.facts["shard"]) or self.nodes[0]]
        return await super().injections(target)


class OneWay(InjectedFault):
    """Drops the messages from one node to another, but not those in the opposite direction."""

    kind: ClassVar[str] = "one-way"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the sender and the receiver, in that order."""
        return cls(rng.sample(list(names), 2), rng.uniform(1.0, 8.0))

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Drop the messages at the sender."""
        return [(self.nodes[0], faults.drop_all(self.nodes[1], direction="out"))]


class Bridge(InjectedFault):
    """Splits the nodes into two sides that cannot reach each other, and one node that reaches both."""

    kind: ClassVar[str] = "bridge"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Order `nodes` as the bridge, then the left side, then the right side."""
        order = rng.sample(list(names), len(names))
        return cls(order, rng.uniform(1.0, 8.0), {"bridge": order[0]})

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Drop all traffic between the sides."""
        others = self.nodes[1:]
        return _partition(others[: len(others) // 2], others[len(others) // 2 :])


class BadLinks(InjectedFault):
    """Adds delay and message loss to the links of one node."""

    kind: ClassVar[str] = "links"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the node, the loss rate, the delay and the jitter."""
        facts = {
            "loss": rng.choice((0.0, 0.05, 0.3)),
            "delay_ms": rng.choice((5, 50, 300)),
            "jitter_ms": rng.choice((0, 100)),
        }
        return cls([rng.choice(names)], rng.uniform(1.0, 8.0), facts)

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Degrade the links to and from all peers."""
        return [(self.nodes[0], faults.link_fault(**self.facts))]


class DiskFull(InjectedFault):
    """Makes space allocations on a node's WAL disk fail."""

    kind: ClassVar[str] = "disk-full"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose one node."""
        return cls([rng.choice(names)], rng.uniform(1.0, 6.0))

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Inject the full disk."""
        return [(self.nodes[0], faults.disk_fault(full=True))]


class DiskSlow(InjectedFault):
    """Delays a node's WAL writes and syncs."""

    kind: ClassVar[str] = "disk-slow"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a delay that ranges from a slow disk to a nearly hung one."""
        return cls([rng.choice(names)], rng.uniform(1.0, 6.0), {"delay_ms": rng.choice((5, 50, 500, 2000))})

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Inject the delay."""
        return [(self.nodes[0], faults.disk_fault(delay_ms=self.facts["delay_ms"]))]


class Clock(InjectedFault):
    """Skews the wall clock of one node."""

    kind: ClassVar[str] = "clock"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a clock rate, and an offset within or beyond the maximum clock skew."""
        offset_ms = rng.choice((-60_000, -2_000, -300, 300, 2_000, 60_000, 0))
        return cls(
            [rng.choice(names)],
            rng.uniform(1.0, 8.0),
            {"offset_ms": offset_ms, "rate": rng.choice((0.9, 1.0, 1.1))},
        )

    async def injections(self, target: FaultTarget) -> list[tuple[str, fault_pb2.InjectedFault]]:
        """Inject the offset and the rate."""
        return [(self.nodes[0], faults.clock_fault(**self.facts))]


PROCESS_FAULTS: tuple[type[Fault], ...] = (Kill, KillMinority, KillAll, Pause, Restart)
INJECTED_FAULTS: tuple[type[Fault], ...] = (
    Partition, IsolateLeader, OneWay, Bridge, BadLinks, DiskFull, DiskSlow, DiskFail, Clock
)  # fmt: skip
