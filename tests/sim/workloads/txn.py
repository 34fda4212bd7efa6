"""Transaction workloads in the style of FoundationDB and Jepsen, such as cycle, bank and write skew.

Each workload defines its keys, a client step, an invariant of every snapshot (`broken`) and a check of the
final state (`check`). Workloads see the cluster only through clients. Their keys are spread over the shards,
so nearly every transaction needs two-phase commit.
"""

from __future__ import annotations

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from tests.sim.history import Outcome
from tests.sim.recorded import (
    GREATER,
    LESS,
    NOT_EQUAL,
    RecordedClient,
    all_with,
    at_revision,
    delete,
    get,
    put,
)
from tests.sim.serializability import Seen, Transaction

State = Mapping[bytes, Seen]
PutEventually = Callable[[RecordedClient, bytes, bytes | None], Awaitable[None]]


def number_in(seen: Seen) -> int:
    """Return the number that `RecordedClient.value` encoded, or -1 for a missing key."""
    return -1 if seen.value is None else int(seen.value.split(b"#")[0])


def spread(prefix: bytes, count: int, shards: int) -> list[bytes]:
    """Return `count` keys that are assigned to the shards round-robin."""
    return [
        next(
            key
            for n in range(100_000)
            if shard_of(key := b"%s%d.%d" % (prefix, place, n), shards) == place % shards
        )
        for place in range(count)
    ]


class Invariant(ABC):
    """Base class of transaction workloads. `initial` is each key's initial number, or -1 for no key."""

    prefix: bytes
    count: tuple[int, ...]
    initial = -1

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        self.namespace = namespace
        self.prefix = namespace + self.prefix
        self.keys = spread(self.prefix, rng.choice(self.count), shards)

    def numbers(self) -> list[int]:
        """Return the initial number of each key."""
        return [self.initial] * len(self.keys)

    @abstractmethod
    async def step(self, client: RecordedClient) -> None:
        """Run one client operation."""

    async def look(self, client: RecordedClient) -> None:
        """Read all keys in one transaction and check the invariant on that snapshot."""
        by_range = client.rng.random() < 0.3
        record = await client.txn(
            [], [all_with(self.prefix)] if by_range else [get(key) for key in self.keys]
        )
        if record.outcome is Outcome.OK:
            absent = Seen(None, 0)
            broken = self.broken({key: record.reads.get(key, absent) for key in self.keys})
            if broken:
                client.world.violate(f"{type(self).__name__}: every state is whole", f"{broken}: {record}")

    def broken(self, state: State) -> str:
        """Describe how a snapshot of all keys violates the invariant, or return "" if it does not."""
        return ""

    def keys_to_check(self) -> list[bytes]:
        """Return the keys that `check` needs."""
        return self.keys

    def check(self, final: State) -> Iterator[str]:
        """Yield a description of each violation in the final state."""
        if broken := self.broken(final):
            yield broken


class Ring(Invariant):
    """FoundationDB's Cycle workload: the keys form one linked cycle, and transactions swap neighbours."""

    prefix = b"ring"
    count = (3, 5, 8)

    def numbers(self) -> list[int]:
        """Link each key to the next."""
        return [(place + 1) % len(self.keys) for place in range(len(self.keys))]

    async def step(self, client: RecordedClient) -> None:
        """Change first -> second -> third -> fourth into first -> third -> second -> fourth."""
        if client.rng.random() < 0.25:
            await self.look(client)
            return
        places = [client.rng.randrange(len(self.keys))]
        compare = []
        for _ in range(3):
            key = self.keys[places[-1]]
            read = await client.get(key)
            if read.outcome is not Outcome.OK:
                return
            places.append(number_in(read.reads[key]))
            compare.append(at_revision(key, read.reads[key].revision))
        first, second, third, fourth = places
        # The three reads are not a snapshot, so the transaction compares their revisions.
        following = {first: third, third: second, second: fourth}
        await client.txn(
            compare, [put(self.keys[place], client.value(number)) for place, number in following.items()]
        )

    def broken(self, state: State) -> str:
        """Check that the keys form a single cycle."""
        place = 0
        visited = []
        while place not in visited and 0 <= place < len(self.keys):
            visited.append(place)
            place = number_in(state[self.keys[place]])
        whole = place == 0 and len(visited) == len(self.keys)
        return "" if whole else f"from 0 the ring goes {visited} and then {place}"


