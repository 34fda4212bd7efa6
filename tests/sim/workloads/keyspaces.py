"""Workload for etcd's API (invariants 32 and 33).

The history against which the clients are checked is read from the replicas, after each entry that they apply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc.aio

from kvapi.v1.keyspaces_pb2 import KeyspaceCreate, KeyspaceRequest, KeyspaceRetention
from kvnode.etcd.port import add_methods
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_etcd_backend
from kvnode.shard.replica import Replica
from tests.sim.history import Outcome
from tests.sim.keyspace.calls import WATCH, Call, CallLog
from tests.sim.keyspace.checker import AGREES, check_keyspace
from tests.sim.keyspace.clients import DENIALS, KEYS, Clients, Requester, Watcher
from tests.sim.keyspace.model import KEYSPACE
from tests.sim.keyspace.replicas import Replicas
from tests.sim.keyspace.restores import LostKeyspace, Restore
from tests.sim.machine import SimNode
from tests.sim.sdk_client import SdkClient
from tests.sim.wire import SimulatedChannel
from tests.sim.world import World

REQUESTERS = 6
WATCHERS = 3
SLICE_S = 0.004
RESPONSE_LOSS_PROBABILITY = 0.03
"""The probability that the leader's relay streams break between a write and its response."""


def delay_slices(service: Any, delay_s: float) -> Any:
    """Delay each slice of the large reads of a `KvService`, and return its `LargeReads`."""
    large_reads = service._keyspaces.__self__._large_reads
    large_reads._defer = partial(service.services.driver.loop.call_later, delay_s, large_reads._defer)
    return large_reads


