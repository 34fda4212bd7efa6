"""Tests that the write throttle spaces batches out, in order and with a bounded delay."""

from __future__ import annotations

import pytest

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardAppendResult
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.runtime.wal_batch import WalBatch
from kvnode.runtime.write_throttle import DELAY_MAX, SLOT, WriteThrottle
from kvnode.storage.memtable import ROW_OVERHEAD_BYTES
from kvnode.storage.records import EntryRecord


def batch_of(index: int) -> WalBatch:
    """Return a batch that counts as 1,000 bytes."""
    batch = WalBatch()
    batch.records.append(EntryRecord(0, index, 1, 1, bytes(1000 - ROW_OVERHEAD_BYTES)))
    return batch


def answer(message: object) -> WalBatch:
    batch = WalBatch()
    batch.answers.append(OutgoingResponse(None, message))
    return batch


def holding(count: int) -> WriteThrottle:
    """Return a throttle that lets one batch pass every 0.1 s, and holds `count` after the first one."""
    throttle = WriteThrottle()
    throttle.bytes_per_s = 10_000
    assert throttle.exchange(batch_of(0), 0.0, False).records
    for index in range(1, count + 1):
        assert throttle.exchange(batch_of(index), 0.0, False).is_empty
    return throttle


def test_batches_leave_in_order_at_the_rate() -> None:
    throttle = holding(3)
    for index in (1, 2, 3):
        assert throttle.due == pytest.approx(index / 10, abs=1.1 * SLOT)
        released = throttle.exchange(WalBatch(), throttle.due, False)
        assert released.records == batch_of(index).records
        assert released.throttled_for == pytest.approx(index / 10, abs=1.1 * SLOT)
    assert not throttle.is_holding


def test_response_does_not_overtake_the_entries_that_it_acknowledges() -> None:
    """A resent append adds no record, but its response promises the entries of the first (invariant 1)."""
    throttle = holding(1)
    assert throttle.exchange(answer(ShardAppendResult(success=True, index=1)), 0.0, False).is_empty
    released = throttle.exchange(WalBatch(), throttle.due, False)
    assert (len(released.records), len(released.answers)) == (1, 1)


def test_no_batch_waits_longer_than_the_maximum() -> None:
    assert len(holding(50).exchange(WalBatch(), DELAY_MAX + 1e-9, False).records) == 50


def test_election_does_not_wait() -> None:
    throttle = holding(3)
    released = throttle.exchange(answer(election_pb2.RequestVoteResponse()), 0.0, False)
    assert (len(released.records), len(released.answers)) == (3, 1)
    assert throttle.exchange(batch_of(4), 0.0, False).records


def test_lifting_the_limit_releases_everything() -> None:
    throttle = holding(3)
    throttle.bytes_per_s = 0
    assert len(throttle.exchange(WalBatch(), 0.0, False).records) == 3
