"""The stamps of heartbeats: only this life's own clock is believed. A node's goodbye: who hears it, and who is waited for. Its
introduction: until when it says who it is, and what becomes of one that is refused."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvapi.v1 import failure_detection_pb2
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_FAILED, NODE_STATE_INACTIVE
from kvnode.errors import KvnodeError, NotAMember, OldCopy, WrongCluster
from kvnode.peer import heartbeats
from kvnode.peer.heartbeats import LIVES, STAMP_BITS, Heartbeats
from kvnode.peer.transport import PeerUnreachable, PostsByCall
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector
from kvnode.protocol.raft.configuration import Configuration
from tests.sim.loop import SimulatedLoop, run

MARKS = (11, 12)


def life(incarnation: int) -> Heartbeats:
    """The stamping part of a node in this life."""
    made = Heartbeats.__new__(Heartbeats)
    made._headers = SimpleNamespace(incarnation=incarnation)  # type: ignore[assignment]
    return made


@pytest.mark.interpreted
def test_stamp_of_this_life_is_a_time_not_after_it_was_made() -> None:
    """Milliseconds, rounded down: the bound may be too old, never too new."""
    made = life(7)
    heard = made._time_of(made._stamp(1234.5678))
    assert heard == 1234.567


@pytest.mark.interpreted
def test_stamp_of_another_life_says_nothing() -> None:
    """After a reboot the monotonic clock begins anew; an echo of the life before would lie in the future for days."""
    before = life(7)
    after = life(8)
    assert after._time_of(before._stamp(900_000.0)) is None
    assert after._time_of(0) is None


@pytest.mark.interpreted
def test_stamp_of_any_life_fits_its_field() -> None:
    """64 bits, also after a million restarts."""
    made = life(LIVES * 3 + 5)
    stamp = made._stamp(1e9)
    assert stamp < 1 << 64
    assert stamp >> STAMP_BITS == 5
    assert made._time_of(stamp) == 1e9


class Peers(PostsByCall):
    """Heartbeats to n2 and n3, which answer when the test lets them."""

    def __init__(self, interval: float = 60.0) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.detector = FailureDetector("n1", ["n2", "n3"], FailureDetectionSettings(), random.Random(1))
        self.state = NODE_STATE_ACTIVE
        self.news = 0
        self.heard: list[tuple[str, int]] = []
        self.marks: list[tuple[str, tuple[int, ...]]] = []
        self.answers = {peer: asyncio.Event() for peer in ("n2", "n3")}
        self.unreachable: dict[str, None] = {}
        self.refusing: dict[str, KvnodeError] = {}
        driver: Any = SimpleNamespace(
            loop=loop, wake=lambda shard: None, run=lambda step, *arguments: step(*arguments)
        )
        envelopes: Any = SimpleNamespace(incarnation=1, me="n1")
        transport: Any = self
        self.heartbeats = Heartbeats(
            driver,
            {},
            {"n2": "", "n3": ""},
            envelopes,
            transport,
            self.detector,
            interval,
            failure_detection_pb2.Progress,
            lambda: self.state,
            self._on_news,
            MARKS,
            on_space_report=lambda peer, report: None,
            on_response=lambda peer, response: None,
        )

    def _on_news(self) -> None:
        self.news += 1
        self.detector.step(asyncio.get_running_loop().time())

    async def call(self, peer: str, request: failure_detection_pb2.HeartbeatRequest, timeout_s: float) -> Any:
        """The transport's part."""
        self.heard.append((peer, request.state))
        self.marks.append((peer, tuple(request.lives)))
        await self.answers.setdefault(peer, asyncio.Event()).wait()
        if peer in self.unreachable:
            raise PeerUnreachable(peer)
        if peer in self.refusing:
            raise self.refusing[peer]
        answer = failure_detection_pb2.HeartbeatResponse(state=NODE_STATE_ACTIVE)
        answer.message.from_incarnation = 1
        return answer

    async def beaten(self) -> None:
        """Every peer has answered a heartbeat, and the next is due in a minute."""
        for answer in self.answers.values():
            answer.set()
        self.heartbeats.start()
        while any(self.detector.state(peer) != NODE_STATE_ACTIVE for peer in self.answers):
            await asyncio.sleep(0)
        for answer in self.answers.values():
            answer.clear()
        self.heard.clear()

    def say_goodbye(self) -> asyncio.Task[None]:
        """As a node that stops does."""
        self.state = NODE_STATE_INACTIVE
        self.heartbeats.say_goodbye()
        return asyncio.create_task(self.heartbeats.wait_heard(asyncio.get_running_loop().time() + 60))


