"""Workload that checks SDK watches and mirrors under faults (invariants 17 and 18).

Watches consume at random speeds and are resumed on new clients. After each step, a watch's resume token gives
its position in each shard. The watch must have delivered exactly the writes between its previous position and
the new one, according to the invariant checker's list of all writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, NamedTuple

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
Position = tuple[int, float]
"""A position in a shard's events: a log index and an ordinal within that entry."""


class Cursor(NamedTuple):
    """The writes that were applied up to `applied`, and those whose transactions voted up to `voted`."""

    applied: Position
    voted: Position = (0, 0)

    @classmethod
    def of(cls, token: kv_pb2.SessionPosition) -> Cursor:
        """Return the writes that a resume token covers."""
        return cls(
            (token.revision, token.ordinal or math.inf), (token.voted, token.voted_ordinal or math.inf)
        )

    def covers(self, write: Written) -> bool:
        return write[:2] <= self.applied or (write.revision, write.ordinal) <= self.voted


def between(world: World, shard: Shard, since: Cursor, until: Cursor) -> list[Written]:
    """Return the shard's writes that `until` covers and `since` does not, in the order of their entries."""
    written = world.checker.written.get(shard, [])
    first, last = (bisect_right(written, at.applied, key=lambda write: write[:2]) for at in (since, until))
    candidates = written[first:] if until.voted[0] else written[first:last]
    return [write for write in candidates if until.covers(write) and not since.covers(write)]


def state_at(world: World, shard: Shard, at: Cursor) -> dict[bytes, bytes]:
    """Return the shard's keys and values at a cursor."""
    writes = between(world, shard, Cursor((0, 0)), at)
    last = {write.key: write for write in writes if write.kind != "superseded"}
    return {key: write.value for key, write in last.items() if write.kind == "put"}


def positions_in(world: World, token: bytes) -> dict[Shard, kv_pb2.SessionPosition]:
    """Return a token's latest position for the keys of each final shard."""
    found: dict[Shard, kv_pb2.SessionPosition] = {}
    for position in kv_pb2.SessionToken.FromString(token).positions:
        for shard in world.final_shards_in(position.shard, position.shards or world.config.cluster.shards):
            if shard not in found or Cursor.of(position).applied >= Cursor.of(found[shard]).applied:
                found[shard] = position
    return found


def newest(world: World) -> dict[Shard, int]:
    """Return the log index of each shard's latest write."""
    return {shard: written[-1].place for shard, written in world.checker.written.items()}


