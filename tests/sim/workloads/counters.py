"""Sums under faults: whoever was told that something was added finds it in the sum, once.

Each addition to a counter is a power of four of its own, so the sum says of each how often it took effect: a digit 1 is once, a
digit 2 would be twice. Strong and eventual ones, in calls of their own and in transactions over shards, add to the same keys.

Owns: who adds what, what each was told, and the check at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from tests.sim.client import Client
from tests.sim.world import World

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
PLACES = 31
"""Powers of four in a number of 63 bits."""
KEYS_AT_ONCE = 2


@dataclass
class Addition:
    """What was asked for, and what is known of it."""

    key: bytes
    place: int
    how: str
    counts: bool | None = None
    """Whether it took effect; None: nobody said."""

    @property
    def by(self) -> int:
        """The power of four."""
        return int(4**self.place)


class SumWorkload:
    """Clients that add."""

    def __init__(self, world: World, clients: int) -> None:
        """`clients`: how many; 0: nothing is added."""
        self.world = world
        self.additions: list[Addition] = []
        self._rng = world.loop.random("sums")
        self._clients = clients
        self._running = True
        self._tasks = 0
        self._next: dict[int, tuple[int, int]] = dict.fromkeys(range(KEYS_AT_ONCE), (0, 0))
        """For each counter in use: which one it is, and the next place in it."""

    def start(self) -> None:
        """Begins to add."""
        for number in range(self._clients):
            self._tasks += 1
            name = f"a{number + 1}"
            task = self.world.loop.create_task(
                self._run(Client(self.world, name, self.world.loop.random(f"client {name}")))
            )
            task.add_done_callback(self._on_done)

    def _on_done(self, _: object) -> None:
        self._tasks -= 1

    async def stop(self) -> None:
        """Adds nothing new, and waits for the last answers."""
        self._running = False
        while self._tasks and not self.world.violations:
            await self.world.sleep(0.1)

    def _new(self, counter: int, how: str) -> Addition:
        which, place = self._next[counter]
        self._next[counter] = (which, place + 1) if place + 1 < PLACES else (which + 1, 0)
        self.additions.append(Addition(b"%sadded%d.%d" % (self.world.namespace, counter, which), place, how))
        return self.additions[-1]

    async def _run(self, client: Client) -> None:
        rng = client.rng
        while self._running:
            await self.world.sleep(self.world.think_time_factor * rng.expovariate(1 / 0.1))
            if rng.random() < 0.3:
                client.move()
            what = rng.random()
            timeout = rng.choice((0.05, 0.5, 2.0))
            if what < 0.4:
                one = self._new(rng.randrange(KEYS_AT_ONCE), "strong")
                request = kv_pb2.IncrementRequest(key=one.key, by=one.by)
                await self._conclude([one], client.write(request, timeout, rng.choice((1, 2, 5))))
            elif what < 0.8:
                one = self._new(rng.randrange(KEYS_AT_ONCE), "eventual")
                acks = rng.choice((0, 0, 1, 2))
                request = kv_pb2.IncrementRequest(key=one.key, by=one.by, consistency=EVENTUAL, acks=acks)
                await self._conclude([one], client.ask(request, timeout))
            else:
                both = [self._new(counter, "transaction") for counter in range(KEYS_AT_ONCE)]
                txn = kv_pb2.TxnRequest()
                for one in both:
                    txn.then.add(increment=kv_pb2.IncrementRequest(key=one.key, by=one.by))
                await self._conclude(both, client.write(txn, timeout, rng.choice((1, 2, 5))))

    async def _conclude(self, asked: Sequence[Addition], attempt: Any) -> None:
        counts: bool | None = True
        try:
            await attempt
        except KvnodeError as error:
            counts = False if error.definite else None
        for one in asked:
            one.counts = counts
            self.world.counts[f"additions, {one.how}: {counts}"] += 1

    async def check(self) -> None:
        """All are healed and agree: each counter holds what was added."""
        endpoint = self.world.network.endpoint("sums")
        digits: dict[bytes, int] = {}
        for key in dict.fromkeys(one.key for one in self.additions):
            number = await self._read(endpoint, key)
            if number is None:
                return
            digits[key] = number
        has_lost_disk = any(sim.lost for sim in self.world.nodes.values())
        for one in self.additions:
            is_in_doubt = one.counts is None or (one.counts and one.how == "eventual" and has_lost_disk)
            times = digits[one.key] // one.by % 4
            if times not in ((0, 1) if is_in_doubt else (int(bool(one.counts)),)):
                self.world.violate("each addition counts once", f"{one} counted {times} times")
        pairs = [one for one in self.additions if one.how == "transaction"]
        for first, second in zip(pairs[::KEYS_AT_ONCE], pairs[1::KEYS_AT_ONCE], strict=True):
            if digits[first.key] // first.by % 4 != digits[second.key] // second.by % 4:
                self.world.violate("a transaction adds to all its keys or to none", f"{first} and {second}")

    async def _read(self, endpoint: Any, key: bytes) -> int | None:
        nodes = [sim.name for sim in self.world.live()]
        last: Exception | None = None
        for _ in range(20):
            try:
                response = await endpoint.forward(self._rng.choice(nodes), kv_pb2.GetRequest(key=key), 2.0, 0)
                return int(response.value or 0)
            except (KvnodeError, PeerUnreachable) as error:
                last = error
                await self.world.sleep(0.2)
        self.world.violate("progress", f"nobody reads {key!r}: {last}")
        return None
