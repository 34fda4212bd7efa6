"""Tests that keeping a protobuf submessage does not keep the memory of its parent message alive."""

from __future__ import annotations

import ctypes
import gc
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from kvapi.v1 import cluster_pb2, gossip_pb2, replication_pb2
from kvnode import limits
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.gossip.gossip import Gossip
from kvnode.protocol.gossip.settings import GossipSettings
from kvnode.runtime.durable_ring import NUMBER, DurableRing
from kvnode.runtime.event_log import NODE_EVENTS
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.types import Origin
from tests.support.messages import to_generated

MESSAGES = 100
SIZE_BYTES = 1 << 20
KEPT_SIZE_BYTES_MAX = MESSAGES * SIZE_BYTES // 4
"""The allowed growth after receiving 100 MiB, of which only a few bytes per message are needed."""


def resident_bytes() -> int:
    """Return the resident size of this process after releasing free memory to the OS.

    tracemalloc cannot be used because it does not see protobuf's allocations.
    """
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def pending_writes() -> Callable[[int], None]:
    """Return a function that sends a batch to a replica with room for only its first, small write."""
    pending = PendingWrites(0, Origin("1", 1), 0, 1.0)

    def receive(number: int) -> None:
        batch = replication_pb2.EventualBatch(node="2", incarnation=1)
        batch.writes.add(node="2", incarnation=1, sequence=number, key=b"small")
        batch.writes.add(node="2", incarnation=1, sequence=number + 1, key=b"large", value=bytes(SIZE_BYTES))
        pending.held_max = number
        assert (
            len(pending.on_batch(replication_pb2.EventualBatch.FromString(batch.SerializeToString()), 0, 0.0))
            == 1
        )

    return receive


def blocked_writes() -> Callable[[int], None]:
    """Return a function that blocks the small write of an entry that also has a large write."""
    blocked = BlockedWrites()

    def receive(number: int) -> None:
        entry = replication_pb2.Command()
        entry.sequence.writes.add(key=b"locked")
        entry.sequence.writes.add(key=b"free", value=bytes(SIZE_BYTES))
        parsed = replication_pb2.Command.FromString(entry.SerializeToString())
        blocked.add(write_of(to_generated(parsed.sequence.writes[0])), work=0)
        assert len(blocked) == number

    return receive


def members() -> Callable[[int], None]:
    """Return a function that gossips one new member record in a large exchange."""
    me = gossip_pb2.MemberRecord(name="me", incarnation=1)
    gossip = Gossip(me, [f"n{number}" for number in range(MESSAGES + 1)], GossipSettings(), random.Random(1))

    def receive(number: int) -> None:
        exchange = gossip_pb2.ExchangeRequest()
        exchange.records.add(name=f"n{number}", incarnation=1, version=1)
        exchange.digests.add(name="x" * SIZE_BYTES)
        gossip.on_exchange(gossip_pb2.ExchangeRequest.FromString(exchange.SerializeToString()), 0.0)
        assert gossip.record_of(f"n{number}") is not None

    return receive


@pytest.mark.slow
@pytest.mark.parametrize("make_receiver", [pending_writes, blocked_writes, members])
def test_retained_submessage_does_not_pin_parent_message(
    make_receiver: Callable[[], Callable[[int], None]],
) -> None:
    receive = make_receiver()
    receive(1)
    before = resident_bytes()
    for number in range(2, MESSAGES + 1):
        receive(number)
    assert resident_bytes() - before < KEPT_SIZE_BYTES_MAX


def test_durable_ring_keeps_its_events_without_a_protobuf_arena_each() -> None:
    """A ring fills over days, and each arena would keep another page of the C heap in memory."""
    data = cluster_pb2.NodeEvent(node="n1", at_ms=1).SerializeToString()
    rows = [(NODE_EVENTS.row + NUMBER.pack(number), data) for number in range(limits.EVENTS_KEPT)]
    before = resident_bytes()
    ring: DurableRing[cluster_pb2.NodeEvent] = DurableRing(None, NODE_EVENTS, rows)  # type: ignore[arg-type]
    assert resident_bytes() - before < 300 * limits.EVENTS_KEPT
    assert sum(event.at_ms for event in ring) == limits.EVENTS_KEPT