class Transfer(NamedTuple):
    """One transfer between accounts. The same transaction writes the key `marker`."""

    marker: bytes
    giver: bytes
    taker: bytes
    amount: int
    record: Transaction


class Bank(Invariant):
    """Jepsen's bank workload: transfers preserve the total. Each transfer also writes a marker key."""

    prefix = b"account"
    count = (2, 4, 6)
    initial = 100

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        super().__init__(rng, shards, namespace)
        self.transfers: list[Transfer] = []
        self._markers = 0

    def new_marker(self) -> bytes:
        """Return a new marker key for a transfer."""
        self._markers += 1
        return self.namespace + b"transfer%d" % self._markers

    async def step(self, client: RecordedClient) -> None:
        """Read two balances and transfer a random amount if neither has changed since."""
        if client.rng.random() < 0.3:
            await self.look(client)
            return
        giver, taker = client.rng.sample(self.keys, 2)
        read = await client.read([giver, taker])
        if read.outcome is not Outcome.OK or number_in(read.reads[giver]) <= 0:
            return
        amount = client.rng.randint(1, number_in(read.reads[giver]))
        marker = self.new_marker()
        balances = {
            giver: number_in(read.reads[giver]) - amount,
            taker: number_in(read.reads[taker]) + amount,
        }
        compare = [at_revision(key, read.reads[key].revision) for key in balances]
        writes = [put(key, client.value(balance)) for key, balance in balances.items()]
        record = await client.txn(
            compare, [*writes, put(marker, client.value(amount))], [get(giver), get(taker)]
        )
        self.transfers.append(Transfer(marker, giver, taker, amount, record))

    def broken(self, state: State) -> str:
        """Check that the total is unchanged and that no balance is negative."""
        balances = [number_in(state[key]) for key in self.keys]
        whole = sum(balances) == self.initial * len(self.keys) and min(balances) >= 0
        return "" if whole else f"the balances are {balances}"

    def keys_to_check(self) -> list[bytes]:
        """Return the accounts and the marker keys."""
        return [*self.keys, *(transfer.marker for transfer in self.transfers)]

    def check(self, final: State) -> Iterator[str]:
        """Check that the markers match the transfers' outcomes and that the balances match the markers."""
        yield from super().check(final)
        balances = dict.fromkeys(self.keys, self.initial)
        for transfer in self.transfers:
            marker = final[transfer.marker]
            record = transfer.record
            executed = record.outcome is Outcome.OK and record.succeeded
            if executed and not marker.revision:
                yield f"an acknowledged transfer is lost: {transfer}"
            if marker.revision and not executed and not record.is_open:
                yield f"a transfer that definitely failed took effect: {transfer}"
            if marker.version > 1:
                yield f"a transfer was executed {marker.version} times: {transfer}"
            if marker.revision:
                balances[transfer.giver] -= transfer.amount
                balances[transfer.taker] += transfer.amount
        actual = {key: number_in(final[key]) for key in self.keys}
        if actual != balances:
            yield f"the balances are {actual}, but the transfers give {balances}"


class OnCall(Invariant):
    """Write skew workload: a doctor may go off call only while the other doctor of the pair is on call."""

    prefix = b"doctor"
    count = (2, 4)
    initial = 1

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        super().__init__(rng, shards, namespace)
        self._leaves = 0

    async def step(self, client: RecordedClient) -> None:
        """Read all keys, go off call if both doctors are on call, or go back on call."""
        rng = client.rng
        what = rng.random()
        if what < 0.15:
            await self.look(client)
            return
        first = rng.randrange(0, len(self.keys), 2)
        pair = self.keys[first : first + 2]
        mine = rng.choice(pair)
        if what < 0.55:
            both = [kv_pb2.Compare(key=key, operator=GREATER, value=b"1") for key in pair]
            # The extra key puts the anchor on an arbitrary shard, which may be the other doctor's.
            self._leaves += 1
            # Every second transaction has no reads, so only its compares lock the other doctor's key.
            reads = [get(key) for key in pair] if self._leaves % 2 else []
            notice = put(self.namespace + b"leave%d" % self._leaves, client.value(0))
            await client.txn(both, [notice, put(mine, client.value(0)), *reads], reads)
        elif what < 0.75:
            await client.txn([], [put(mine, client.value(1)), get(mine)])
        else:
            await client.put(mine, client.value(1))

    def broken(self, state: State) -> str:
        """Check that each pair has a doctor on call."""
        numbers = [number_in(state[key]) for key in self.keys]
        alone = [place for place in range(0, len(numbers), 2) if numbers[place] + numbers[place + 1] < 1]
        return f"no doctor is on call in pairs {alone} of {numbers}" if alone else ""


