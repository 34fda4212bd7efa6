"""Tests of heartbeats: timestamps, startup and shutdown announcements, boot ids and rejections."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import failure_detection_pb2
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_FAILED, NODE_STATE_INACTIVE, Message
from kvnode.codec.messages import HeartbeatRequest, HeartbeatResponse, ShardAck
from kvnode.errors import KvnodeError, NotAMember, StaleDataDir, WrongCluster
from kvnode.peer import heartbeats
from kvnode.peer.heartbeats import INCARNATION_MODULUS, STAMP_BITS, Heartbeats
from kvnode.peer.transport import PeerUnreachable, PostsByCall
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.raft.configuration import Configuration
from tests.sim.loop import SimulatedLoop, run

BOOT_IDS = (11, 12)


def stamper(incarnation: int) -> Heartbeats:
    """Return a bare `Heartbeats` that can only create and decode the stamps of `incarnation`."""
    instance = Heartbeats.__new__(Heartbeats)
    instance._headers = SimpleNamespace(incarnation=incarnation)  # type: ignore[assignment]
    return instance


@pytest.mark.interpreted
def test_stamp_decodes_to_its_time_rounded_down() -> None:
    """Rounding down makes a staleness bound conservative."""
    instance = stamper(7)
    received = instance._time_of(instance._stamp(1234.5678))
    assert received == 1234.567


@pytest.mark.interpreted
def test_stamp_of_another_incarnation_is_ignored() -> None:
    """The monotonic clock restarts on reboot, so an echoed old stamp could lie days in the future."""
    before = stamper(7)
    after = stamper(8)
    assert after._time_of(before._stamp(900_000.0)) is None
    assert after._time_of(0) is None


@pytest.mark.interpreted
def test_stamp_fits_64_bits_for_any_incarnation() -> None:
    instance = stamper(INCARNATION_MODULUS * 3 + 5)
    stamp = instance._stamp(1e9)
    assert stamp < 1 << 64
    assert stamp >> STAMP_BITS == 5
    assert instance._time_of(stamp) == 1e9


class Peers(PostsByCall):
    """The heartbeats of n1, with a fake transport on which each peer responds when its event is set."""

    def __init__(self, interval: float = 60.0) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.detector = FailureDetector("n1", ["n2", "n3"], FailureDetectionSettings(), random.Random(1))
        self.state = NODE_STATE_ACTIVE
        self.news = 0
        self.received: list[tuple[str, int]] = []
        self.boot_ids: list[tuple[str, tuple[int, ...]]] = []
        self.answers = {peer: asyncio.Event() for peer in ("n2", "n3")}
        self.unreachable: dict[str, None] = {}
        self.refusing: dict[str, KvnodeError] = {}
        driver: Any = SimpleNamespace(
            loop=loop, time=loop.time, wake=lambda shard: None, run=lambda step, *arguments: step(*arguments)
        )
        headers: Any = SimpleNamespace(incarnation=1, me="n1")
        transport: Any = self
        self.stale: list[StaleDataDir] = []
        standing: Any = SimpleNamespace(
            accepted=0, is_stale=False, on_accepted=lambda: None, on_stale=self.stale.append
        )
        self.heartbeats = Heartbeats(
            driver,
            {},
            {"n2": "", "n3": ""},
            headers,
            transport,
            self.detector,
            interval,
            1.0,
            failure_detection_pb2.Progress,
            lambda: self.state,
            self._on_news,
            BOOT_IDS,
            standing,
            on_space_report=lambda peer, report: None,
            on_response=lambda peer, response: None,
            precise_clock=loop.time,
        )

    def _on_news(self) -> None:
        self.news += 1
        self.detector.step(asyncio.get_running_loop().time())

    async def call(self, peer: str, request: HeartbeatRequest, timeout_s: float) -> Any:
        """Record the heartbeat, wait for the peer's event, and then respond or fail as scripted."""
        self.received.append((peer, request.state))
        self.boot_ids.append((peer, tuple(request.lives)))
        await self.answers.setdefault(peer, asyncio.Event()).wait()
        if peer in self.unreachable:
            raise PeerUnreachable(peer)
        if peer in self.refusing:
            raise self.refusing[peer]
        return HeartbeatResponse(
            message=Message(from_incarnation=1),
            state=NODE_STATE_ACTIVE,
            progress=failure_detection_pb2.Progress(),
        )

    async def start_and_wait_active(self) -> None:
        """Start heartbeats, wait until every peer is active, and block further responses."""
        for answer in self.answers.values():
            answer.set()
        self.heartbeats.start()
        while any(self.detector.state(peer) != NODE_STATE_ACTIVE for peer in self.answers):
            await asyncio.sleep(0)
        for answer in self.answers.values():
            answer.clear()
        self.received.clear()

    def say_goodbye(self) -> asyncio.Task[None]:
        """Announce a shutdown and return the task that waits for the peers to receive it."""
        self.state = NODE_STATE_INACTIVE
        self.heartbeats.announce_shutdown()
        return asyncio.create_task(self.heartbeats.wait_announced(asyncio.get_running_loop().time() + 60))


