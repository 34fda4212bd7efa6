"""What outlives the message that it came in: in protobuf a part of a message keeps the memory of the whole."""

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
from kvnode.observability.wal_timings import WalTimings
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.gossip.gossip import Gossip
from kvnode.protocol.gossip.settings import GossipSettings
from kvnode.runtime.durable_ring import NUMBER, DurableRing
from kvnode.runtime.event_log import NODE_EVENTS
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.types import Origin

MESSAGES = 100
SIZE_BYTES = 1 << 20
KEPT_SIZE_BYTES_MAX = MESSAGES * SIZE_BYTES // 4
"""Of 100 MiB that came; what is kept of them has a few bytes each."""


def resident_bytes() -> int:
    """Of this process, once what is free has gone back to the system. (tracemalloc sees none of protobuf's memory.)"""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def held_writes() -> Callable[[int], None]:
    """A replica that has room for one write of each batch, as when it is nearly full."""
    holder = PendingWrites(0, Origin("1", 1), 0, 1.0)

    def take(number: int) -> None:
        batch = replication_pb2.EventualBatch(node="2", incarnation=1)
        batch.writes.add(node="2", incarnation=1, sequence=number, key=b"small")
        batch.writes.add(node="2", incarnation=1, sequence=number + 1, key=b"large", value=bytes(SIZE_BYTES))
        holder.held_max = number
        assert (
            len(holder.on_batch(replication_pb2.EventualBatch.FromString(batch.SerializeToString()), 0, 0.0))
            == 1
        )

    return take


def waiting_writes() -> Callable[[int], None]:
    """A transaction has locked one key of each entry."""
    waiting = BlockedWrites()

    def take(number: int) -> None:
        entry = replication_pb2.Command()
        entry.sequence.writes.add(key=b"locked")
        entry.sequence.writes.add(key=b"free", value=bytes(SIZE_BYTES))
        waiting.add(
            write_of(replication_pb2.Command.FromString(entry.SerializeToString()).sequence.writes[0])
        )
        assert len(waiting) == number

    return take


def members() -> Callable[[int], None]:
    """Each exchange brings the latest word of one more member."""
    me = gossip_pb2.MemberRecord(name="me", address="h:1", incarnation=1)
    gossip = Gossip(me, [f"n{number}" for number in range(MESSAGES + 1)], GossipSettings(), random.Random(1))

    def take(number: int) -> None:
        exchange = gossip_pb2.ExchangeRequest()
        exchange.records.add(name=f"n{number}", address="h:1", incarnation=1, version=1)
        exchange.digests.add(name="x" * SIZE_BYTES)
        gossip.on_exchange(gossip_pb2.ExchangeRequest.FromString(exchange.SerializeToString()), 0.0)
        assert gossip.member(f"n{number}") is not None

    return take


def append_timings() -> Callable[[int], None]:
    """The leader remembers the timing of each response of a follower."""
    times = WalTimings(lambda: 0.0)
    response = replication_pb2.AppendResponse(timing=replication_pb2.AppendTiming(total_us=1))
    for _ in range(SIZE_BYTES // 64):
        response.results.add(index=1)
    data = response.SerializeToString()

    def take(number: int) -> None:
        times.on_append(0, "n2", number, 0.0, replication_pb2.AppendResponse.FromString(data).timing)
        assert times.appends_of(0, number)

    return take


@pytest.mark.slow
@pytest.mark.parametrize("keeper", [held_writes, waiting_writes, members, append_timings])
def test_part_of_a_message_that_is_kept_does_not_keep_the_whole(
    keeper: Callable[[], Callable[[int], None]],
) -> None:
    """100 messages of 1 MiB, of which a few bytes each stay."""
    take = keeper()
    take(1)
    before = resident_bytes()
    for number in range(2, MESSAGES + 1):
        take(number)
    assert resident_bytes() - before < KEPT_SIZE_BYTES_MAX


def test_durable_ring_keeps_its_events_without_a_protobuf_arena_each() -> None:
    """A ring fills over days, and each arena would keep another page of the C heap in memory."""
    data = cluster_pb2.NodeEvent(node="n1", at_ms=1).SerializeToString()
    rows = [(NODE_EVENTS.row + NUMBER.pack(number), data) for number in range(limits.EVENTS_KEPT)]
    before = resident_bytes()
    ring: DurableRing[cluster_pb2.NodeEvent] = DurableRing(None, NODE_EVENTS, rows)  # type: ignore[arg-type]
    assert resident_bytes() - before < 300 * limits.EVENTS_KEPT
    assert sum(event.at_ms for event in ring) == limits.EVENTS_KEPT
