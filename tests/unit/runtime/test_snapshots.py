"""A snapshot on its way: however long it takes, it goes on while the peer takes parts, and no longer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable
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
PARTS = [Request(offset=1), Request(offset=2), Request(offset=3, done=True)]


class Peer:
    """Takes so many parts, one after each pause."""

    def __init__(self, parts: int, pause_s: float) -> None:
        self.parts = parts
        self.pause_s = pause_s
        self.ended = False

    async def install_snapshot(self, to: str, requests: AsyncIterable[Request], timeout: float) -> Any:
        """As `Transport.install_snapshot`."""
        try:
            async for request in requests:
                await asyncio.sleep(
                    self.pause_s if request.offset < self.parts or self.parts == len(PARTS) else 60
                )
            return replication_pb2.InstallSnapshotResponse(success=True)
        finally:
            self.ended = True


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests do not wait for long."""
    monkeypatch.setattr(snapshots, "POLL_INTERVAL", 0.01)


def sender_to(peer: Peer) -> Snapshots:
    """Of a node without a replica."""
    nothing: Any = None
    driver: Any = SimpleNamespace(loop=asyncio.get_running_loop())
    transport: Any = peer
    background = Pacer(float, int, 1)
    return Snapshots(
        driver,
        {},
        {},
        nothing,
        nothing,
        nothing,
        nothing,
        transport,
        background,
        lambda to: to == "dead",
        nothing,
        nothing,
    )


def deliver(peer: Peer) -> Any:
    """Sends the parts there."""
    return sender_to(peer)._deliver("n2", iter(PARTS))


async def test_snapshot_of_a_shard_that_was_given_up_while_it_waited_for_its_turn_is_none() -> None:
    """The node goes on."""
    peer = Peer(3, 0.0)
    await sender_to(peer).send("n2", 0)
    assert not peer.ended


@in_virtual_time
async def test_snapshot_that_takes_longer_than_a_stall_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large shard takes hours; each part says that it goes on."""
    monkeypatch.setattr(snapshots, "STALLED_AFTER", 1.0)
    response = await deliver(Peer(3, 0.4))
    assert response.success


@in_virtual_time
async def test_peer_that_takes_no_more_of_a_snapshot_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else its shard would have one copy fewer for as long as the peer hangs, and others wait for their turn."""
    monkeypatch.setattr(snapshots, "STALLED_AFTER", 0.05)
    peer = Peer(2, 0.0)
    with pytest.raises(PeerUnreachable, match="transfer to n2 made no progress"):
        await deliver(peer)
    await asyncio.sleep(0)
    assert peer.ended


@in_virtual_time
async def test_snapshots_for_a_failed_peer_give_way_to_one_that_waits() -> None:
    """A dead host says nothing, so each attempt at it lasts; the follower behind them may be what the majority lacks."""
    sender: Any = sender_to(Peer(0, 0.0))
    turn_has_come = asyncio.Event()

    async def send(to: str, _: object) -> None:
        if to == "dead":
            await sender._deliver(to, iter(PARTS))
        turn_has_come.set()

    sender._send = send
    sender._replicas = {0: "a replica"}
    in_vain = asyncio.gather(*(sender.send("dead", 0) for _ in range(limits.SNAPSHOTS_SENT_AT_ONCE_MAX)))
    done, _ = await asyncio.wait((in_vain,), timeout=0.1)
    assert not done  # While nobody waits they go on.
    await asyncio.wait_for(sender.send("n2", 0), 5)
    assert turn_has_come.is_set()
    with pytest.raises(PeerUnreachable, match="dead has failed"):
        await in_vain