@pytest.mark.interpreted
async def test_startup_announcement_waits_for_every_reachable_peer() -> None:
    """A rejection also shows that the peer received the heartbeat."""
    peers = Peers()
    peers.heartbeats.start()
    announced = asyncio.create_task(peers.heartbeats.wait_announced(asyncio.get_running_loop().time() + 60))
    peers.answers["n2"].set()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not announced.done()
    peers.refusing["n3"] = WrongCluster("n3")
    peers.answers["n3"].set()
    await asyncio.wait_for(announced, 5)
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_shutdown_is_announced_to_all_peers_immediately() -> None:
    """The next regular heartbeat is not due for a minute."""
    peers = Peers()
    await peers.start_and_wait_active()
    news = peers.news
    announced = peers.say_goodbye()
    assert (peers.news, peers.detector.state("n1")) == (news + 1, NODE_STATE_INACTIVE)
    while len(peers.received) < 2:
        await asyncio.sleep(0)
    assert sorted(peers.received) == [("n2", NODE_STATE_INACTIVE), ("n3", NODE_STATE_INACTIVE)]
    peers.answers["n2"].set()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not announced.done()
    peers.answers["n3"].set()
    await announced
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_shutdown_announcement_does_not_wait_for_unreachable_or_failed_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The wait for a silent peer is bounded too."""
    peers = Peers()
    await peers.start_and_wait_active()
    monkeypatch.setattr(
        peers.detector,
        "state",
        {"n1": NODE_STATE_ACTIVE, "n2": NODE_STATE_ACTIVE, "n3": NODE_STATE_FAILED}.get,
    )
    monkeypatch.setattr(heartbeats, "ANNOUNCE_WAIT_MAX", 60.0)
    peers.unreachable["n2"] = None
    announced = peers.say_goodbye()
    peers.answers["n2"].set()
    await asyncio.wait_for(announced, 5)
    monkeypatch.setattr(heartbeats, "ANNOUNCE_WAIT_MAX", 0.0)
    peers.answers["n2"].clear()
    await peers.say_goodbye()
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_response_confirms_only_the_round_and_send_time_of_its_request() -> None:
    """A strong read or lease that starts later needs a response to a later heartbeat."""
    peers = Peers()
    confirmed = []
    raft = SimpleNamespace(
        on_heartbeat_ack=lambda peer, ack, round_, sent_at, heard_at: confirmed.append((round_, sent_at))
    )
    replica: Any = SimpleNamespace(raft=raft, is_leader=False)
    peers.heartbeats._replicas = {0: replica}
    peers.heartbeats._round = 5
    answer = HeartbeatResponse(round=4, state=NODE_STATE_ACTIVE)
    answer.acks.append(ShardAck(shard=0, accepted=True))
    sent_at = asyncio.get_running_loop().time() - 1.0
    schedule = peers.heartbeats._schedules["n2"]
    schedule.sent_at = sent_at
    peers.heartbeats._on_outcome(schedule, answer)
    assert confirmed == [(4, sent_at)]
    peers.heartbeats.stop()


@pytest.mark.interpreted
def test_peer_with_an_empty_disk_does_not_count_as_rejecting() -> None:
    """Otherwise the survivor of two nodes would reject writes and the command that replaces the peer."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.answers["n2"].set()
        peers.refusing["n2"] = NotAMember("this node is not serving yet")
        peers.heartbeats.start()
        await asyncio.sleep(1.5)
        assert not peers.heartbeats.is_rejected()
        peers.refusing["n2"] = WrongCluster("who are you?")
        await asyncio.sleep(1.5)
        assert peers.heartbeats.is_rejected()
        peers.heartbeats.stop()

    run(main, seed=1)


