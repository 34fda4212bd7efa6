"""Tests `kvctl availability` against a known schedule of node faults and against what a client observed.

The assertions compare the order of events. The nodes have long timeouts, so that a busy machine causes no
additional outages.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import kvclient
from kvapi.v1 import cluster_pb2
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_FAILED, NODE_STATE_INACTIVE
from kvcommon.hashing import shard_of
from kvctl.availability.fetch import collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability, Outage, ShardAvailability
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

SHARDS = 4
TIMEOUT_MS_MAX = STABLE_LEADERS["failure_detection.timeout_ms_max"]
TICK_MS = 50
"""The interval at which a node records events and samples its own state."""
PROBE_MS = 50
PROBE_TIMEOUT_MS = 1000


def now_ms() -> float:
    """Return the Unix time in milliseconds. All processes run on one machine and share this clock."""
    return time.time() * 1000


@dataclass
class Fault:
    """A fault of one node, with the earliest and latest times at which it can have begun and ended."""

    what: str
    node: str
    begin: tuple[float, float]
    noticed: float
    """The time by which all other nodes had noticed the fault."""
    end: tuple[float, float]
    led: frozenset[int]
    """The shards that the node led just before the fault."""


class Schedule:
    """Injects faults one at a time and records their times. The cluster recovers fully between faults."""

    def __init__(self, cluster: Playground, prober: Prober) -> None:
        self._cluster = cluster
        self._prober = prober
        self.faults: list[Fault] = []

    async def wait_all_active(self) -> None:
        """Wait until every node sees every node as ACTIVE. A node that has never served cannot fail."""
        await asyncio.to_thread(
            harness.until, self._all_active, what="every node to see every node as ACTIVE"
        )
        await asyncio.to_thread(
            harness.until,
            lambda: all(map(self._records_itself, self._cluster.names)),
            what="every node to be ACTIVE in its own record",
        )

    async def next_victim(self) -> str:
        """Return the node that leads the most shards among those that have had no fault yet."""
        spared = [name for name in self._cluster.names if name not in [fault.node for fault in self.faults]]
        leads = {name: await asyncio.to_thread(self._led, name) for name in spared}
        return max(spared, key=lambda name: len(leads[name]))

    async def kill(self, name: str) -> None:
        """Send SIGKILL to the node, and start it again once the others have noticed."""
        await self._do("kill", name, lambda: self._cluster.kill(name), lambda: self._cluster.start(name))

    async def freeze(self, name: str) -> None:
        """Send SIGSTOP to the node, and SIGCONT once the others have noticed."""
        await self._do("freeze", name, lambda: self._cluster.pause(name), lambda: self._cluster.resume(name))

    async def restart(self, name: str) -> None:
        """Send SIGTERM to the node, and start it again once the others have noticed."""
        await self._do("restart", name, lambda: self._cluster.stop(name), lambda: self._cluster.start(name))

    async def _do(self, what: str, name: str, down: Callable[[], object], up: Callable[[], object]) -> None:
        led = await asyncio.to_thread(self._led, name)
        begun = now_ms()
        await asyncio.to_thread(down)
        is_down = now_ms()
        state = NODE_STATE_INACTIVE if what == "restart" else NODE_STATE_FAILED
        await asyncio.to_thread(harness.until, lambda: self._is_seen(name, state), what=f"{name} {what}")
        noticed = now_ms()
        await self._prober.progress()
        ending = now_ms()
        await asyncio.to_thread(up)
        await asyncio.to_thread(harness.wait_caught_up, self._cluster, name)
        await self.wait_all_active()
        self.faults.append(Fault(what, name, (begun, is_down), noticed, (ending, now_ms()), led))

    def _led(self, name: str) -> frozenset[int]:
        with Admin(self._cluster.endpoints, 30) as admin:
            return frozenset(place.shard for place in admin.topology().shards if place.leader == name)

    def _is_seen(self, name: str, state: int) -> bool:
        return [states[name] for observer, states in self._states().items() if observer != name] == [
            state,
            state,
        ]

    def _all_active(self) -> bool:
        states = self._states()
        return len(states) == 3 and all(set(seen.values()) == {NODE_STATE_ACTIVE} for seen in states.values())

    def _records_itself(self, name: str) -> bool:
        request = cluster_pb2.EventsRequest(node=name, limit=1)
        with Admin([self._cluster.node(name).address], 30) as admin:
            _, answer = admin.any(lambda stub, timeout_s: stub.Events(request, timeout=timeout_s))
        return bool(answer.events[0].to == NODE_STATE_ACTIVE)

    def _states(self) -> dict[str, dict[str, int]]:
        """Return the state of every node as each responding node sees it."""
        running = {node.address: node.name for node in self._cluster.nodes if node.state == "running"}
        request = cluster_pb2.MembersRequest()
        with Admin(list(running), 2) as admin:
            answers = admin.each(
                list(running), lambda stub, timeout_s: stub.Members.future(request, timeout=timeout_s)
            )
        return {
            running[address]: {member.name: member.state for member in answer.members}
            for address, answer in answers.items()
            if isinstance(answer, cluster_pb2.MembersResponse)
        }


@dataclass(frozen=True)
class Put:
    """The start and end of an acknowledged strong write, in Unix milliseconds."""

    began: float
    ended: float


class Prober:
    """Sends a strong put to each shard every 50 ms, without waiting for earlier puts."""

    def __init__(self) -> None:
        self.acked: dict[int, list[Put]] = {}
        self._in_flight: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def running(self, cluster: Playground) -> AsyncIterator[None]:
        """Probe for the duration of the block, which starts once every shard has acknowledged a put."""
        keys: dict[int, bytes] = {}
        for number in itertools.count():
            key = b"probe/%d" % number
            keys.setdefault(shard_of(key, SHARDS), key)
            if len(keys) == SHARDS:
                break
        self.acked = {shard: [] for shard in keys}
        async with harness.connect(cluster) as client:
            prober = asyncio.create_task(self._probe(client, keys))
            try:
                await self.progress()
                yield
            finally:
                prober.cancel()
                await asyncio.gather(prober, *self._in_flight, return_exceptions=True)

    async def progress(self) -> None:
        """Wait until every shard has acknowledged a put that began after this call."""
        moment = now_ms()
        await harness.eventually(
            lambda: all(any(put.began > moment for put in puts) for puts in self.acked.values()),
            "a put of each shard",
        )

    async def _probe(self, client: kvclient.AsyncClient, keys: dict[int, bytes]) -> None:
        while True:
            for shard, key in keys.items():
                task = asyncio.create_task(self._put(client, shard, key))
                self._in_flight.add(task)
                task.add_done_callback(self._in_flight.discard)
            await asyncio.sleep(PROBE_MS / 1000)

    async def _put(self, client: kvclient.AsyncClient, shard: int, key: bytes) -> None:
        began = now_ms()
        try:
            await client.put(key, b"", timeout=PROBE_TIMEOUT_MS / 1000)
        except kvclient.KvError:
            return
        self.acked[shard].append(Put(began, now_ms()))


async def test_availability_matches_injected_faults_and_client_observations() -> None:
    """One node is killed, one is frozen and one is restarted gracefully, all under load.

    Each fault must appear as one outage of the right kind, with a start and an end within the failure
    detector's bounds. No put may succeed while its shard is reported as leaderless.
    """
    with start_cluster(settings=STABLE_LEADERS, shards=SHARDS) as cluster:
        prober = Prober()
        schedule = Schedule(cluster, prober)
        await schedule.wait_all_active()
        began = now_ms()
        async with prober.running(cluster):
            await schedule.kill(await schedule.next_victim())
            await schedule.freeze(await schedule.next_victim())
            await schedule.restart(await schedule.next_victim())
            await prober.progress()
        with Admin(cluster.endpoints, 30) as admin:
            collected = await asyncio.to_thread(collect, admin)
        whole = availability(collected.answers, collected.missing, collected.replicas)
        found = availability(collected.answers, collected.missing, collected.replicas, (int(began), None))
    print_comparison(found, schedule, prober)
    assert not found.missing
    assert [node.state for node in found.nodes] == ["ACTIVE"] * 3
    for fault in schedule.faults:
        assert_node_agrees(whole, fault, began)
    for shard in found.shards:
        assert_shard_agrees(shard, schedule.faults, prober)
    assert_system_agrees(found)


def assert_node_agrees(found: Availability, fault: Fault, began: float) -> None:
    """Assert that the node has exactly one outage, whose kind and times match the fault."""
    node = next(node for node in found.nodes if node.name == fault.node)
    (outage,) = node.outages
    planned = fault.what == "restart"
    assert (node.figures.failures, node.figures.stops, outage.planned) == (
        (0, 1, True) if planned else (1, 0, False)
    )
    # An unplanned outage starts at the last message received from the node, which is at most the maximum
    # failure timeout before the fault. A node records a planned stop itself, in whole milliseconds.
    assert fault.begin[0] - (1 if planned else TIMEOUT_MS_MAX) <= outage.interval.from_ms <= fault.noticed
    if fault.what == "freeze":
        # The silence that revealed the frozen node is part of the outage.
        (silence_ms,) = re.findall(r"silent for (\d+) ms", outage.reason)
        assert outage.interval.from_ms <= fault.noticed - int(silence_ms) + TICK_MS
    # The outage ends after the node was started, and before the test saw it as ACTIVE on all nodes.
    assert fault.end[0] - 1 <= outage.interval.to_ms <= fault.end[1]
    # With one outage, MTTR is its duration and MTTF is the rest of the observed time.
    figures = node.figures
    assert figures.down_ms == outage.interval.ms
    # Until a node has recorded itself as ACTIVE, its only witness may be the first victim, whose last second
    # does not count. Its state can therefore be unknown for a moment, but only before the test `began`.
    assert node.observed[-1].from_ms <= began
    assert node.observed[-1].to_ms == found.window.to_ms
    observed_ms = sum(interval.ms for interval in node.observed)
    assert figures.up_ms + figures.down_ms == observed_ms
    assert figures.uptime_share == (observed_ms - outage.interval.ms) / observed_ms
    assert (figures.mttf_ms, figures.mttr_ms) == (
        (None, None) if planned else (figures.up_ms, outage.interval.ms)
    )


def assert_shard_agrees(shard: ShardAvailability, faults: list[Fault], prober: Prober) -> None:
    """Assert that the shard failed only when its leader did, and that no put succeeded during an outage."""
    puts = sorted(prober.acked[shard.shard], key=lambda put: put.ended)
    failures = [outage for outage in shard.outages if not outage.planned]
    causes = [fault for fault in faults if shard.shard in fault.led and fault.what != "restart"]
    assert len(failures) == len(causes), f"shard {shard.shard}: {failures}, {causes}"
    for outage, fault in zip(failures, causes, strict=True):
        assert fault.begin[0] - TIMEOUT_MS_MAX <= outage.interval.from_ms <= fault.noticed
        # The outage is not overstated: no put sent after the leader died was acknowledged before it ended.
        early = [put for put in puts if put.began > fault.begin[1] and put.ended < outage.interval.to_ms]
        assert not early, (
            f"shard {shard.shard} had no leader in {outage.interval}, and acknowledged {early[0]}"
        )
        assert puts[0].ended < outage.interval.to_ms < puts[-1].began
    for outage in shard.outages:
        if outage.planned:
            # Neither leader serves writes between the start of the transfer and the new leader's first
            # commit.
            within = [
                put
                for put in puts
                if put.began > outage.interval.from_ms and put.ended < outage.interval.to_ms
            ]
            assert not within, (
                f"shard {shard.shard} changed its leader in {outage.interval}, but acknowledged {within[0]}"
            )


def assert_system_agrees(found: Availability) -> None:
    """Assert that the system is reported as down whenever any shard is."""
    outages = [outage for shard in found.shards for outage in shard.outages]
    assert sum(o.interval.ms for o in found.system.outages) <= sum(o.interval.ms for o in outages)
    assert all(any(_covers(system, outage) for system in found.system.outages) for outage in outages)
    assert found.system.figures.down_ms == sum(outage.interval.ms for outage in found.system.outages)


def _covers(outer: Outage, inner: Outage) -> bool:
    return outer.interval.from_ms <= inner.interval.from_ms and inner.interval.to_ms <= outer.interval.to_ms


def print_comparison(found: Availability, schedule: Schedule, prober: Prober) -> None:
    """Print the reported outages next to the measured ones, to help diagnose a failure."""
    for fault in schedule.faults:
        node = next(node for node in found.nodes if node.name == fault.node)
        for outage in node.outages:
            begin = outage.interval.from_ms - fault.begin[1]
            end = outage.interval.to_ms - fault.end[0]
            most = fault.end[1] - fault.end[0]
            print(
                f"{fault.what} {fault.node}: began {begin:+.0f} ms, ended {end:+.0f} ms of {most:.0f}; "
                f"{outage.reason}"
            )
    for shard in found.shards:
        ended = sorted(put.ended for put in prober.acked[shard.shard])
        for outage in shard.outages:
            span = outage.interval
            pairs = [
                pair
                for pair in itertools.pairwise(ended)
                if pair[1] >= span.from_ms and pair[0] <= span.to_ms
            ]
            gap_ms = max((later - earlier for earlier, later in pairs), default=0.0)
            print(
                f"shard {shard.shard}: {span.ms} ms without a leader, {gap_ms:.0f} ms for clients; "
                f"{outage.reason}"
            )
