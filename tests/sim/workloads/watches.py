"""Watches and mirrors under faults, through the SDK, against the witness's list of all writes (invariants 17 and 18).

Owns: who watches what, how slowly, when it goes on in another client, and the checks. After each step a watch's token says
where it is in each shard: it must have told exactly the writes between there and where it was before.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from bisect import bisect_right
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import AsyncMirror, AsyncWatch, Change, Delete, KvError, Put, Resync
from kvcommon.hashing import shard_of
from kvnode.shard.superseded import parse_operation_id
from kvnode.types import Shard
from tests.sim.invariant_checker import Written
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World

ONCE = "a watch tells each event once and in order"
STATE = "rows and events add up to the shard's state"
PREFIXES = (b"", b"w", b"m", b"", b"w", b"w1", b"p", b"quiet")
At = tuple[int, float]
"""A place and an ordinal."""


def between(world: World, shard: Shard, since: At, until: At) -> list[Written]:
    """The writes behind one position, up to another."""
    written = world.witness.written.get(shard, [])
    first, last = (bisect_right(written, at, key=lambda one: one[:2]) for at in (since, until))
    return written[first:last]


def state_at(world: World, shard: Shard, at: At) -> dict[bytes, bytes]:
    """What the shard's keys held there."""
    last = {one.key: one for one in between(world, shard, (0, 0), at) if one.kind != "superseded"}
    return {key: one.value for key, one in last.items() if one.kind == "put"}


def newest(world: World) -> dict[Shard, int]:
    """The place of each shard's latest write."""
    return {shard: written[-1].place for shard, written in world.witness.written.items()}


class Consumer:
    """One watch's life, over all the clients that carry it."""

    def __init__(self, world: World, client: SdkClient) -> None:
        rng = client.rng
        self._world = world
        self._name = client.name
        self._key = rng.choice((None, None, None, b"s0", b"m1"))
        self._prefix = rng.choice(PREFIXES)
        self.options: dict[str, Any] = {"key": self._key} if self._key else {"prefix": self._prefix}
        self.options |= {name: rng.random() < 0.5 for name in ("snapshot", "include_superseded")}
        self.options |= {"consistency": rng.choice(("strong", "strong", "eventual")), "with_previous": True}
        self._is_eventual = self.options["consistency"] == "eventual"
        self._least = {} if self._is_eventual else newest(world)
        self.at: dict[Shard, At] = {}
        self.syncing: set[Shard] = set()
        self._views: dict[Shard, dict[bytes, bytes]] = {}
        self._operations: set[str] = set()

    def _has(self, key: bytes) -> bool:
        return key == self._key if self._key else key.startswith(self._prefix)

    def _wants(self, one: Written) -> bool:
        if one.kind == "superseded":
            return self._has(one.key) and (self._is_eventual or self.options["include_superseded"])
        return self._has(one.key) and (
            one.kind == "put" or one.before is not None or (self._is_eventual and one.is_eventual)
        )

    def _state(self, shard: Shard, at: At) -> dict[bytes, bytes]:
        return {key: value for key, value in state_at(self._world, shard, at).items() if self._has(key)}

    def _demand(self, holds: bool, rule: str, what: object) -> None:
        if not holds:
            self._world.violate(rule, f"{self._name}, {self.options}: {str(what)[:900]}")

    def on_step(self, told: Change | Resync | None, token: bytes) -> None:
        """The watch has told this, and has that token now."""
        if told is not None:
            self._take(told)
        for position in kv_pb2.SessionToken.FromString(token).positions:
            shard = position.shard
            at = (position.revision, position.ordinal or math.inf)
            is_syncing = position.HasField("synced")
            mine = told if told is not None and told.shard == shard else None
            if shard not in self.at:
                self._demand(
                    at[0] >= self._least.get(shard, 0),
                    "a strong watch begins behind what was answered",
                    position,
                )
                self.at[shard], self._views[shard] = (
                    at,
                    {} if self.options["snapshot"] else self._state(shard, at),
                )
            self._demand(at >= self.at[shard], "a watch never goes back", (position, self.at[shard]))
            if not is_syncing and not isinstance(mine, Resync):
                self._check_told(shard, at, mine)
            if is_syncing:
                self.syncing.add(shard)
            elif shard in self.syncing or isinstance(mine, Resync):
                self.syncing.discard(shard)
                wrong = self._views[shard].items() ^ self._state(shard, at).items()
                self._demand(not wrong, STATE, (position, sorted(wrong)))
            self.at[shard] = at

    def _check_told(self, shard: Shard, at: At, change: Change | None) -> None:
        due = [one for one in between(self._world, shard, self.at[shard], at) if self._wants(one)]
        told = []
        if change is not None and change.revision:
            told.append(
                (
                    change.revision,
                    change.kind,
                    change.key,
                    change.value,
                    change.previous and change.previous.value,
                )
            )
            rest = [
                one
                for one in between(self._world, shard, at, (change.revision, math.inf))
                if self._wants(one)
            ]
            self._demand(change.txn_continues == bool(rest), "an entry's events come together", change)
        self._demand(
            told == [(one.place, *one[2:6]) for one in due],
            ONCE,
            f"shard {shard} up to {at}: {told}, not {due}",
        )

    def _take(self, told: Change | Resync) -> None:
        world = self._world
        view = self._views[told.shard]
        if isinstance(told, Resync):
            world.counts["watch resyncs"] += 1
            self._views[told.shard] = {key: value for key, value in view.items() if not told.is_gone(key)}
            return
        world.counts["watch events, tentative" if told.kv.tentative else f"watch events, {told.cause}"] += 1
        if told.kv.tentative:
            self._demand(
                told.operation_id not in self._operations,
                "a tentative write comes once, before its fate",
                told,
            )
            shard, origin, sequence = parse_operation_id(told.operation_id)
            disks = [disk for sim in world.nodes.values() for disk in sim.all_durable]
            is_durable = any(sequence in disk.shard(shard).eventual.get(origin, {}) for disk in disks)
            self._demand(
                is_durable or told.operation_id in world.witness.stamps, "a tentative event is durable", told
            )
        elif told.kind == "put":
            view[told.key] = told.value
        elif told.kind == "delete":
            view.pop(told.key, None)
        self._operations.add(told.operation_id)


