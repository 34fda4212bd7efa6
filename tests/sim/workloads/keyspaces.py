"""Workload for etcd's API, and checks of the keyspace's replicas (invariants 32 and 33).

The history against which the clients are checked is read from the replicas, after each entry that they apply.
"""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc.aio

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.keyspaces_pb2 import KeyspaceCreate, KeyspaceRequest, KeyspaceRetention
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvnode.etcd.port import add_methods
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_etcd_backend
from kvnode.shard.keyspace.history import Keyspace
from kvnode.shard.replica import Replica
from kvnode.shard.version import Version
from kvnode.types import Entry, Index, Term
from tests.sim.keyspace.calls import WATCH, Call, CallLog
from tests.sim.keyspace.checker import check_keyspace
from tests.sim.keyspace.clients import Clients, Requester, Watcher
from tests.sim.keyspace.model import NO_GAPS, REPLAYS, KeyspaceHistory, show
from tests.sim.machine import SimNode
from tests.sim.sdk_client import SdkClient
from tests.sim.wire import SimulatedChannel
from tests.sim.world import World

KEYSPACE = "tested"
EQUAL = "a keyspace is equal on all replicas"
REQUESTERS = 6
WATCHERS = 3


class KeyspaceWorkload:
    """Runs etcd's clients and native writers on one keyspace, which every node serves."""

    def __init__(self, world: World, catch_up_s_max: float) -> None:
        """Install the hooks. Call this before the nodes start."""
        self._world = world
        self._rng = world.loop.random("keyspace")
        self._catch_up_s_max = catch_up_s_max
        self._is_running = True
        self._history = KeyspaceHistory()
        self._infos: dict[Index, bytes] = {}
        endpoint = world.network.endpoint("etcd clients")
        channels = [SimulatedChannel(world.network, endpoint, name, name) for name in world.nodes]
        self._clients = Clients(
            KEYSPACE, channels, CallLog(), partial(world.violate, "etcd's clients know each error")
        )
        world.on_serving = self._serve
        world.checker.on_replica = self._watch_replica
        world.checker.txn_invariants.values_are_unique = False  # `ignore_value` writes a value again.

    def _serve(self, sim: SimNode, authenticator: Authenticator) -> None:
        assert sim.node is not None
        backend = build_etcd_backend(sim.node, authenticator, KEYSPACE, sim.name)
        add_methods(sim.server, backend)
        tasks: Any = backend.tasks
        start = tasks.start
        # A lock request that is cancelled by the end of the run would start a task that nothing ends.
        tasks.start = lambda work, name: work.close() if self._world.over else start(work, name)
        # Computation takes no virtual time, so without a delay no write would come between two slices.
        delayed = SimpleNamespace(call_soon=partial(self._world.loop.call_later, 0.004))
        kv: Any = sim.node.kv
        kv._keyspaces.__self__._large_reads._loop = delayed

    # ---- Clients ----

    def start(self) -> None:
        """Start the clients."""
        self._task = self._world.loop.create_task(self._run(), name="keyspace")

    async def stop(self) -> None:
        """Stop the clients, and require that every watch catches up."""
        self._is_running = False
        await asyncio.wait([self._task], timeout=self._catch_up_s_max + 30.0)
        if self._task.done():
            self._task.result()
        else:
            self._world.violate(
                "progress", "the keyspace's last read failed, or its watches did not catch up"
            )

    async def create(self) -> None:
        """Create the keyspace. Faults would often delay that until most of the run is over."""
        rng = self._rng
        retention = KeyspaceRetention(
            age_ms=rng.choice((1, 1000)),
            revisions=rng.choice((3, 30, 10_000)),
            size_bytes_max=rng.choice((0, 0, 4096)),
        )
        while not await _create_keyspace(rng.choice(self._clients.channels), retention):
            await self._world.sleep(0.1)

    async def _run(self) -> None:
        await asyncio.gather(
            *(self._request(f"e{number + 1}") for number in range(REQUESTERS)),
            *(self._watch(f"ew{number + 1}") for number in range(WATCHERS)),
        )

    async def _request(self, name: str) -> None:
        sdk = SdkClient(self._world, name, self._world.loop.random(f"client {name}"))
        sdk.enter()
        requester = Requester(self._clients, name, sdk.rng, sdk.kv)
        while self._is_running:
            await self._world.sleep(sdk.rng.expovariate(1 / 0.1))
            await requester.step()
        while not await requester.read_all():
            await self._world.sleep(0.1)
        await sdk.kv.close()

    async def _watch(self, name: str) -> None:
        rng = self._world.loop.random(f"client {name}")
        watcher = Watcher(self._clients, name, rng, rng.randint(1, 3))
        while self._is_running:
            await watcher.follow(rng.choice((0.5, 2.0, 6.0)))
        await watcher.catch_up(self._history.revision)

    def check(self) -> None:
        """Check all calls against the history."""
        calls = self._clients.log.calls
        self._world.counts.update(filter(None, map(_event_of, calls)))
        for violation in check_keyspace(self._history, calls)[:5]:
            self._world.violate(violation.rule, violation.message)

    # ---- Replicas ----

    def _watch_replica(self, replica: Replica) -> None:
        if replica.shard != shard_of(prefix_of(KEYSPACE), self._world.config.cluster.shards):
            return
        machine = replica.machine
        apply = machine.apply
        installed = replica.on_snapshot_installed

        def apply_and_check(entry: Entry) -> Any:
            keyspace = machine.keyspaces.by_name.get(KEYSPACE)
            revision, size_bytes = (
                (keyspace.info.revision, keyspace.info.history_size_bytes) if keyspace else (1, 0)
            )
            result = apply(entry)
            has_collected = keyspace is not None and keyspace.info.history_size_bytes < size_bytes
            self._world.counts["keyspace history collected"] += has_collected
            self._check_replica(replica, 0 if has_collected else revision + 1)
            return result

        def on_snapshot_installed(index: Index, term: Term) -> None:
            installed(index, term)
            self._check_replica(replica, 0)

        machine.apply = apply_and_check  # type: ignore[method-assign]
        replica.on_snapshot_installed = on_snapshot_installed  # type: ignore[method-assign]
        self._check_replica(replica, 0)

    def _check_replica(self, replica: Replica, first_revision: int) -> None:
        """Check the replica's keys and its history from `first_revision` on, and record new revisions."""
        world = self._world
        history = self._history
        machine = replica.machine
        keyspace = machine.keyspaces.by_name.get(KEYSPACE)
        if keyspace is None or world.violations:
            return
        info = keyspace.info
        where = f"{replica.me.node} at entry {machine.applied}"
        if self._infos.setdefault(machine.applied, info.encode()) != info.encode():
            world.violate(EQUAL, f"{where} has {info}")
        if info.compacted > (history.compactions[-1][1] if history.compactions else 0):
            history.compactions.append((self._clients.log.tick, info.compacted))
        for revision in range(max(first_revision, info.compacted, 2), info.revision + 1):
            events = _stored_events(keyspace, revision)
            if revision > history.revision:
                world.counts["keyspace revisions"] += 1
                for violation in history.append(revision, events):
                    world.violate(violation.rule, f"{where}: {violation.message}")
            elif events != history.events[revision]:
                rule = EQUAL if events else NO_GAPS
                world.violate(rule, f"{where}, revision {revision}: {show(*events) or 'no events'}")
        rows = machine.scan(keyspace.prefix, keyspace.end)
        keys = [_key_value(keyspace, key, version) for key, version in rows if version.value is not None]
        if {kv.key: kv for kv in keys} != history.states.get(info.revision) or info.keys != len(keys):
            world.violate(REPLAYS, f"{where}, revision {info.revision}, {info.keys} keys: {show(*keys)}")