class Counters(Invariant):
    """A workload that increments two counters on different shards together, so they are always equal."""

    prefix = b"counter"
    count = (2,)
    initial = 0

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        super().__init__(rng, shards, namespace)
        self.increments: list[Transaction] = []

    async def step(self, client: RecordedClient) -> None:
        """Read one counter and increment both if it is unchanged. One compare suffices for both."""
        if client.rng.random() < 0.2:
            await self.look(client)
            return
        key = client.rng.choice(self.keys)
        read = await client.get(key)
        if read.outcome is not Outcome.OK:
            return
        following = number_in(read.reads[key]) + 1
        compare = [at_revision(key, read.reads[key].revision)]
        if client.rng.random() < 0.3:
            compare = [kv_pb2.Compare(key=key, value=read.reads[key].value)]
        self.increments.append(
            await client.txn(compare, [put(each, client.value(following)) for each in self.keys])
        )

    def broken(self, state: State) -> str:
        """Check that the counters are equal."""
        numbers = [number_in(state[key]) for key in self.keys]
        return "" if numbers[0] == numbers[1] else f"the counters are {numbers}"

    def check(self, final: State) -> Iterator[str]:
        """Check that every acknowledged increment is counted. Indeterminate increments may be counted."""
        yield from super().check(final)
        counted, least, most = number_in(final[self.keys[0]]), *executions(self.increments)
        if not least <= counted <= most:
            yield f"the counter is {counted}, expected {least} to {most}"


class Versions(Invariant):
    """A workload of single-key puts and compare-and-sets. A key's version counts the writes to it."""

    prefix = b"version"
    count = (2, 4)

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        super().__init__(rng, shards, namespace)
        self.writes: dict[bytes, list[Transaction]] = {key: [] for key in self.keys}

    async def step(self, client: RecordedClient) -> None:
        """Write a random key, conditionally in half of the cases."""
        key = client.rng.choice(self.keys)
        expected = None
        if client.rng.random() < 0.5:
            read = await client.get(key)
            if read.outcome is not Outcome.OK:
                return
            expected = read.reads[key].revision
        self.writes[key].append(await client.put(key, client.value(1), expected))

    def check(self, final: State) -> Iterator[str]:
        """Check that every acknowledged write is counted. Indeterminate writes may be counted."""
        for key, writes in self.writes.items():
            least, most = executions(writes)
            if not least <= final[key].version <= most:
                yield f"key {key!r} was written {final[key].version} times, expected {least} to {most}"


class Rows(Invariant):
    """A workload that writes the same number to several keys on one shard and one key on another.

    A single-shard read takes no locks and skips validation, but must still see the same number in all keys.
    """

    prefix = b"rows"
    count = (3, 5)
    initial = 0

    def __init__(self, rng: random.Random, shards: int, namespace: bytes = b"") -> None:
        super().__init__(rng, shards, namespace)
        self.near = [self.prefix + b"{near}%d" % place for place in range(len(self.keys) - 1)]
        far = (self.prefix + b"{far%d}" % number for number in range(100_000))
        here = shard_of(self.near[0], shards)
        self.keys = [*self.near, next(key for key in far if shards == 1 or shard_of(key, shards) != here)]
        self._number = 0

    async def step(self, client: RecordedClient) -> None:
        """Write all keys, read all keys, or read only the keys of the first shard."""
        what = client.rng.random()
        if what < 0.4:
            self._number += 1
            await client.txn([], [put(key, client.value(self._number)) for key in self.keys])
        elif what < 0.6:
            await self.look(client)
        else:
            by_range = client.rng.random() < 0.5
            record = await client.txn(
                [], [all_with(self.prefix + b"{near}")] if by_range else [get(key) for key in self.near]
            )
            numbers = [number_in(record.reads.get(key, Seen(None, 0))) for key in self.near]
            if record.outcome is Outcome.OK and len(dict.fromkeys(numbers)) > 1:
                client.world.violate("Rows: the rows of one shard are whole", f"{numbers}: {record}")

    def broken(self, state: State) -> str:
        """Check that all keys have the same number."""
        numbers = [number_in(state[key]) for key in self.keys]
        return "" if len(dict.fromkeys(numbers)) == 1 else f"the rows are {numbers}"