@pytest.mark.interpreted
def test_boot_ids_are_sent_to_each_peer_until_it_responds() -> None:
    """They are sent again after the peer rejects a heartbeat."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.heartbeats.start()
        await asyncio.sleep(0.1)
        assert sorted(peers.boot_ids) == [("n2", BOOT_IDS), ("n3", BOOT_IDS)]
        assert not peers.heartbeats.is_introduced_to(Configuration(("n1", "n2", "n3")))
        peers.answers["n2"].set()
        await asyncio.sleep(0.1)
        assert peers.heartbeats.is_introduced_to(Configuration(("n1", "n2", "n3")))
        assert not peers.heartbeats.is_introduced_to(Configuration(("n1", "n3"))), (
            "a voter of the shard must know the incarnation, not just any member"
        )
        peers.boot_ids.clear()
        await asyncio.sleep(1.0)
        assert peers.boot_ids == [("n2", ())]
        peers.refusing["n2"] = WrongCluster("who are you?")
        await asyncio.sleep(1.0)
        peers.boot_ids.clear()
        await asyncio.sleep(1.0)
        assert peers.boot_ids == [("n2", BOOT_IDS)]
        peers.heartbeats.stop()

    run(main, 1)


@pytest.mark.interpreted
def test_rejected_heartbeats_are_logged_once_after_a_grace_period() -> None:
    """Peers learn of a new member or incarnation at different times, so brief rejections are normal."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=0.25)
        for answer in peers.answers.values():
            answer.set()
        peers.refusing["n2"] = WrongCluster("another cluster")
        with capture_logs() as logs:
            peers.heartbeats.start()
            await asyncio.sleep(0.9)
            assert logs == []
            await asyncio.sleep(5.0)
            assert [(entry["event"], entry["peer"], entry["error"]) for entry in logs] == [
                ("heartbeat rejected", "n2", "another cluster")
            ]
            del peers.refusing["n2"]
            await asyncio.sleep(1.0)
            peers.refusing["n2"] = WrongCluster("another cluster")
            await asyncio.sleep(5.0)
            assert len(logs) == 2
        peers.heartbeats.stop()

    run(main, 1)


@pytest.mark.interpreted
async def test_node_stops_when_a_peer_reports_its_data_directory_as_stale() -> None:
    """The node may have forgotten votes and acknowledgements. A report about another node is ignored."""
    peers = Peers()
    peers.heartbeats._on_rejected("n2", StaleDataDir("n3 has run since", node="n3"))
    peers.heartbeats._on_rejected("n2", StaleDataDir("n1 has run since", node="n1"))
    assert [error.message for error in peers.stale] == ["n1 has run since"]


@pytest.mark.interpreted
def test_set_peers_starts_and_stops_heartbeats() -> None:
    """A pending announcement no longer waits for a removed peer."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.heartbeats.start()
        announced = asyncio.create_task(peers.heartbeats.wait_announced(loop.time() + 60))
        peers.answers["n2"].set()
        await asyncio.sleep(0.1)
        assert not announced.done()
        peers.detector.set_peers(["n2", "n4"])
        peers.heartbeats.set_peers(["n2", "n4"])
        await asyncio.sleep(0.1)
        assert announced.done()
        assert ("n4", BOOT_IDS) in peers.boot_ids
        peers.answers["n3"].set()  # n3 responds after its removal.
        peers.answers["n4"].set()
        peers.received.clear()
        await asyncio.sleep(2.0)
        assert sorted(dict.fromkeys(peer for peer, _ in peers.received)) == ["n2", "n4"]
        peers.heartbeats.stop()

    run(main, 1)


@pytest.mark.interpreted
def test_peer_that_is_removed_right_after_a_failure_gets_no_further_heartbeat() -> None:
    """The heartbeat that became due meanwhile is sent one step of the loop after the failure."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.heartbeats.start()
        await asyncio.sleep(1.5)
        peers.received.clear()
        schedule = peers.heartbeats._schedules["n3"]
        peers.heartbeats._on_outcome(schedule, PeerUnreachable("n3"))
        peers.detector.set_peers(["n2"])
        peers.heartbeats.set_peers(["n2"])
        peers.heartbeats._maybe_send(schedule)
        await asyncio.sleep(0.1)
        assert not peers.received
        peers.heartbeats.stop()

    run(main, 1)