async def _create_keyspace(channel: Any, retention: KeyspaceRetention) -> bool:
    """Try once to create the keyspace through a node's own port. Return True if it exists."""
    request = KeyspaceRequest(keyspace=KEYSPACE, create=KeyspaceCreate(retention=retention))
    try:
        await channel.unary_unary("/kvapi.v1.Keyspaces/ChangeKeyspace")(
            request.SerializeToString(), timeout=2
        )
    except grpc.aio.AioRpcError as error:
        return "already exists" in (error.details() or "")
    return True


def _key_value(keyspace: Keyspace, key: bytes, version: Version) -> pb.EtcdKeyValue:
    return pb.EtcdKeyValue.FromString(keyspace.key_value(key, version).encode())


def _stored_events(keyspace: Keyspace, revision: int) -> list[pb.EtcdEvent]:
    events: list[pb.EtcdEvent] = []
    while (change := keyspace.change(revision, len(events))) is not None:
        new = change.new()
        old = change.old()
        events.append(
            pb.EtcdEvent(
                type=pb.EtcdEvent.DELETE if new.value is None else pb.EtcdEvent.PUT,
                kv=_key_value(keyspace, change.key, new),
                prev_kv=None if old is None else _key_value(keyspace, change.key, old),
            )
        )
    return events


def _event_of(call: Call) -> str:
    """Return the name under which the summary counts a call, or "" if it does not."""
    response = call.response
    if call.method != WATCH:
        return f"keyspace {call.method}: {call.outcome}"
    if response is None or response.created:
        return ""
    if response.canceled:
        return "etcd watches compacted" if response.compact_revision else ""
    return "etcd watch responses" if response.events else "etcd progress notifications"
