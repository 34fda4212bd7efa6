"""Writes to a cluster, and knows which contents it may have after a power cut."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import kvclient
from kvclient.errors import NoSpace
from tests.support import harness

KINDS = ("strong", "transaction", "eventual", "increment")
COUNTER = b"counter"
VALUE_SIZES_BYTES = (30, 900, 6_000, 20_000, 60_000)
"""A few group commits fill a segment, so many of a node's syncs belong to a roll, a flush or a truncation."""


class LostWrites(AssertionError):
    """The cluster lacks writes that it has acknowledged."""


class Load:
    """One writer of each kind, and the record of their writes."""

    def __init__(self) -> None:
        self.acknowledged: Counter[str] = Counter()
        self.acknowledged_bytes = 0
        self.rejected_for_space = 0
        self.value_sizes_bytes: tuple[int, ...] = VALUE_SIZES_BYTES
        self._numbers = itertools.count()
        self._allowed: dict[bytes, set[bytes | None]] = {}
        """The last acknowledged value of each key, and a later one that may exist. None means absent."""
        self._reusable: list[bytes] = []
        """The keys of acknowledged strong writes. Other writes could still overtake a later one."""
        self._transactions: list[list[bytes]] = []
        self._increments_sent = 0

    @asynccontextmanager
    async def running(self, client: kvclient.AsyncClient) -> AsyncIterator[None]:
        """Write until the block ends, and then abandon the requests in flight and close the client."""
        writers = [asyncio.create_task(self._write_forever(client, kind)) for kind in KINDS]
        try:
            yield
        finally:
            for writer in writers:
                writer.cancel()
            outcomes = await asyncio.gather(*writers, return_exceptions=True)
            await client.close()
            for outcome in outcomes:
                if isinstance(outcome, Exception):
                    raise outcome

    async def progress(self, *kinds: str, writes: int = 1) -> None:
        """Wait for that many further acknowledgements of each kind."""
        wanted = self.acknowledged + Counter(dict.fromkeys(kinds, writes))
        await harness.eventually(lambda: self.acknowledged >= wanted, f"writes of the kinds {kinds}")

    async def write(self, client: kvclient.AsyncClient, kind: str) -> None:
        """Make and record one write. A strong write creates, overwrites or deletes a key."""
        keys = [b"%b/%d" % (kind.encode(), next(self._numbers))]
        value: bytes | None = random.randbytes(random.choice(self.value_sizes_bytes))
        if kind == "increment":
            keys = []
        elif kind == "transaction":
            keys.append(keys[0] + b"/other")
            self._transactions.append(keys)
        elif kind == "strong" and self._reusable and random.random() < 0.5:
            keys = [self._reusable.pop(random.randrange(len(self._reusable)))]
            value = random.choice((value, None))
        for key in keys:
            self._allowed.setdefault(key, {None}).add(value)
        await self._send(client, kind, keys, value)
        self._allowed |= {key: {value} for key in keys}
        self.acknowledged[kind] += 1
        self.acknowledged_bytes += len(keys) * len(value or b"")
        if kind == "strong" and value:
            self._reusable += keys

    def check(self, contents: Mapping[bytes, bytes]) -> None:
        """Check all keys of a cluster without writes in flight. Later checks require what this one found."""
        rows = dict(contents)
        count = int(rows.pop(COUNTER, 0))
        lost = [key for key, values in self._allowed.items() if rows.get(key) not in values]
        if count < self.acknowledged["increment"]:
            lost.append(COUNTER)
        if lost:
            raise LostWrites(f"{len(lost)} keys lack their acknowledged value, such as {lost[:10]}")
        assert count <= self._increments_sent, "an increment was applied twice"
        assert rows.keys() <= self._allowed.keys(), "there are keys that were never written"
        partial = [keys for keys in self._transactions if len({rows.get(key) for key in keys}) > 1]
        assert not partial, f"these transactions were applied in part: {partial}"
        self._allowed = {key: {rows.get(key)} for key in self._allowed}
        self.acknowledged["increment"] = count
        self._increments_sent = count

    async def _send(
        self, client: kvclient.AsyncClient, kind: str, keys: list[bytes], value: bytes | None
    ) -> None:
        if kind == "increment":
            self._increments_sent += 1
            await client.increment(COUNTER, consistency="eventual")
        elif value is None:
            await client.delete(keys[0])
        elif kind == "transaction":
            await client.txn().then(*(kvclient.Put(key, value) for key in keys)).commit()
        else:
            await client.put(keys[0], value, consistency=kind)

    async def _write_forever(self, client: kvclient.AsyncClient, kind: str) -> None:
        while True:
            try:
                await self.write(client, kind)
            except kvclient.KvError as error:
                self.rejected_for_space += isinstance(error, NoSpace)
                await asyncio.sleep(harness.POLL_INTERVAL_S)
