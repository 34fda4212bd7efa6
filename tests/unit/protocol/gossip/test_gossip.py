"""Message-by-message tests of gossip between a few nodes."""

from __future__ import annotations

import itertools
from random import Random

from kvapi.v1.gossip_pb2 import ExchangeRequest, ExchangeResponse, MemberDigest, MemberRecord
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_INACTIVE, NODE_STATE_RECOVERING
from kvnode.limits import NODES_MAX
from kvnode.protocol.gossip import Gossip, GossipSettings

NAMES = ("n1", "n2", "n3")


def node(name: str, names: tuple[str, ...] = NAMES, incarnation: int = 1, fanout: int = 2) -> Gossip:
    me = MemberRecord(name=name, incarnation=incarnation, state=NODE_STATE_ACTIVE)
    return Gossip(me, names, GossipSettings(fanout=fanout), Random(name))


def deliver(sender: str, request: ExchangeRequest, receiver: Gossip, now: float = 0.0) -> ExchangeResponse:
    """Serialize the request, add the sender to its header, and return the receiver's response."""
    wired = ExchangeRequest.FromString(request.SerializeToString())
    wired.message.from_node = sender
    return receiver.on_exchange(wired, now)


def exchange(sender: Gossip, sender_name: str, receiver: Gossip, receiver_name: str, now: float) -> None:
    """Run one full exchange, including the follow-up with the records that the receiver requested."""
    for peer, request in sender.step(now).exchange:
        if peer == receiver_name:
            sender.on_exchange_response(peer, deliver(sender_name, request, receiver), now)
    for peer, request in sender.step(now).exchange:
        assert peer == receiver_name, "only requested records should be sent between rounds"
        sender.on_exchange_response(peer, deliver(sender_name, request, receiver), now)


def known(gossip: Gossip, name: str) -> MemberRecord:
    record = gossip.record_of(name)
    assert record is not None
    return record


def idle(gossip: Gossip, now: float) -> float:
    """Run rounds without delivering them until no update is left to push, and return the new time."""
    for _ in range(20):
        now += 10.0
        gossip.step(now)
    return now


def test_first_exchange_gives_each_node_the_others_record() -> None:
    n1 = node("n1")
    n2 = node("n2")
    exchange(n1, "n1", n2, "n2", now=0.0)
    assert known(n1, "n2") == known(n2, "n2")
    assert known(n2, "n1") == known(n1, "n1")


def test_every_peer_is_chosen_once_before_any_is_chosen_again() -> None:
    names = tuple(f"n{n}" for n in range(1, 8))
    n1 = node("n1", names)
    now = 0.0
    states = itertools.cycle((NODE_STATE_RECOVERING, NODE_STATE_ACTIVE))
    for _ in range(3):
        cycle = []
        for _ in range(3):
            n1.update_self(next(states))
            cycle += [peer for peer, _ in n1.step(now).exchange]
            now += 1.1
        assert sorted(cycle) == sorted(names[1:])


def test_idle_rounds_are_infrequent_and_carry_only_digests() -> None:
    """An idle node contacts one peer every five intervals, and an update restores the normal rate."""
    n1, n2, n3 = (node(name) for name in NAMES)
    exchange(n1, "n1", n2, "n2", now=0.0)
    exchange(n1, "n1", n3, "n3", now=2.0)
    now = idle(n1, 2.0) + 10.0
    actions = n1.step(now)
    assert [len(request.records) for _, request in actions.exchange] == [0]
    assert len(actions.exchange[0][1].digests) >= 2
    assert actions.deadline is not None
    assert 4.5 < actions.deadline - now < 5.5
    assert n1.step(now + 1.2).exchange == ()
    n1.update_self(NODE_STATE_RECOVERING)
    pulled = n1.step(now + 1.2)
    assert [len(request.records) for _, request in pulled.exchange] == [1, 1]


def test_digests_repair_lost_pushes_in_both_directions() -> None:
    n1 = node("n1", ("n1", "n2"))
    n2 = node("n2", ("n1", "n2"))
    n2.update_self(NODE_STATE_RECOVERING)
    now = max(idle(n1, 0.0), idle(n2, 0.0)) + 10.0
    exchange(n1, "n1", n2, "n2", now)
    assert known(n1, "n2").state == NODE_STATE_RECOVERING
    assert known(n2, "n1") == known(n1, "n1")


def test_update_self_increases_the_version_only_if_the_state_changes() -> None:
    n1 = node("n1")
    versions = []
    for state in (NODE_STATE_ACTIVE, NODE_STATE_RECOVERING, NODE_STATE_RECOVERING, NODE_STATE_ACTIVE):
        n1.update_self(state)
        versions.append(known(n1, "n1").version)
    assert versions == [2, 4, 4, 6]


def test_suspected_node_refutes_the_suspicion_everywhere() -> None:
    """The suspect's next version is higher than the suspicion's, so it wins every merge."""
    n1, n2, n3 = (node(name) for name in NAMES)
    exchange(n2, "n2", n1, "n1", now=0.0)
    exchange(n2, "n2", n3, "n3", now=2.0)
    assert n1.report_suspicion("n2", "n1")
    assert not n1.report_suspicion("n2", "n3"), "already suspected"
    exchange(n1, "n1", n3, "n3", now=4.0)
    assert known(n3, "n2").suspected_by == "n1"
    exchange(n3, "n3", n2, "n2", now=6.0)
    exchange(n2, "n2", n3, "n3", now=8.0)
    exchange(n2, "n2", n1, "n1", now=10.0)
    for gossip in (n1, n2, n3):
        assert known(gossip, "n2").suspected_by == ""
        assert known(gossip, "n2").version == 4


