"""Tests of range pages and counts against a model, over all layers of a shard's storage."""

from __future__ import annotations

import random
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import limits, rules
from kvnode.codec.messages import KeyValue, RangeRequest, RangeResponse
from kvnode.errors import CorruptRow
from kvnode.protocol.eventual.write import Ttl
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.log import RaftLog
from kvnode.routing import range_page
from kvnode.routing.range_page import Page, count_keys, read_page
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import Table
from kvnode.storage.store import LmdbStore, Store
from kvnode.types import Entry, HardState, Origin
from tests.support.memory_store import MemoryStore

ME = Origin("1", 1)
KEYS = [bytes([first]) + rest for first in b"\0abcd\xff" for rest in (b"", b"\0", b"m", b"\xff")]
CONSISTENCIES = (
    kv_pb2.CONSISTENCY_STRONG,
    kv_pb2.CONSISTENCY_BOUNDED,
    kv_pb2.CONSISTENCY_EVENTUAL,
    kv_pb2.CONSISTENCY_SESSION,
)
Rows = dict[bytes, KeyValue | None]
"""The item of each key, or None for a tombstone."""


class ModelledShard:
    """A replica, and the rows that it should show with and without its pending eventual writes."""

    def __init__(self, number: int, store: Store) -> None:
        self.stored: Rows = {}
        self.pending: Rows = {}
        self.pending_counts: Counter[bytes] = Counter()
        self._store = store
        self._table = Table(number, store)
        self._frozen: list[tuple[bytes, bytes | None]] = []
        self._hlc = 1 << 16
        self.replica = Replica(
            shard=number,
            me=ME,
            voters=("1", "2", "3"),
            table=self._table,
            log=RaftLog(),
            hard_state=HardState(),
            settings=RaftSettings(),
            handoff_after=0.5,
            gather_for=0.0,
            rng=random.Random(0),
            clock=lambda: self._hlc,
            now=0.0,
            on_configured=lambda replica: None,
        )

    def _apply(self, **operation: Any) -> int:
        self._hlc += 1
        index = self.replica.machine.applied + 1
        command = replication_pb2.Command(hlc=self._hlc, **operation)
        self.replica.machine.apply(Entry(index, 1, 1, command.SerializeToString()))
        return index

    def write(self, key: bytes, value: bytes | None, ttl_ms: int = 0) -> None:
        """Apply a strong put, or a delete if `value` is None."""
        if value is None:
            self._apply(delete=replication_pb2.DeleteCommand(key=key))
            self.stored[key] = None
            return
        index = self._apply(put=replication_pb2.PutCommand(key=key, value=value, ttl_ms=ttl_ms))
        old = self.stored.get(key)
        self.stored[key] = KeyValue(
            key=key,
            value=value,
            revision=index,
            create_revision=old.create_revision if old else index,
            version=old.version + 1 if old else 1,
            hlc=self._hlc,
            ttl_ms=ttl_ms or None,
        )

    def write_eventual(self, key: bytes, value: bytes | None, ttl_ms: int) -> None:
        """Add a durable pending write that has seen every entry."""
        self._hlc += 1
        writes = self.replica.pending_writes
        write = writes.accept(key, value, self._hlc, self.replica.machine.applied, 0.0, "", Ttl(ttl_ms))
        writes.on_durable(ME, write.sequence)
        item = KeyValue(key=key, value=value or b"", hlc=self._hlc, tentative=True, ttl_ms=ttl_ms or None)
        self.pending[key] = None if value is None else item
        self.pending_counts[key] += 1

    def collect(self) -> None:
        """Garbage-collect all tombstones."""
        self._apply(collect=replication_pb2.CollectCommand(horizon=self.replica.machine.applied))
        self.stored = {key: item for key, item in self.stored.items() if item is not None}

    def step_flush(self) -> None:
        """Take the next of the three steps of a flush."""
        if not self._table.is_flushing:
            self.replica.before_freeze()
            self._frozen = list(self._table.freeze().items())
        elif self._frozen:
            self._store.commit({self.replica.shard: self._frozen})
            self._frozen = []
        else:
            self._table.thaw(True)

    def flush(self) -> None:
        """Flush the memtable completely."""
        for _ in range(3):
            self.step_flush()

    def rows(self, tentative: bool) -> Rows:
        """Return the rows that a read should see."""
        return self.stored | self.pending if tentative else self.stored