class KeyspaceWorkload:
    """Runs etcd's clients and native writers on one keyspace, which every node serves."""

    def __init__(self, world: World, catch_up_s_max: float, has_faults: Callable[[], bool]) -> None:
        """Install the hooks. Call this before the nodes start."""
        self._world = world
        self._rng = rng = world.loop.random("keyspace")
        self._catch_up_s_max = catch_up_s_max
        self._has_faults = has_faults
        self._is_running = True
        self._watch_round_s = rng.choice((0.001, 0.02, 0.05))
        self.pause_s_mean = 0.05
        self.retention = KeyspaceRetention(
            age_ms=rng.choice((1, 1000)),
            revisions=rng.choice((3, 30, 10_000)),
            size_bytes_max=rng.choice((0, 0, 4096)),
        )
        endpoint = world.network.endpoint("etcd clients")
        channels = [SimulatedChannel(world.network, endpoint, name, name) for name in world.nodes]
        self.clients = Clients(
            KEYSPACE, channels, CallLog(), partial(world.violate, "etcd's clients know each error")
        )
        self._replicas = Replicas(world, self.clients.log, self._maybe_lose_response)
        world.on_serving = self._serve
        world.checker.txn_invariants.values_are_unique = False  # `ignore_value` writes a value again.

    def _serve(self, sim: SimNode, authenticator: Authenticator) -> None:
        assert sim.node is not None
        backend = build_etcd_backend(sim.node, authenticator, KEYSPACE, sim.name)
        add_methods(sim.server, backend)
        tasks: Any = backend.tasks
        start = tasks.start
        # A lock request that is cancelled by the end of the run would start a task that nothing ends.
        tasks.start = lambda work, name: work.close() if self._world.over else start(work, name)
        # Computation takes no virtual time. Without delays, no write would come between two slices of a read,
        # and no compaction would overtake a watch.
        later = self._world.loop.call_later
        delay_slices(sim.node.kv, SLICE_S)
        watches: Any = backend.watches
        watches._serve_streams = partial(
            later, self._watch_round_s, watches.driver.run, watches._serve_streams
        )

    def _maybe_lose_response(self, replica: Replica) -> None:
        """Make the nodes that have forwarded a write retry it, although it was executed."""
        if self._has_faults() and self._rng.random() < RESPONSE_LOSS_PROBABILITY:
            for stream in self._world.network.relays_to(replica.me.node):
                self._world.faults["relay stream broken after a write"] += 1
                stream.abort()

    # ---- Restores ----

    def as_lost(self) -> LostKeyspace:
        """Return what the workload of the next cluster needs."""
        return LostKeyspace(self._replicas.history, self.clients.log.calls, self.clients.numbers)

    def inherit(self, lost: LostKeyspace, backup: bytes) -> None:
        """Continue with the revision and the leases that the clients of a lost cluster know."""
        clients = self.clients
        self._replicas.restore = Restore(lost.history, backup)
        clients.numbers = lost.numbers
        clients.revision = lost.history.revision
        clients.leases += self._replicas.restore.leases
        for call in lost.calls:
            if call.method in ("LeaseGrant", "LeaseRevoke"):  # The backup may or may not have their effect.
                clients.log.end(clients.log.begin("lost", call.method, call.request), Outcome.UNKNOWN)

    # ---- Creating and dropping ----

    async def create(self) -> None:
        """Create the keyspace. Faults would often delay that until most of the run is over."""
        while not await self._try_to_create():
            await self._world.sleep(0.1)

    async def _try_to_create(self, cleaner: Requester | None = None) -> bool:
        """Return True if the keyspace exists. `cleaner` deletes native keys that prevent the creation."""
        error = await self._change(create=KeyspaceCreate(retention=self.retention))
        if cleaner is not None and "has its prefix" in error:
            self.clients.writes_natively = False
            await asyncio.gather(*map(cleaner.delete_natively, KEYS))
        return not error or "already exists" in error

    async def _change(self, **change: Any) -> str:
        """Send an administrative request to a node's own port. Return its error, or "" if it succeeds."""
        send = self._rng.choice(self.clients.channels).unary_unary("/kvapi.v1.Keyspaces/ChangeKeyspace")
        try:
            await send(KeyspaceRequest(keyspace=KEYSPACE, **change).SerializeToString(), timeout=2)
        except grpc.aio.AioRpcError as error:
            return error.details() or error.code().name
        return ""

    async def _drop_repeatedly(self) -> None:
        """Drop the keyspace while the faults last, and create it again."""
        sdk = self._sdk_client("dropper")
        # If the client knew only one node, that node might be removed before the first call.
        await sdk.reconnect(list(self._world.config.cluster.members.values()))
        cleaner = Requester(self.clients, sdk.name, sdk.rng, sdk.kv)
        is_last_round = False
        while not is_last_round:
            await self._world.sleep(self._rng.uniform(0.3, 2.0))
            # A drop with an unknown outcome may take effect late, so the last round only creates.
            is_last_round = not self._has_faults()
            if not is_last_round:
                await self._change(drop={})
            while not await self._try_to_create(cleaner):
                await self._world.sleep(0.05)
            self.clients.writes_natively = True
        await sdk.kv.close()

    # ---- Clients ----

    def start(self) -> None:
        """Start the clients."""
        create_task = self._world.loop.create_task
        self._task = create_task(self._run(), name="keyspace")
        self._drops = (
            create_task(self._drop_repeatedly(), name="drops") if self.clients.may_be_dropped else None
        )

    async def stop(self) -> None:
        """Stop the clients, and require that every watch catches up."""
        if self._drops is not None:
            await self._finish(self._drops, "the dropped keyspace could not be created again")
        self._is_running = False
        await self._finish(self._task, "the keyspace's last read failed, or its watches did not catch up")

    async def _finish(self, task: asyncio.Task[None], problem: str) -> None:
        await asyncio.wait([task], timeout=0 if self._world.violations else self._catch_up_s_max + 30.0)
        if task.done():
            task.result()
        elif not self._world.violations:
            self._world.violate("progress", problem)

    async def _run(self) -> None:
        await asyncio.gather(
            *(self._request(f"e{number + 1}") for number in range(REQUESTERS)),
            *(self._watch(f"ew{number + 1}") for number in range(WATCHERS)),
        )

    def _sdk_client(self, name: str) -> SdkClient:
        sdk = SdkClient(self._world, name, self._world.loop.random(f"client {name}"))
        sdk.enter()
        return sdk

    async def _request(self, name: str) -> None:
        sdk = self._sdk_client(name)
        requester = Requester(self.clients, name, sdk.rng, sdk.kv)
        while self._is_running:
            await self._world.sleep(sdk.rng.expovariate(1 / self.pause_s_mean))
            await requester.step()
        while not await requester.read_all():
            await self._world.sleep(0.1)
        await sdk.kv.close()

    async def _watch(self, name: str) -> None:
        rng = self._world.loop.random(f"client {name}")
        watcher = Watcher(self.clients, name, rng, rng.randint(1, 3))
        while self._is_running:
            await watcher.follow(rng.choice((0.5, 2.0, 6.0)))
        await watcher.catch_up(self._replicas.history.revision)

    def check(self) -> None:
        """Check all calls against the histories."""
        world = self._world
        calls = self.clients.log.calls
        world.counts.update(filter(None, map(_event_of, calls)))
        histories = {history.cluster_id: history for history in self._replicas.histories.values()}
        for call in calls:
            if call.response and call.response.header.cluster_id not in histories:
                world.violate(AGREES, f"no keyspace had this cluster id: {call}")
                return
        for history in histories.values():
            for violation in check_keyspace(history, calls)[:5]:
                world.violate(violation.rule, violation.message)


def _event_of(call: Call) -> str:
    """Return the name under which the summary counts a call, or "" if it does not."""
    response = call.response
    if call.error in DENIALS:
        return "etcd requests denied"
    if call.method != WATCH:
        return f"keyspace {call.method}: {call.outcome}"
    if response is None or response.created:
        return ""
    if response.canceled and response.cancel_reason:
        return "etcd watches ended by a drop"
    if response.canceled:
        return "etcd watches compacted" if response.compact_revision else ""
    return "etcd watch responses" if response.events else "etcd progress notifications"
