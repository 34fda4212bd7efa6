"""Workload that checks that every acknowledged increment is counted exactly once under faults.

Each increment of a counter adds a different power of four, so each base-4 digit of the sum shows how often
that increment took effect. Strong increments, eventual increments and cross-shard transactions all add to the
same keys.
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
DIGITS = 31
"""The number of base-4 digits that fit in 63 bits."""
KEYS_AT_ONCE = 2


@dataclass
class Addition:
    """One increment and its known outcome."""

    key: bytes
    digit: int
    how: str
    counts: bool | None = None
    """True if the increment took effect, False if it definitely did not, and None if unknown."""

    @property
    def by(self) -> int:
        """The amount added, which is a power of four."""
        return int(4**self.digit)


class SumWorkload:
    """A workload whose clients increment counters and that checks the final sums."""

    def __init__(self, world: World, clients: int) -> None:
        """Create a workload with `clients` concurrent clients. With 0 clients it does nothing."""
        self.world = world
        self.additions: list[Addition] = []
        self._rng = world.loop.random("sums")
        self._clients = clients
        self._running = True
        self._tasks = 0
        self._next: dict[int, tuple[int, int]] = dict.fromkeys(range(KEYS_AT_ONCE), (0, 0))
        """For each counter slot, the number of its current key and that key's next unused digit."""

    def start(self) -> None:
        """Start the clients."""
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
        """Stop the clients and wait for the requests in flight."""
        self._running = False
        while self._tasks and not self.world.violations:
            await self.world.sleep(0.1)

    def _new(self, counter: int, how: str) -> Addition:
        which, digit = self._next[counter]
        self._next[counter] = (which, digit + 1) if digit + 1 < DIGITS else (which + 1, 0)
        self.additions.append(Addition(b"%sadded%d.%d" % (self.world.namespace, counter, which), digit, how))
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
                addition = self._new(rng.randrange(KEYS_AT_ONCE), "strong")
                request = kv_pb2.IncrementRequest(key=addition.key, by=addition.by)
                await self._record_outcome([addition], client.write(request, timeout, rng.choice((1, 2, 5))))
            elif what < 0.8:
                addition = self._new(rng.randrange(KEYS_AT_ONCE), "eventual")
                acks = rng.choice((0, 0, 1, 2))
                request = kv_pb2.IncrementRequest(
                    key=addition.key, by=addition.by, consistency=EVENTUAL, acks=acks
                )
                await self._record_outcome([addition], client.ask(request, timeout))
            else:
                both = [self._new(counter, "transaction") for counter in range(KEYS_AT_ONCE)]
                txn = kv_pb2.TxnRequest()
                for addition in both:
                    txn.then.add(increment=kv_pb2.IncrementRequest(key=addition.key, by=addition.by))
                await self._record_outcome(both, client.write(txn, timeout, rng.choice((1, 2, 5))))

    async def _record_outcome(self, additions: Sequence[Addition], attempt: Any) -> None:
        counts: bool | None = True
        try:
            await attempt
        except KvnodeError as error:
            counts = False if error.definite else None
        for addition in additions:
            addition.counts = counts
            self.world.counts[f"additions, {addition.how}: {counts}"] += 1

    async def check(self) -> None:
        """Check each counter against the recorded increments. Call this after the cluster has converged."""
        endpoint = self.world.network.endpoint("sums")
        digits: dict[bytes, int] = {}
        for key in dict.fromkeys(addition.key for addition in self.additions):
            number = await self._read(endpoint, key)
            if number is None:
                return
            digits[key] = number
        has_lost_disk = any(sim.lost for sim in self.world.nodes.values())
        for addition in self.additions:
            is_in_doubt = addition.counts is None or (
                addition.counts and addition.how == "eventual" and has_lost_disk
            )
            times = digits[addition.key] // addition.by % 4
            if times not in ((0, 1) if is_in_doubt else (int(bool(addition.counts)),)):
                self.world.violate("each addition counts once", f"{addition} counted {times} times")
        pairs = [addition for addition in self.additions if addition.how == "transaction"]
        for first, second in zip(pairs[::KEYS_AT_ONCE], pairs[1::KEYS_AT_ONCE], strict=True):
            if digits[first.key] // first.by % 4 != digits[second.key] // second.by % 4:
                self.world.violate("a transaction adds to all its keys or to none", f"{first} and {second}")

    async def _read(self, endpoint: Any, key: bytes) -> int | None:
        nodes = [sim.name for sim in self.world.live()]
        last: Exception | None = None
        for _ in range(20):
            try:
                response = await endpoint.ask(self._rng.choice(nodes), kv_pb2.GetRequest(key=key), 2.0)
                return int(response.value or 0)
            except (KvnodeError, PeerUnreachable) as error:
                last = error
                await self.world.sleep(0.2)
        self.world.violate("progress", f"no node could read {key!r}: {last}")
        return None
