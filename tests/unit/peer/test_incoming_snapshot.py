"""Tests how the chunks of an arriving snapshot become inactive rows."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
from google_crc32c import value as crc32c

from kvapi.v1.replication_pb2 import InstallSnapshotRequest
from kvnode.errors import Corrupt
from kvnode.peer.incoming_snapshot import IncomingSnapshot
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.snapshot import encode_chunks
from tests.sim.disk import SimulatedDisk
from tests.support.memory_store import MemoryStore

CHUNKS = list(encode_chunks([(b"t%020d" % number, b"") for number in range(3)], 1))


def chunk(number: int, shift: int = 0) -> InstallSnapshotRequest:
    """Return one of the chunks, at an offset that is wrong by `shift`."""
    data = CHUNKS[number]
    return InstallSnapshotRequest(offset=number * len(data) + shift, data=data, crc32c=crc32c(data))


@pytest.fixture
def incoming() -> IncomingSnapshot:
    """Provide a transfer of shard 0 that has its first chunk."""
    replica: Any = SimpleNamespace(shard=0)
    incoming = IncomingSnapshot(replica, chunk(0), 0.0)
    incoming.add(chunk(0))
    return incoming


def test_duplicate_chunk_is_ignored(incoming: IncomingSnapshot) -> None:
    incoming.add(chunk(0))
    incoming.add(chunk(1))
    assert incoming.take() == CHUNKS[:2]


@pytest.mark.parametrize("shift", [-1, 1])
def test_gap_or_overlap_is_rejected(incoming: IncomingSnapshot, shift: int) -> None:
    with pytest.raises(ValueError, match="expected a chunk at byte"):
        incoming.add(chunk(1, shift))


def test_chunk_with_a_wrong_checksum_is_rejected(incoming: IncomingSnapshot) -> None:
    damaged = chunk(1)
    damaged.crc32c ^= 1
    with pytest.raises(Corrupt, match="in transit"):
        incoming.add(damaged)


def test_no_step_succeeds_after_one_has_failed(incoming: IncomingSnapshot) -> None:
    """The snapshot would lack the rows of the failed step, although the validator has counted them."""
    disk = SimulatedDisk(random.Random(0))
    with pytest.raises(OutOfSpace):
        incoming.write(disk, MemoryStore(size_bytes_max=0), incoming.take(), False, iter)
    incoming.add(chunk(1))
    with pytest.raises(ValueError, match="earlier part"):
        incoming.write(disk, MemoryStore(), incoming.take(), False, iter)