def within(rows: Rows, start: bytes, end: bytes | None, reverse: bool = False) -> list[bytes]:
    """Return the keys in [start, end), in the order of a page."""
    return sorted((key for key in rows if start <= key and (end is None or key < end)), reverse=reverse)


def items_of(page: Page) -> list[KeyValue]:
    """Decode the items of a page."""
    items = RangeResponse.decode(page.encoded_items).items
    assert len(items) == page.count
    return items


def expected_page(
    request: RangeRequest, keys: list[bytes], rows: Rows, tokens: list[bytes], pending_counts: Counter[bytes]
) -> tuple[list[KeyValue], bytes]:
    """Return the items and the token of a page over `keys`, whose remote parts ended at `tokens`.

    Each key and each of its pending eventual writes counts as one unit of work.
    """
    token = max(tokens, default=b"") if request.reverse else min(tokens, default=b"")
    if token:
        keys = [key for key in keys if (key >= token if request.reverse else key <= token)]
    items: list[KeyValue] = []
    work = 0
    for scanned, key in enumerate(keys):
        if len(items) == request.limit or work >= rules.STEP_WORK_MAX:
            return items, keys[scanned - 1]
        work += 1 + pending_counts[key]
        if (row := rows[key]) is not None:
            item = KeyValue.decode(row.encode())
            item.value = b"" if request.keys_only else item.value
            if request.text:
                item.key_text = key.decode(errors="replace")
                item.value_text = item.value.decode(errors="replace")
            items.append(item)
    return items, token


def change(rng: random.Random, shards: list[ModelledShard], is_eventual: bool) -> None:
    """Write a random key, or advance a flush or the garbage collection."""
    key = rng.choice(KEYS)
    shard = shards[KEYS.index(key) % len(shards)]
    value = rng.choice([None, b"", b"text", rng.randbytes(200)])
    ttl_ms = rng.choice([0, 0, 5000])
    action = rng.random()
    if action < 0.25:
        shard.step_flush()
    elif is_eventual:
        shard.write_eventual(key, value, ttl_ms)
    elif action < 0.3:
        shard.collect()
    else:
        shard.write(key, value, ttl_ms)


def check_page(rng: random.Random, shards: list[ModelledShard], start: bytes, end: bytes | None) -> None:
    """Compare a random page with the model. Some shards contribute as remote parts."""
    request = RangeRequest(
        consistency=rng.choice(CONSISTENCIES),
        limit=rng.choice([1, 2, 5, 100]),
        keys_only=rng.random() < 0.3,
        text=rng.random() < 0.3,
        reverse=rng.random() < 0.5,
    )
    tentative = request.consistency in CONSISTENCIES[2:]
    rows: Rows = {}
    pending_counts: Counter[bytes] = Counter()
    local = []
    remote = []
    for shard in shards:
        own = shard.rows(tentative)
        if rng.random() < 0.7:
            local.append(shard.replica)
            rows |= own
            if tentative:
                pending_counts += shard.pending_counts
            continue
        keys = within(own, start, end, request.reverse)
        sent = keys[: rng.choice([1, 3, 100])]
        items = [item for key in sent if (item := own[key]) is not None]
        remote.append(RangeResponse(items=items, next_page_token=sent[-1] if sent != keys else b""))
        rows |= {item.key: item for item in items}
    tokens = [part.next_page_token for part in remote if part.next_page_token]
    page = read_page(request, start, end, local, remote)
    keys = within(rows, start, end, request.reverse)
    assert (items_of(page), page.next_page_token) == expected_page(
        request, keys, rows, tokens, pending_counts
    )


def check_count(shard: ModelledShard, start: bytes, end: bytes | None, tentative: bool) -> None:
    """Compare every step of a count with the model."""
    rows = shard.rows(tentative)
    while True:
        count, rest = count_keys(shard.replica, start, end, tentative)
        assert count == sum(rows[key] is not None for key in within(rows, start, rest or end))
        if rest is None:
            return
        assert start < rest
        assert end is None or rest < end
        start = rest