@pytest.mark.interpreted
async def test_greeting_is_waited_for_until_all_who_can_be_reached_have_heard_it() -> None:
    """Whoever refuses it has heard it, too."""
    peers = Peers()
    peers.heartbeats.start()
    greeted = asyncio.create_task(peers.heartbeats.wait_heard(asyncio.get_running_loop().time() + 60))
    peers.answers["n2"].set()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not greeted.done()
    peers.refusing["n3"] = WrongCluster("n3")
    peers.answers["n3"].set()
    await asyncio.wait_for(greeted, 5)
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_goodbye_is_recorded_and_told_to_all_at_once_and_waited_for() -> None:
    """A minute before their next heartbeat would leave."""
    peers = Peers()
    await peers.beaten()
    news = peers.news
    told = peers.say_goodbye()
    assert (peers.news, peers.detector.state("n1")) == (news + 1, NODE_STATE_INACTIVE)
    while len(peers.heard) < 2:
        await asyncio.sleep(0)
    assert sorted(peers.heard) == [("n2", NODE_STATE_INACTIVE), ("n3", NODE_STATE_INACTIVE)]
    peers.answers["n2"].set()
    for _ in range(10):
        await asyncio.sleep(0)
    assert not told.done()
    peers.answers["n3"].set()
    await told
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_goodbye_does_not_wait_for_who_cannot_be_reached_or_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nor longer than a moment for who says nothing."""
    peers = Peers()
    await peers.beaten()
    monkeypatch.setattr(
        peers.detector,
        "state",
        {"n1": NODE_STATE_ACTIVE, "n2": NODE_STATE_ACTIVE, "n3": NODE_STATE_FAILED}.get,
    )
    monkeypatch.setattr(heartbeats, "HEARD_WAIT_MAX", 60.0)
    peers.unreachable["n2"] = None
    told = peers.say_goodbye()
    peers.answers["n2"].set()
    await asyncio.wait_for(told, 5)
    monkeypatch.setattr(heartbeats, "HEARD_WAIT_MAX", 0.0)
    peers.answers["n2"].clear()
    await peers.say_goodbye()
    peers.heartbeats.stop()


@pytest.mark.interpreted
async def test_answer_confirms_the_round_it_was_asked_in_from_when_that_was_asked() -> None:
    """A strong read that came in between needs an answer to a later question; so does a lease."""
    peers = Peers()
    confirmed = []
    raft = SimpleNamespace(
        on_lead_ack=lambda peer, ack, round_, sent_at, heard_at: confirmed.append((round_, sent_at))
    )
    replica: Any = SimpleNamespace(raft=raft, is_leader=False)
    peers.heartbeats._replicas = {0: replica}
    peers.heartbeats._round = 5
    answer = failure_detection_pb2.HeartbeatResponse(round=4, state=NODE_STATE_ACTIVE)
    answer.acks.add(shard=0, accepted=True)
    sent_at = asyncio.get_running_loop().time() - 1.0
    peers.heartbeats._on_outcome("n2", NODE_STATE_ACTIVE, sent_at, answer)
    assert confirmed == [(4, sent_at)]
    peers.heartbeats.stop()


@pytest.mark.interpreted
def test_peer_with_an_empty_disk_does_not_refuse_this_node() -> None:
    """Else the other one of two nodes would take no writes, nor the command that replaces the lost disk."""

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
def test_start_of_a_node_is_introduced_to_each_peer_until_it_has_answered() -> None:
    """The marks of its latest starts are in every heartbeat until then, and again once a peer refuses it."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.heartbeats.start()
        await asyncio.sleep(0.1)
        assert sorted(peers.marks) == [("n2", MARKS), ("n3", MARKS)]
        assert not peers.heartbeats.is_introduced_to(Configuration(("n1", "n2", "n3")))
        peers.answers["n2"].set()
        await asyncio.sleep(0.1)
        assert peers.heartbeats.is_introduced_to(Configuration(("n1", "n2", "n3")))
        assert not peers.heartbeats.is_introduced_to(Configuration(("n1", "n3"))), (
            "who votes in the shard must know it, not some member"
        )
        peers.marks.clear()
        await asyncio.sleep(1.0)
        assert peers.marks == [("n2", ())]
        peers.refusing["n2"] = WrongCluster("who are you?")
        await asyncio.sleep(1.0)
        peers.marks.clear()
        await asyncio.sleep(1.0)
        assert peers.marks == [("n2", MARKS)]
        peers.heartbeats.stop()

    run(main, 1)


@pytest.mark.interpreted
def test_refusal_of_a_heartbeat_is_logged_once_it_has_lasted() -> None:
    """A new member, or a new start of an old one, is not known everywhere in the same moment; what lasts is said once."""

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
async def test_node_that_hears_it_is_an_old_copy_ends() -> None:
    """It has forgotten what it promised, and must not take part for a moment more. That another one is a copy ends nobody
    else."""
    peers = Peers()
    peers.heartbeats._on_rejected("n2", OldCopy("n3 has run since", node="n3"))
    with pytest.raises(OldCopy):
        peers.heartbeats._on_rejected("n2", OldCopy("n1 has run since", node="n1"))


@pytest.mark.interpreted
def test_members_that_come_and_go_are_greeted_and_forgotten() -> None:
    """Nobody waits for who is no member any more, nor sends it anything."""

    async def main(loop: SimulatedLoop) -> None:
        peers = Peers(interval=1.0)
        peers.heartbeats.start()
        greeted = asyncio.create_task(peers.heartbeats.wait_heard(loop.time() + 60))
        peers.answers["n2"].set()
        await asyncio.sleep(0.1)
        assert not greeted.done()
        peers.detector.set_peers(["n2", "n4"])
        peers.heartbeats.set_peers(["n2", "n4"])
        await asyncio.sleep(0.1)
        assert greeted.done()
        assert ("n4", MARKS) in peers.marks
        peers.answers["n3"].set()  # Its answer comes too late.
        peers.answers["n4"].set()
        peers.heard.clear()
        await asyncio.sleep(2.0)
        assert sorted(dict.fromkeys(peer for peer, _ in peers.heard)) == ["n2", "n4"]
        peers.heartbeats.stop()

    run(main, 1)
