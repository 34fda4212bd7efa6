"""Tests of snapshot sending, which continues for as long as the receiver makes progress."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import replication_pb2
from kvnode import limits
from kvnode.peer import snapshots
from kvnode.peer.snapshots import Snapshots
from kvnode.peer.transport import PeerUnreachable
from kvnode.runtime.pacer import Pacer
from tests.support.virtual_time import in_virtual_time

Request = replication_pb2.InstallSnapshotRequest
CHUNKS = [Request(offset=1), Request(offset=2), Request(offset=3, done=True)]


class Peer:
    """A fake receiver that pauses after each chunk, and stalls at chunk `parts` unless that is the last."""

    def __init__(self, parts: int, pause_s: float) -> None:
        self.parts = parts
        self.pause_s = pause_s
        self.ended = False

    async def install_snapshot(self, to: str, requests: AsyncIterable[Request], timeout: float) -> Any:
        try:
            async for request in requests:
                await asyncio.sleep(
                    self.pause_s if request.offset < self.parts or self.parts == len(CHUNKS) else 60
                )
            return replication_pb2.InstallSnapshotResponse(success=True)
        finally:
            self.ended = True


@pytest.fixture(autouse=True)
def short_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the interval of the stall check to keep the tests fast."""
    monkeypatch.setattr(snapshots, "POLL_INTERVAL", 0.01)


def sender_to(peer: Peer) -> Snapshots:
    """Return the snapshot sender of a node without replicas, which considers the peer "dead" failed."""
    nothing: Any = None
    driver: Any = SimpleNamespace(loop=asyncio.get_running_loop())
    transport: Any = peer
    pacer = Pacer(float, int, 1)
    return Snapshots(
        driver,
        {},
        {},
        nothing,
        nothing,
        nothing,
        nothing,
        nothing,
        transport,
        pacer,
        lambda to: to == "dead",
        nothing,
        nothing,
        nothing,
        nothing,
    )


def chunks() -> AsyncIterator[Request]:
    return Pacer(float, int, 1).on_loop(CHUNKS)


def deliver(peer: Peer) -> Any:
    """Send the three chunks to `peer`."""
    return sender_to(peer)._deliver("n2", chunks())


async def test_snapshot_of_a_removed_replica_is_not_sent() -> None:
    peer = Peer(3, 0.0)
    await sender_to(peer).send("n2", 0)
    assert not peer.ended


@in_virtual_time
async def test_slow_snapshot_succeeds_while_chunks_make_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large shard can take hours, so the stall timeout applies to each chunk."""
    monkeypatch.setattr(snapshots, "INSTALL_TIMEOUT", 1.0)
    response = await deliver(Peer(3, 0.4))
    assert response.success


@in_virtual_time
async def test_stalled_snapshot_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the shard would stay under-replicated and other snapshots would stay queued."""
    monkeypatch.setattr(snapshots, "INSTALL_TIMEOUT", 0.05)
    peer = Peer(2, 0.0)
    with pytest.raises(PeerUnreachable, match="transfer to n2 made no progress"):
        await deliver(peer)
    await asyncio.sleep(0)
    assert peer.ended


@pytest.mark.parametrize("queued_peer", ["n2", "n3"])
@in_virtual_time
async def test_receiver_may_wait_for_a_long_flush_unless_another_peer_is_queued(queued_peer: str) -> None:
    """One transaction of a flush can take a minute on a slow disk, and a restart would lose all progress."""
    sender = sender_to(Peer(3, 1.5 * snapshots.STALLED_AFTER))
    for key in [("n2", 0), ("n2", 1), (queued_peer, 2)]:
        sender._transfers[key] = asyncio.Event()
    with nullcontext() if queued_peer == "n2" else pytest.raises(PeerUnreachable, match="no progress"):
        await sender._deliver("n2", chunks())


@in_virtual_time
async def test_two_snapshots_of_one_shard_for_one_peer_take_turns() -> None:
    """A repair and Raft can both ask for one, and the first chunk of each would abort the other."""
    sender: Any = sender_to(Peer(0, 0.0))
    steps: list[str] = []

    async def send(*_: object) -> None:
        steps.append("start")
        await asyncio.sleep(1)
        steps.append("end")

    sender._send = send
    sender.replicas = {0: "a replica"}
    await asyncio.gather(sender.send("n2", 0), sender.send("n2", 0))
    assert steps == ["start", "end"] * 2


@in_virtual_time
async def test_snapshots_to_a_failed_peer_yield_to_a_queued_snapshot() -> None:
    """Transfers to a dead host hang, and the queued follower may be needed for a quorum."""
    sender: Any = sender_to(Peer(0, 0.0))
    sent = asyncio.Event()

    async def send(to: str, *_: object) -> None:
        if to == "dead":
            await sender._deliver(to, chunks())
        sent.set()

    sender._send = send
    sender.replicas = dict.fromkeys(range(limits.SNAPSHOTS_SENT_AT_ONCE_MAX), "a replica")
    to_dead_peer = asyncio.gather(*(sender.send("dead", shard) for shard in sender.replicas))
    done, _ = await asyncio.wait((to_dead_peer,), timeout=0.1)
    assert not done  # The transfers continue while no other snapshot is queued.
    await asyncio.wait_for(sender.send("n2", 0), 5)
    assert sent.is_set()
    with pytest.raises(PeerUnreachable, match="dead has failed"):
        await to_dead_peer