class Watchers:
    """Clients that watch."""

    def __init__(self, world: World, clients: int) -> None:
        """`clients`: how many; the first has a mirror."""
        self._world = world
        self._clients = clients
        self._tasks: list[asyncio.Task[None]] = []
        self._writer: asyncio.Task[None] | None = None
        self._writes = True
        self._goal: dict[Shard, int] | None = None
        """In the end: where all must get."""

    def start(self) -> None:
        """Begins to watch."""
        if self._clients:
            self._writer = self._world.loop.create_task(
                self._write(SdkClient(self._world, "w0", self._world.loop.random("w0")))
            )
        for number in range(self._clients):
            name = f"w{number + 1}"
            client = SdkClient(self._world, name, self._world.loop.random(f"client {name}"))
            self._tasks.append(
                self._world.loop.create_task((self._watch if number else self._mirror)(client), name=name)
            )

    async def _write(self, client: SdkClient) -> None:
        """Besides the other workloads: many keys that change all the time, so that snapshots are overtaken."""
        await self._anew(client)
        rng = client.rng
        numbers = itertools.count()
        while self._writes:
            tag = rng.randrange(3)
            keys = [f"w{number}{{{tag}}}" for number in rng.sample(range(20), rng.randint(1, 4))]
            writes = [Delete(key) if rng.random() < 0.2 else Put(key, f"w{next(numbers)}") for key in keys]
            with contextlib.suppress(KvError):
                await client.kv.txn().then(*writes).commit(timeout=0.5)
            await self._world.sleep(self._world.think_time_factor * rng.expovariate(1 / 0.02))
        await client.kv.close()

    async def stop_writing(self) -> None:
        """Watches go on."""
        self._writes = False
        if self._writer is not None:
            await self._writer

    async def stop(self, within: float) -> None:
        """All are healed and agree: every watch gets to the last write, also one that it does not concern."""
        self._goal = newest(self._world)
        if self._tasks and not self._world.violations:
            done, late = await asyncio.wait(self._tasks, timeout=within)
            for task in done:
                task.result()
            if late:
                self._world.violate(
                    "watches catch up", f"{sorted(task.get_name() for task in late)} are not at {self._goal}"
                )

    async def _anew(self, client: SdkClient) -> None:
        """Another SDK client, which knows all machines; some watch anywhere, as through a load balancer."""
        client.enter()
        addresses = list(self._world.config.cluster.members.values())
        await client.reconnect(addresses)
        if client.rng.random() < 0.5:
            anywhere = dict.fromkeys(client.rng.sample(addresses, len(addresses)), False)
            client.kv._context.streams.multiplexer._nodes_of = lambda shard: anywhere

    async def _watch(self, client: SdkClient) -> None:
        consumer = Consumer(self._world, client)
        token = b""
        is_done = False
        while not is_done:
            await self._anew(client)
            if client.rng.random() < 0.5 and self._goal is None:
                consumer = Consumer(self._world, client)
                token = b""
            try:
                watch = await client.kv.watch(**consumer.options, resume_token=token).open()
            except KvError as error:
                client.translated(error, consumer.options)
                continue
            is_done = await self._consume(client, consumer, watch)
            token = watch.resume_token
        await client.kv.close()

    async def _consume(self, client: SdkClient, consumer: Consumer, watch: AsyncWatch) -> bool:
        """For a while; True: to the end."""
        rng = client.rng
        loop = self._world.loop
        until = loop.now + rng.choice((0.1, 0.3, 1.0, 3.0, 10.0, math.inf))
        naps = rng.choice((0.0, 0.0, 0.01, 0.1))
        consumer.on_step(None, watch.resume_token)
        while (
            self._goal is None
            or consumer.syncing
            or any(at < (self._goal.get(s, 0), math.inf) for s, at in consumer.at.items())
        ):
            change = await watch.next(wait_timeout=0.3)
            consumer.on_step(change, watch.resume_token)
            if self._goal is not None:
                continue
            if (
                isinstance(change, Change)
                and change.revision
                and change.kind == "put"
                and rng.random() < 0.02
            ):
                await self._read_behind(client, change, watch.resume_token)
            if loop.now > until or (
                isinstance(change, Change)
                and change.txn_continues
                and until < math.inf
                and rng.random() < 0.1
            ):
                return False
            if rng.random() < naps:
                await self._world.sleep(rng.expovariate(1 / 0.5))
        return True

    async def _read_behind(self, client: SdkClient, change: Change, token: bytes) -> None:
        try:
            read = await client.kv.session(token).get_result(change.key, timeout=0.5)
        except KvError:
            return
        if read.served.revision < change.revision:
            self._world.violate("a read with an event's token is not older", f"{read} behind {change}")

    async def _mirror(self, client: SdkClient) -> None:
        prefix = client.rng.choice(PREFIXES[:3])
        while True:
            await self._anew(client)
            try:
                mirror = await client.kv.mirror(prefix).open()
                break
            except KvError as error:
                client.translated(error, prefix)
        while not self._check_mirror(mirror, prefix):
            await self._world.sleep(0.25)
        await client.kv.close()

    def _check_mirror(self, mirror: AsyncMirror, prefix: bytes) -> bool:
        """Each shard of it is the state at one entry. True: at the last."""
        world = self._world
        is_done = self._goal is not None
        for shard, feed in mirror._shard_watches.items():
            (at,) = kv_pb2.SessionToken.FromString(feed.token).positions
            index = at.synced if at.HasField("synced") else at.revision - bool(at.ordinal)
            due = {
                key: value
                for key, value in state_at(world, shard, (index, math.inf)).items()
                if key.startswith(prefix)
            }
            has = {
                key: item.value
                for key, item in mirror.items()
                if shard_of(key, world.config.cluster.shards) == shard
            }
            if has != due:
                world.violate(STATE, f"mirror at {at}: {str(sorted(has.items() ^ due.items()))[:900]}")
            is_done = is_done and index >= (self._goal or {}).get(shard, 0)
        return is_done