@given(seed=st.integers(0, 1 << 32), is_lmdb=st.booleans())
@settings(max_examples=30, deadline=None)
def test_pages_and_counts_match_the_model(seed: int, is_lmdb: bool) -> None:
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        store: Store = LmdbStore(directory, 1 << 24) if is_lmdb else MemoryStore()
        with closing(store):
            shards = [ModelledShard(number, store) for number in range(rng.randint(1, 4))]
            for step in range(100):
                patch.undo()  # The limit would also split the garbage collection.
                change(rng, shards, is_eventual=step >= 70)
                patch.setattr(rules, "STEP_WORK_MAX", rng.choice([3, 1000]))
                patch.setattr(range_page, "COUNT_STEP_KEYS", rng.choice([1, 10, 30, 1000]))
                start = rng.choice([b"", rng.choice(KEYS)])
                end = rng.choice([None, rng.choice(KEYS)])
                check_page(rng, shards, start, end)
                check_count(rng.choice(shards), start, end, rng.random() < 0.5)


def test_page_ends_when_the_largest_item_would_not_fit() -> None:
    shard = ModelledShard(0, MemoryStore())
    for key in (b"a", b"b", b"c", b"d"):
        shard.write(key, bytes(1024 * 1024))
    page = read_page(RangeRequest(), b"", None, [shard.replica], [])
    assert (page.count, page.next_page_token) == (3, b"c")
    page = read_page(RangeRequest(keys_only=True), b"", None, [shard.replica], [])
    assert (page.count, page.next_page_token) == (4, b"")


@pytest.mark.parametrize("text", [False, True])
@pytest.mark.parametrize("eighths", [1, 3, 5, 7])
def test_page_fits_the_message_limit_of_grpc_clients(text: bool, eighths: int) -> None:
    shard = ModelledShard(0, MemoryStore())
    shard.write(b"a", b"x" * (limits.VALUE_SIZE_BYTES_MAX * eighths // 8))
    for letter in (b"b", b"c", b"d"):
        shard.write(letter * rules.KEY_SIZE_BYTES_MAX, b"x" * limits.VALUE_SIZE_BYTES_MAX)
    page = read_page(RangeRequest(text=text), b"", None, [shard.replica], [])
    assert len(page.encoded_items) < 4 * 1024 * 1024


def test_long_keys_count_as_several_rows_of_the_scan_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "STEP_WORK_MAX", 50)
    shard = ModelledShard(0, MemoryStore())
    keys = [letter * rules.KEY_SIZE_BYTES_MAX for letter in (b"a", b"b", b"c")]
    for key in keys:
        shard.write(key, b"")
    page = read_page(RangeRequest(), b"", None, [shard.replica], [])
    assert (page.count, page.next_page_token) == (2, keys[1])


class CountingStore(MemoryStore):
    """A store that counts the rows that its scans return."""

    rows_read = 0

    def scan(
        self, shard: int, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for row in super().scan(shard, start, end, reverse):
            self.rows_read += 1
            yield row


@pytest.mark.parametrize("reverse", [False, True])
def test_page_reads_only_one_row_per_shard_beyond_its_limit(reverse: bool) -> None:
    store = CountingStore()
    shards = [ModelledShard(number, store) for number in range(4)]
    for number in range(200):
        shards[number % 4].write(b"k%03d" % number, b"v")
    for shard in shards:
        shard.flush()
    page = read_page(RangeRequest(limit=10, reverse=reverse), b"", None, [s.replica for s in shards], [])
    assert (page.count, store.rows_read) == (10, 14)


def test_half_applied_shard_is_neither_read_nor_counted() -> None:
    replica = ModelledShard(0, MemoryStore()).replica
    replica.machine.mark_corrupt(CorruptRow("a stored row is corrupt", shard=0))
    with pytest.raises(CorruptRow):
        read_page(RangeRequest(), b"", None, [replica], [])
    with pytest.raises(CorruptRow):
        count_keys(replica, b"", None, False)