class Registers(Invariant):
    """A workload of random transactions, ranges, and strong and eventual single-key operations.

    It has no invariant of its own. The history checkers verify the results.
    """

    prefix = b"register"
    count = (2, 4, 6)

    def __init__(
        self, rng: random.Random, shards: int, put_eventually: PutEventually, namespace: bytes = b""
    ) -> None:
        super().__init__(rng, shards, namespace)
        self._put_eventually = put_eventually
        self._known: dict[bytes, Seen] = {}
        """The latest read of each key by any client."""

    async def step(self, client: RecordedClient) -> None:
        """Run one random operation."""
        rng = client.rng
        key = client.rng.choice(self.keys)
        what = rng.random()
        if what < 0.4:
            record = await self._txn(client)
        elif what < 0.5:
            record = await client.txn([], [all_with(self.prefix)])
        elif what < 0.6:
            record = await client.read(rng.sample(self.keys, 2))
        elif what < 0.7:
            record = await client.get(key)
        elif what < 0.8:
            expected = self._known[key].revision if key in self._known and rng.random() < 0.5 else None
            record = await client.put(key, client.value(1), expected)
        elif what < 0.85:
            record = await client.delete(key)
        else:
            await self._put_eventually(client, key, None if rng.random() < 0.15 else client.value(2))
            return
        self._known.update(record.reads)

    async def _txn(self, client: RecordedClient) -> Transaction:
        rng = client.rng
        compare = [self._compare(rng, key) for key in rng.sample(self.keys, rng.choice((0, 1, 1, 2)))]
        then = self._branch(client, compare)
        otherwise = self._branch(client, compare)
        return await client.txn(compare, then or [get(self.keys[0])], otherwise)

    def _compare(self, rng: random.Random, key: bytes) -> kv_pb2.Compare:
        seen = self._known.get(key, Seen(None, 0))
        operator = rng.choice((0, 0, 0, NOT_EQUAL, GREATER, LESS))
        what = rng.random()
        if what < 0.2:
            return kv_pb2.Compare(
                key=key, operator=operator if operator < GREATER else 0, exists=rng.random() < 0.7
            )
        if what < 0.4 and seen.value is not None:
            return kv_pb2.Compare(key=key, operator=operator, value=seen.value)
        return kv_pb2.Compare(key=key, operator=operator, revision=seen.revision)

    def _branch(
        self, client: RecordedClient, compare: Sequence[kv_pb2.Compare]
    ) -> list[kv_pb2.BatchOperation]:
        rng = client.rng
        operations = [get(one.key) for one in compare] if rng.random() < 0.5 else []
        for key in rng.sample(self.keys, rng.choice((0, 1, 2, 2))):
            operations.append(put(key, client.value(3)) if rng.random() < 0.85 else delete(key))
        if rng.random() < 0.2:
            operations.append(all_with(self.prefix))
        rng.shuffle(operations)
        return operations


class ContendedRegisters(Registers):
    """Registers on which eventual writes often arrive between a transaction's vote and its end."""

    count = (2, 4)

    async def step(self, client: RecordedClient) -> None:
        """Run a transaction, and write some of the keys eventually at the same time."""

        async def put_soon(key: bytes) -> None:
            await client.world.sleep(client.rng.expovariate(1 / 0.02))
            await self._put_eventually(client, key, client.value(2))

        record, *_ = await asyncio.gather(
            self._txn(client), *map(put_soon, client.rng.sample(self.keys, client.rng.randrange(3)))
        )
        self._known.update(record.reads)


def executions(records: Sequence[Transaction]) -> tuple[int, int]:
    """Return the minimum and maximum number of transactions that executed their then branch."""
    least = sum(record.outcome is Outcome.OK and bool(record.succeeded) for record in records)
    return least, least + sum(record.is_open for record in records)
