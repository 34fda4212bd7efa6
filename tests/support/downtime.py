"""A mixed load for tests in which nodes leave and return, and a record of what succeeded and failed.

benchmarks/pauses.py measures how long clients wait in the same situations.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import kvclient
from kvcommon.hashing import shard_of
from tests.support import harness
from tests.support.values import bytes_of

VALUE = b"value"
COUNTER = b"gaps/counter"


@dataclass
class Record:
    """The outcomes of the operations."""

    succeeded: Counter[str] = field(default_factory=Counter)
    """The number of successful operations by caller, such as "put 3"."""
    failed: list[tuple[str, kvclient.KvError]] = field(default_factory=list)
    """The caller and the error of each failed operation."""
    acknowledged: set[bytes] = field(default_factory=set)
    """The keys of acknowledged strong writes."""


def tags(shards: int) -> list[bytes]:
    """Return one hash tag per shard, in shard order. A key with the tag belongs to that shard."""
    found: dict[int, bytes] = {}
    for number in itertools.count():
        tag = f"{{{number}}}".encode()
        found.setdefault(shard_of(tag, shards), tag)
        if len(found) == shards:
            return [found[shard] for shard in range(shards)]
    raise AssertionError


Operation = Callable[[int, bytes], Awaitable[Iterable[bytes]]]
"""Runs one operation, given a shard and a key prefix, and returns the keys that it wrote strongly."""


class Load:
    """Concurrent callers that share one client, each repeating one kind of operation on new keys.

    Each caller has its own starting shard and pauses between operations.
    """

    def __init__(
        self,
        client: kvclient.AsyncClient,
        shards: int,
        callers: Mapping[str, int],
        pause_s: float = 0.01,
        name: str = "gaps",
    ) -> None:
        """Create the load, which starts when the context is entered.

        Args:
            client: The client that all callers share.
            shards: The number of shards in the cluster.
            callers: The number of callers of each kind: "put", "eventual", "batch", "txn" (over three
                shards), "get", "session" (an eventual put and a read of it) or "increment" (of two counters
                on different shards, in one transaction).
            pause_s: Seconds that a caller waits between two operations.
            name: The prefix of the new keys.
        """
        self.record = Record()
        self._client = client
        self._tags = tags(shards)
        self._callers = callers
        self._pause_s = pause_s
        self._name = name
        self._in_session = client.session()
        self._stopped = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Load:
        self._tasks = [
            asyncio.create_task(self._call(kind, number))
            for kind, count in self._callers.items()
            for number in range(count)
        ]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stopped = True
        await asyncio.gather(*self._tasks)

    async def progress(self, operations: int = 3) -> None:
        """Wait until every caller has completed `operations` more operations, or any has failed."""
        record = self.record
        callers = [f"{kind} {number}" for kind, count in self._callers.items() for number in range(count)]
        targets = {caller: record.succeeded[caller] + operations for caller in callers}
        await harness.eventually(
            lambda: (
                record.failed or all(record.succeeded[caller] >= target for caller, target in targets.items())
            ),
            "the progress of every caller",
        )

    async def _call(self, kind: str, number: int) -> None:
        operation: Operation = getattr(self, f"_{kind}")
        shard = number % len(self._tags)
        for count in itertools.count():
            if self._stopped:
                return
            try:
                written = await operation(shard, f"{self._name}/{kind}/{number}/{count}".encode())
            except kvclient.KvError as error:
                # A busy machine can delay a ping, and the SDK cannot retry an eventual write after a broken
                # connection.
                if not (kind in ("eventual", "session") and "keepalive watchdog timeout" in str(error)):
                    self.record.failed.append((f"{kind} {number}", error))
            else:
                self.record.acknowledged.update(written)
                self.record.succeeded[f"{kind} {number}"] += 1
            await asyncio.sleep(self._pause_s)

    def _key(self, name: bytes, shard: int) -> bytes:
        return name + self._tags[shard % len(self._tags)]

    async def _put(self, shard: int, name: bytes) -> list[bytes]:
        await self._client.put(key := self._key(name, shard), VALUE)
        return [key]

    async def _eventual(self, shard: int, name: bytes) -> list[bytes]:
        await self._client.put(self._key(name, shard), VALUE, consistency="eventual")
        return []

    async def _session(self, shard: int, name: bytes) -> list[bytes]:
        await self._in_session.put(key := self._key(name, shard), VALUE, consistency="eventual")
        assert await self._in_session.exists(key), "a session does not read its own write"
        return []

    async def _batch(self, shard: int, name: bytes) -> list[bytes]:
        keys = [self._key(name, shard + offset) for offset in range(4)]
        batch = self._client.batch()
        for key in keys:
            batch.put(key, VALUE)
        for result in await batch.run():
            if isinstance(result, kvclient.KvError):
                raise result
        return keys

    async def _txn(self, shard: int, name: bytes) -> list[bytes]:
        keys = [self._key(name, shard + offset) for offset in range(3)]
        await self._client.txn().then(*(kvclient.Put(key, VALUE) for key in keys)).commit()
        return keys

    async def _get(self, shard: int, name: bytes) -> list[bytes]:
        await self._client.get(self._key(b"gaps/put/0/0", shard))
        return []

    async def _increment(self, shard: int, name: bytes) -> list[bytes]:
        async def add(transaction: kvclient.AsyncOptimisticTransaction) -> None:
            for key in (self._key(COUNTER, 0), self._key(COUNTER, 1)):
                value = bytes_of(await transaction.get(key))
                transaction.put(key, str(int(value or 0) + 1))

        await self._client.run_in_transaction(add)
        return []

    async def counted(self) -> list[int]:
        """Return the values of the two counters."""
        values = [await self._client.get(self._key(COUNTER, shard)) for shard in (0, 1)]
        return [int(value.text) if value else 0 for value in values]


@contextmanager
def blocking_writer(
    client: kvclient.Client, record: Record, shards: int, pause_s: float = 0.01
) -> Iterator[None]:
    """Write to each shard in turn from a thread, through the blocking client, while the block runs."""
    stop = threading.Event()

    def write() -> None:
        for count, tag in enumerate(itertools.cycle(tags(shards))):
            if stop.is_set():
                return
            key = f"gaps/thread/{count}".encode() + tag
            try:
                client.put(key, VALUE)
            except kvclient.KvError as error:
                record.failed.append(("thread", error))
            else:
                record.acknowledged.add(key)
                record.succeeded["thread"] += 1
            time.sleep(pause_s)

    thread = threading.Thread(target=write, name="blocking writer")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