def test_suspicion_seen_only_in_a_digest_is_refuted() -> None:
    """A digest above the node's own version is enough, and the response carries the refutation."""
    n2 = node("n2")
    response = deliver("n1", ExchangeRequest(digests=[MemberDigest(name="n2", incarnation=1, version=3)]), n2)
    assert [(record.name, record.version) for record in response.records] == [("n2", 4)]


def test_suspicion_seen_in_a_response_is_refuted() -> None:
    """Responses carry no digests, so the record itself must trigger the refutation."""
    n2 = node("n2")
    suspicion = MemberRecord(name="n2", incarnation=1, version=3, suspected_by="n3")
    n2.on_exchange_response("n1", ExchangeResponse(records=[suspicion]), 0.0)
    assert (known(n2, "n2").version, known(n2, "n2").suspected_by) == (4, "")


def test_suspicion_of_self_or_of_an_unknown_member_is_not_spread() -> None:
    n1 = node("n1")
    assert not n1.report_suspicion("n1", "n2")
    assert not n1.report_suspicion("n2", "n1")


def test_own_record_from_another_incarnation_is_ignored() -> None:
    """Even a higher incarnation must not replace the node's record or cause endless refutations."""
    n1 = node("n1", incarnation=2)
    before = known(n1, "n1")
    claim = MemberRecord(name="n1", incarnation=9, version=2, state=NODE_STATE_INACTIVE)
    stale = MemberRecord(name="n1", incarnation=1, version=99, state=NODE_STATE_INACTIVE)
    deliver("n2", ExchangeRequest(records=[claim, stale]), n1)
    assert known(n1, "n1") == before


def test_stale_or_duplicate_record_is_neither_applied_nor_forwarded() -> None:
    n1 = node("n1")
    n2 = node("n2")
    old = known(n2, "n2")
    n2.update_self(NODE_STATE_RECOVERING)
    new = known(n2, "n2")
    deliver("n2", ExchangeRequest(records=[new]), n1)
    now = idle(n1, 0.0) + 10.0
    deliver("n2", ExchangeRequest(records=[old, new]), n1)
    assert known(n1, "n2") == new
    assert all(not request.records for _, request in n1.step(now).exchange)


def test_record_that_a_peer_asks_for_is_sent_at_once() -> None:
    """A peer that has seen only a digest requests the full record."""
    n1 = node("n1", ("n1", "n2"))
    n2 = node("n2", ("n1", "n2"))
    now = idle(n1, 0.0) + 10.0
    n1.on_exchange_response("n2", ExchangeResponse(), now)
    n1.update_self(NODE_STATE_RECOVERING)
    now = idle(n1, now) + 10.0
    n1.on_exchange_response("n2", ExchangeResponse(wanted=["n1"]), now)
    ((_, request),) = n1.step(now).exchange
    assert [record.state for record in request.records] == [NODE_STATE_RECOVERING]
    n1.on_exchange_response("n2", deliver("n1", request, n2), now)
    assert known(n2, "n1").state == NODE_STATE_RECOVERING


def test_records_of_unknown_members_or_with_invalid_versions_are_ignored() -> None:
    """A peer must not be able to exhaust memory or to insert an impossible version."""
    n1 = node("n1")
    flood = [MemberRecord(name=f"x{n}", incarnation=1, version=2) for n in range(3 * NODES_MAX)]
    nonsense = MemberRecord(name="n2", incarnation=1, version=2**63)
    deliver("n2", ExchangeRequest(records=[*flood, nonsense, MemberRecord(incarnation=1)]), n1)
    assert all(n1.record_of(record.name) is None for record in flood)
    assert n1.record_of("n2") is None
    deliver("n2", ExchangeRequest(records=[MemberRecord(name="n3", incarnation=1, version=2)]), n1)
    assert n1.record_of("n3") is not None, "a configured member should always be accepted"


def test_records_are_copied_on_input_and_output() -> None:
    n1 = node("n1")
    request = ExchangeRequest(records=[MemberRecord(name="n2", incarnation=1, version=2)])
    n1.on_exchange(request, 0.0)
    request.records[0].version = 76
    assert known(n1, "n2").version == 2
    known(n1, "n1").version = 78
    assert known(n1, "n1").version == 2


def test_gossip_without_peers_has_no_deadline() -> None:
    n1 = node("n1", ("n1",))
    actions = n1.step(0.0)
    assert (actions.exchange, actions.deadline) == ((), None)


def test_a_record_that_a_peer_asked_for_is_not_sent_after_its_member_is_removed() -> None:
    """The member is removed between the peer's request and the step that would send the record."""
    n1 = node("n1")
    n3 = node("n3")
    exchange(n1, "n1", n3, "n3", now=0.0)
    n1.on_exchange_response("n2", ExchangeResponse(wanted=["n3", "n1"]), 0.0)
    n1.set_peers(["n2"])
    [(peer, request)] = n1.step(0.0).exchange
    assert (peer, [record.name for record in request.records]) == ("n2", ["n1"])
