"""Tests that the event buffer returns what was added, however its events are joined and evicted."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from kvnode.shard.event_buffer import BLOCK_SIZE_BYTES_MAX, EventBuffer


@pytest.mark.parametrize("seed", range(5))
def test_events_and_sizes_survive_joins_evictions_and_resets(seed: int) -> None:
    rng = random.Random(seed)
    buffer = EventBuffer()
    rows: dict[bytes, bytes] = {}
    sizes: dict[bytes, int] = {}
    for index in range(1, 500):
        for ordinal in range(rng.choice((1, 1, 5))):
            key = b"%d/%d" % (index, ordinal)
            rows[key] = rng.randbytes(BLOCK_SIZE_BYTES_MAX if rng.random() < 0.01 else rng.randrange(2000))
            before = buffer.size_bytes
            buffer.add(index, key, rows[key], None)
            sizes[key] = buffer.size_bytes - before
        if rng.random() < 0.01:
            buffer.reset(index)
        elif rng.random() < 0.1:
            buffer.evict(rng.randrange(30_000), index)
        if index % 7 == 0:
            assert [buffer.event(at).row for at in range(len(buffer.keys))] == [rows[k] for k in buffer.keys]
            assert buffer.size_bytes == sum(sizes[key] for key in buffer.keys)


def test_small_events_share_blocks() -> None:
    buffer = EventBuffer()
    tracemalloc.start()
    try:
        for index in range(1, 1000):
            buffer.add(index, b"key", bytes(300), None)
        traces = tracemalloc.take_snapshot().traces
    finally:
        tracemalloc.stop()
    assert sum(300 < trace.size < 512 for trace in traces) < 100


@pytest.mark.parametrize("size_bytes_max", [0, 5_000, 1 << 30])
def test_loaded_buffer_has_every_exported_event_above_its_floor(size_bytes_max: int) -> None:
    source = EventBuffer()
    for index in range(1, 200):
        first = len(source.keys)
        for ordinal in range(3):
            source.add(index, b"%d/%d" % (index, ordinal), bytes(index), None)
        source.on_committed(index - 1, first)
    source.evict(10_000, 200)
    exported = source.export(150, size_bytes_max)
    if not size_bytes_max:
        assert not exported
        return
    loaded = EventBuffer()
    loaded.load(exported, 150)
    assert (loaded.floor == source.floor) == (size_bytes_max > 5_000)
    assert loaded.size_bytes <= size_bytes_max
    assert [(event.key, event.row) for event in map(loaded.event, range(len(loaded.keys)))] == [
        (b"%d/%d" % (index, ordinal), bytes(index))
        for index in range(loaded.floor + 1, 151)
        for ordinal in range(3)
    ]
    assert len(loaded.commits_between(0, 1 << 60)) == 150 - loaded.floor
    for malformed, up_to in ((exported[:-1], 150), (exported, 149)):
        with pytest.raises(ValueError, match="the events of a snapshot"):
            EventBuffer().load(malformed, up_to)