class Consumer:
    """The checker of one watch, which follows the watch when it is resumed on another client."""

    def __init__(self, world: World, client: SdkClient, prefers_tentative: bool) -> None:
        rng = client.rng
        self._world = world
        self._name = client.name
        self._key = rng.choice((None, None, None, b"s0", b"m1"))
        self._prefix = rng.choice(PREFIXES)
        consistencies: tuple[str, ...] = ("strong", "strong", "eventual")
        if prefers_tentative and rng.random() < 0.5:
            self._key = None
            self._prefix = b""
            consistencies = ("eventual",)
        self.options: dict[str, Any] = {"key": self._key} if self._key else {"prefix": self._prefix}
        self.options |= {name: rng.random() < 0.5 for name in ("snapshot", "include_superseded")}
        self.options |= {"consistency": rng.choice(consistencies), "with_previous": True}
        self._is_eventual = self.options["consistency"] == "eventual"
        self._least = {} if self._is_eventual else newest(world)
        self.at: dict[Shard, Cursor] = {}
        self.syncing: set[Shard] = set()
        self._views: dict[Shard, dict[bytes, bytes]] = {}
        self._operations: set[str] = set()

    def _has(self, key: bytes) -> bool:
        return key == self._key if self._key else key.startswith(self._prefix)

    def _wants(self, write: Written) -> bool:
        if write.kind == "superseded":
            return self._has(write.key) and (self._is_eventual or self.options["include_superseded"])
        return self._has(write.key) and (
            write.kind == "put" or write.before is not None or (self._is_eventual and write.is_eventual)
        )

    def _state(self, shard: Shard, at: Cursor) -> dict[bytes, bytes]:
        return {key: value for key, value in state_at(self._world, shard, at).items() if self._has(key)}

    def _require(self, holds: bool, rule: str, what: object) -> None:
        if not holds:
            self._world.violate(rule, f"{self._name}, {self.options}: {str(what)[:900]}")

    def on_step(self, delivered: Change | Resync | None, token: bytes) -> None:
        """Check one delivered event, or None for no event, against the watch's new resume token."""
        if delivered is not None:
            self._take(delivered)
        for shard, position in positions_in(self._world, token).items():
            if self._key and shard != shard_of(self._key, self._world.final_shards):
                continue
            at = Cursor.of(position)
            is_syncing = position.HasField("synced")
            mine = delivered if delivered is not None and shard in self._shards_of(delivered) else None
            if shard not in self.at:
                self._require(
                    position.revision >= self._least.get(shard, 0),
                    "a strong watch begins behind what was answered",
                    position,
                )
                self.at[shard], self._views[shard] = (
                    at,
                    {} if self.options["snapshot"] else self._state(shard, at),
                )
            taken_back = list(filter(self._wants, between(self._world, shard, at, self.at[shard])))
            self._require(
                at.applied >= self.at[shard].applied and not taken_back,
                "a watch never goes back",
                (position, self.at[shard]),
            )
            if not is_syncing and not isinstance(mine, Resync):
                self._check_delivered(shard, at, mine)
            if is_syncing:
                self.syncing.add(shard)
            elif shard in self.syncing or isinstance(mine, Resync):
                self.syncing.discard(shard)
                wrong = self._views[shard].items() ^ self._state(shard, at).items()
                self._require(not wrong, STATE, (position, sorted(wrong)))
            self.at[shard] = at

    def _shards_of(self, delivered: Change | Resync) -> Sequence[Shard]:
        if isinstance(delivered, Resync):
            return self._world.final_shards_in(delivered.shard, delivered.shards)
        return [shard_of(delivered.key, self._world.final_shards)]

    def _check_delivered(self, shard: Shard, at: Cursor, change: Change | None) -> None:
        expected = [write for write in between(self._world, shard, self.at[shard], at) if self._wants(write)]
        delivered = []
        if change is not None and change.revision:
            delivered.append(
                (
                    change.revision,
                    change.kind,
                    change.key,
                    change.value,
                    change.previous and change.previous.value,
                )
            )
            whole = Cursor((change.revision, math.inf), (change.revision, math.inf))
            rest = [
                write
                for write in between(self._world, shard, at, whole)
                if self._wants(write) and write.revision == change.revision
            ]
            # Before the last split, the rest may also be in other final shards.
            is_final = self._world.shards_at(change.revision) == self._world.final_shards
            is_together = change.txn_continues == bool(rest) or (change.txn_continues and not is_final)
            self._require(is_together, "an entry's events come together", change)
        self._require(
            delivered == [(write.revision, *write[2:6]) for write in expected],
            ONCE,
            f"shard {shard} up to {at}: delivered {delivered}, expected {expected}",
        )

    def _take(self, delivered: Change | Resync) -> None:
        world = self._world
        if isinstance(delivered, Resync):
            world.counts["watch resyncs"] += 1
            for shard, view in self._views.items():
                self._views[shard] = {key: value for key, value in view.items() if not delivered.is_gone(key)}
            return
        view = self._views[self._shards_of(delivered)[0]]
        world.counts[
            "watch events, tentative" if delivered.kv.tentative else f"watch events, {delivered.cause}"
        ] += 1
        if delivered.kv.tentative:
            self._require(
                delivered.operation_id not in self._operations,
                "a tentative write comes once, before its fate",
                delivered,
            )
            shard, origin, sequence = parse_operation_id(delivered.operation_id)
            disks = [disk for sim in world.nodes.values() for disk in sim.all_durable]
            is_durable = any(sequence in disk.shard(shard).eventual.get(origin, {}) for disk in disks)
            self._require(
                is_durable or delivered.operation_id in world.checker.stamps,
                "a tentative event is durable",
                delivered,
            )
        elif delivered.kind == "put":
            view[delivered.key] = delivered.value
        elif delivered.kind == "delete":
            view.pop(delivered.key, None)
        self._operations.add(delivered.operation_id)


class Watchers:
    """A workload of clients that run watches or a mirror, and one writer."""

    def __init__(self, world: World, clients: int, resume_probability: float = 0.0) -> None:
        """Create a workload with `clients` watching clients. The first one runs a mirror.

        `resume_probability` applies after each row of a snapshot and after each tentative event.
        """
        self._resume_probability = resume_probability
        self._world = world
        self._clients = clients
        self._tasks: list[asyncio.Task[None]] = []
        self._writer: asyncio.Task[None] | None = None
        self._writes = True
        self._goal: dict[Shard, int] | None = None
        """The log index that every watch must reach in each shard. It is set by `stop`."""

    def start(self) -> None:
        """Start the writer and the watching clients."""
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
        """Rewrite many keys continuously, so that writes race with the watches' initial snapshots."""
        await self._reconnect(client)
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
        """Stop the writer. The watches keep running."""
        self._writes = False
        if self._writer is not None:
            await self._writer

    async def stop(self, within: float) -> None:
        """Check that every watch reaches the last write, even one that its filter excludes.

        Call this after the cluster has healed and converged.
        """
        self._goal = newest(self._world)
        if self._tasks and not self._world.violations:
            done, late = await asyncio.wait(self._tasks, timeout=within)
            for task in done:
                task.result()
            if late:
                self._world.violate(
                    "watches catch up", f"{sorted(task.get_name() for task in late)} are not at {self._goal}"
                )

    async def _reconnect(self, client: SdkClient) -> None:
        """Reconnect the client. Half of the time it then watches on any node, as behind a load balancer."""
        client.enter()
        addresses = list(self._world.config.cluster.members.values())
        await client.reconnect(addresses)
        if client.rng.random() < 0.5:
            anywhere = dict.fromkeys(client.rng.sample(addresses, len(addresses)), False)
            client.kv._context.streams.multiplexer._nodes_of = lambda shard: anywhere

    async def _watch(self, client: SdkClient) -> None:
        consumer = Consumer(self._world, client, prefers_tentative=bool(self._resume_probability))
        token = b""
        is_done = False
        while not is_done:
            await self._reconnect(client)
            if client.rng.random() < 0.5 and self._goal is None:
                consumer = Consumer(self._world, client, prefers_tentative=bool(self._resume_probability))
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
        """Consume the watch for a random time. Return True if it has reached the final write."""
        rng = client.rng
        loop = self._world.loop
        durations_s = (0.3, 1.0) if self._resume_probability else (0.1, 0.3, 1.0, 3.0, 10.0, math.inf)
        until = loop.now + rng.choice(durations_s)
        pause_chance = rng.choice((0.0, 0.0, 0.01, 0.1))
        consumer.on_step(None, watch.resume_token)
        while (
            self._goal is None
            or consumer.syncing
            or any(at.applied < (self._goal.get(s, 0), math.inf) for s, at in consumer.at.items())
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
                await self._read_after(client, change, watch.resume_token)
            if loop.now > until or (
                isinstance(change, Change)
                and change.txn_continues
                and until < math.inf
                and rng.random() < 0.1
            ):
                return False
            is_unsettled = isinstance(change, Change) and (consumer.syncing or change.kv.tentative)
            if is_unsettled and self._resume_probability and rng.random() < self._resume_probability:
                self._world.counts["watches interrupted in a snapshot or after a tentative event"] += 1
                return False
            if rng.random() < pause_chance:
                await self._world.sleep(rng.expovariate(1 / 0.5))
        return True

    async def _read_after(self, client: SdkClient, change: Change, token: bytes) -> None:
        try:
            read = await client.kv.session(token).get_result(change.key, timeout=0.5)
        except KvError:
            return
        if read.served.revision < change.revision:
            self._world.violate("a read with an event's token is not older", f"{read} after {change}")

    async def _mirror(self, client: SdkClient) -> None:
        prefix = client.rng.choice(PREFIXES[:3])
        while True:
            await self._reconnect(client)
            try:
                mirror = await client.kv.mirror(prefix).open()
                break
            except KvError as error:
                client.translated(error, prefix)
        while not self._check_mirror(mirror, prefix):
            await self._world.sleep(0.25)
        await client.kv.close()

    def _check_mirror(self, mirror: AsyncMirror, prefix: bytes) -> bool:
        """Check that each shard of the mirror equals the state at one log index. Return True at the goal."""
        world = self._world
        is_done = self._goal is not None
        token = b"".join(feed.token for feed in mirror._shard_watches.values())
        for shard, at in positions_in(world, token).items():
            index = at.synced if at.HasField("synced") else at.revision - bool(at.ordinal)
            votes = [at.voted - bool(at.voted_ordinal)]
            if at.HasField("synced"):  # The token does not tell which transactions the mirror had received.
                writes = world.checker.written.get(shard, [])
                votes = [0, *(write.revision for write in writes if write.revision <= index < write.place)]
            states = [state_at(world, shard, Cursor((index, math.inf), (vote, math.inf))) for vote in votes]
            allowed = [{key: value for key, value in one.items() if key.startswith(prefix)} for one in states]
            actual = {
                key: item.value for key, item in mirror.items() if shard_of(key, world.final_shards) == shard
            }
            if actual not in allowed:
                world.violate(
                    STATE, f"mirror at {at}: {str(sorted(actual.items() ^ allowed[0].items()))[:900]}"
                )
            is_done = is_done and index >= (self._goal or {}).get(shard, 0)
        return is_done
