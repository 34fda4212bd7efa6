"""Tests how the client chooses the node for an operation."""

from __future__ import annotations

import random

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2, message_pb2
from kvclient import errors
from kvclient._health import TRIAL_INTERVAL_S
from kvclient._requests import get_call, put_call
from kvclient._routing import BALANCER_S, Router
from kvclient.types import Consistency
from kvcommon.hashing import KEY_HASH
from kvcommon.status import CONNECT_FAILED, CONNECTION_LOST, unknown
from tests.support.fake_cluster import ConstantRandom

STRONG = get_call("k", Consistency.STRONG, None)
EVENTUAL = get_call("k", Consistency.EVENTUAL, None)
WRITE = put_call("k", "v", Consistency.STRONG, None, None)
EVENTUAL_WRITE = put_call("k", "v", Consistency.EVENTUAL, None, None)


def topology(
    leader: str = "n1", epoch: int = 1, term: int = 1, key_hash: str = KEY_HASH, directories: str = ""
) -> cluster_pb2.TopologyResponse:
    """Return a cluster map with one shard that is replicated on three of four nodes."""
    response = cluster_pb2.TopologyResponse(epoch=epoch, key_hash=key_hash)
    for number in range(1, 5):
        response.members.add(
            name=f"n{number}", address=f"h:{number}", uid=directories and f"{directories}{number}"
        )
    response.shards.add(shard=0, leader=leader, term=term, replicas=["n1", "n2", "n3"])
    return response


@pytest.fixture
def router() -> Router:
    """Return a router that has a cluster map, never explores, and has had a response from every node."""
    result = Router(("h:1", "h:9"), ConstantRandom())
    result.load(topology(), 0.0)
    for number in range(1, 5):
        result.health.of(f"h:{number}").on_response(0.0)
    return result


def test_router_without_a_map_uses_a_seed_address() -> None:
    assert Router(("h:7",), random.Random(1)).node_for(STRONG, 0.0) == "h:7"


def test_strong_calls_go_to_the_leader_and_others_to_the_nearest_replica(router: Router) -> None:
    """A node without a replica of the shard is not chosen, even if it has the lowest latency."""
    for address, latency in (("h:1", 0.2), ("h:2", 0.3), ("h:3", 0.1), ("h:4", 0.001)):
        router.health.of(address).on_latency(latency)
    assert router.node_for(STRONG, 0.0) == "h:1"
    assert router.node_for(EVENTUAL, 0.0) == "h:3"


@pytest.mark.parametrize(
    ("leader_s", "follower_s", "chosen"),
    [(0.0005, 0.0001, "h:1"), (0.014, 0.01, "h:1"), (0.02, 0.01, "h:2")],
)
def test_eventual_calls_prefer_the_leader_unless_a_replica_is_clearly_nearer(
    router: Router, leader_s: float, follower_s: float, chosen: str
) -> None:
    for address, latency in (("h:1", leader_s), ("h:2", follower_s), ("h:3", 1.0)):
        router.health.of(address).on_latency(latency)
    assert router.node_for(EVENTUAL_WRITE, 0.0) == router.node_for(EVENTUAL, 0.0) == chosen
    router.health.on_failure("h:1", 0.0)
    assert router.node_for(EVENTUAL_WRITE, 0.0) == "h:2"


def test_only_reads_try_random_or_unmeasured_replicas() -> None:
    router = Router(("h:1", "h:2", "h:3"), random.Random(1))
    router.load(topology(), 0.0)
    router.health.of("h:1").on_latency(0.01)
    assert {router.node_for(EVENTUAL_WRITE, 0.0) for _ in range(1_000)} == {"h:1"}
    assert {router.node_for(EVENTUAL, 0.0) for _ in range(1_000)} == {"h:1", "h:2", "h:3"}


def test_failed_leader_is_avoided_until_a_probe_succeeds(router: Router) -> None:
    """Meanwhile another replica forwards the call or reports the new leader."""
    assert (
        router.on_error(STRONG, "h:1", errors.Unavailable("gone", reason=CONNECTION_LOST), 0.0, 0.0) is True
    )
    assert router.node_for(STRONG, 0.01) in ("h:2", "h:3")
    assert router.node_for(STRONG, 5.0) in ("h:2", "h:3")
    assert router.health.take_due(5.0, 1.0) == ("h:1",)
    router.health.of("h:1").on_probe_succeeded()
    assert router.node_for(STRONG, 5.0) == "h:1"


def test_advertised_address_is_not_used_until_it_responds() -> None:
    """Behind a tunnel the advertised addresses are unreachable, so the seed address remains a fallback."""
    router = Router(("tunnel:1",), ConstantRandom())
    router.load(topology(), 0.0)
    assert router.node_for(STRONG, 0.0) == router.node_for(EVENTUAL, 0.0) == "tunnel:1"
    assert set(router.health.take_due(0.0, 1.0)) == {"h:1", "h:2", "h:3", "h:4"}
    router.health.of("h:1").on_probe_succeeded()
    assert router.node_for(STRONG, 0.0) == "h:1"
    for number in (1, 2, 3):
        router.health.on_failure(f"h:{number}", 0.0)
    assert router.node_for(STRONG, 0.0, "h:1") == "tunnel:1"


def test_map_of_a_recreated_cluster_replaces_the_old_map() -> None:
    """The new cluster restarts its epochs and terms. It is recognized because all member uids are new."""
    router = Router(("h:1",), ConstantRandom())
    router.load(topology(leader="n2", epoch=7, term=9, directories="old"), 0.0)
    assert router.load(topology(leader="n1", epoch=1, term=1, directories="old"), 0.0) is False
    assert router.load(topology(leader="n1", epoch=1, term=1, directories="new"), 0.0) is True
    assert router.map is not None
    assert router.map.leaders == ["h:1"]


def test_advertised_address_of_another_cluster_is_not_even_a_last_resort() -> None:
    router = Router(("tunnel:1",), ConstantRandom())
    router.load(topology(directories="ours"), 0.0)
    for number in range(1, 5):
        assert not router.accept_source(f"h:{number}", topology(directories="theirs"))
    router.health.on_failure("tunnel:1", 0.0)
    assert router.node_for(STRONG, 0.0, "tunnel:1") == "tunnel:1"
    assert router.accept_source("h:2", topology(directories="ours"))
    assert router.node_for(STRONG, 0.0, "tunnel:1") == "h:2"
    assert router.accept_source("tunnel:1", topology(directories="recreated"))


def test_unknown_outcome_caused_by_a_lost_connection_marks_the_node_unusable(router: Router) -> None:
    router.on_error(WRITE, "h:1", unknown(errors.Unavailable("gone", reason=CONNECTION_LOST)), 0.0, 0.0)
    assert not router.health.is_usable("h:1", 0.01)


def test_not_leader_hint_is_followed_only_if_it_names_a_member(router: Router) -> None:
    router.on_error(STRONG, "h:1", errors.NotLeader("x", metadata={"leader": "h:3"}), 0.0, 0.0)
    assert router.node_for(STRONG, 0.0) == "h:3"
    router.on_error(STRONG, "h:3", errors.NotLeader("x", metadata={"leader": "stranger:1"}), 0.0, 0.0)
    assert router.map is not None
    assert router.map.leaders == [None]
    assert router.node_for(STRONG, 0.0, "h:3") in ("h:1", "h:2")


def test_short_timeout_does_not_mark_the_node_unusable(router: Router) -> None:
    """A timeout after 10 ms is no evidence that the node has failed, but one after a second is."""
    assert router.on_error(STRONG, "h:1", errors.DeadlineExceeded("x"), 0.0, 0.01) is False
    assert router.health.is_usable("h:1", 0.0)
    assert router.on_error(STRONG, "h:1", errors.DeadlineExceeded("x"), 1.0, 1.0) is True
    assert not router.health.is_usable("h:1", 1.0)


@pytest.mark.parametrize("kind", [errors.DeadlineExceeded, errors.Unavailable])
def test_failure_of_one_shard_does_not_mark_the_node_unusable(
    router: Router, kind: type[errors.KvError]
) -> None:
    router.on_error(STRONG, "h:1", kind("x", metadata={"shard": "0"}), 1.0, 1.0)
    assert router.health.is_usable("h:1", 1.0)


def test_timeout_does_not_mark_a_node_that_has_served_other_calls_meanwhile(router: Router) -> None:
    router.health.of("h:1").on_response(0.9)
    router.on_error(STRONG, "h:1", errors.DeadlineExceeded("x"), 1.0, 1.0)
    assert router.health.is_usable("h:1", 1.0)


def test_node_that_has_timed_out_is_preferred_to_unreachable_nodes(router: Router) -> None:
    for node in router.nodes[1:]:
        router.on_error(STRONG, node, errors.Unavailable("x", reason=CONNECT_FAILED), 0.0, 0.0)
    router.on_error(STRONG, "h:1", errors.DeadlineExceeded("x"), 1.0, 1.0)
    assert router.node_for(EVENTUAL, 1.0) == "h:1"


def test_responses_update_the_cached_leader(router: Router) -> None:
    """A response from a former leader or from an unknown node triggers a refresh of the cluster map."""
    assert router.on_served(kv_pb2.Served(node="n2", role=kv_pb2.ROLE_LEADER)) is False
    assert router.node_for(STRONG, 0.0) == "h:2"
    assert router.on_served(kv_pb2.Served(node="n2", role=kv_pb2.ROLE_FOLLOWER)) is True
    assert router.map is not None
    assert router.map.leaders == [None]
    assert router.on_served(kv_pb2.Served(node="n9", role=kv_pb2.ROLE_LEADER)) is True


def test_response_with_a_newer_epoch_triggers_a_map_refresh(router: Router) -> None:
    served = kv_pb2.Served(shard=0, node="n1", role=kv_pb2.ROLE_LEADER, epoch=1)
    assert not router.on_served(served)
    served.epoch = 2
    assert router.on_served(served)
    router.load(topology(epoch=2), 0.0)
    assert not router.on_served(served)


def test_load_ignores_an_older_epoch_or_term(router: Router) -> None:
    """A map from a lagging node must not replace newer information."""
    router.load(topology(leader="n2", epoch=2, term=5), 0.0)
    assert router.load(topology(leader="n1", epoch=1, term=9), 0.0) is False
    assert router.load(topology(leader="n1", epoch=2, term=4), 0.0) is True
    assert router.node_for(STRONG, 0.0) == "h:2"
    assert router.load(topology(leader="n3", epoch=2, term=6), 0.0) is True
    assert router.node_for(STRONG, 0.0) == "h:3"


def test_member_reported_as_failed_is_avoided(router: Router) -> None:
    failed = topology(epoch=2)
    failed.members[2].state = message_pb2.NODE_STATE_FAILED
    router.load(failed, 0.0)
    assert not router.health.is_usable("h:3", 0.0)


def test_replacement_at_the_address_of_a_failed_member_is_used(router: Router) -> None:
    """Both nodes are members while a disk is being replaced."""
    replacing = topology(epoch=2)
    replacing.members[2].state = message_pb2.NODE_STATE_FAILED
    replacing.members.add(name="n3~2", address="h:3", state=message_pb2.NODE_STATE_ACTIVE)
    router.load(replacing, 0.0)
    assert router.health.is_usable("h:3", 0.0)


def test_unknown_key_hash_leaves_routing_to_the_nodes(router: Router) -> None:
    """A client that cannot compute shards still works, because any node accepts any request."""
    router.load(topology(epoch=2, key_hash="crc-99"), 0.0)
    assert router.node_for(STRONG, 0.0) in ("h:1", "h:2", "h:3", "h:4")


def test_retry_returns_to_the_balancer_once_no_member_has_responded() -> None:
    router = Router(("h:9",), ConstantRandom())
    router.load(topology(), 0.0)
    assert router.node_for(STRONG, 0.0, avoid="h:9") != "h:9"
    for number in range(1, 5):
        router.health.on_probe_failed(f"h:{number}", 0.0)
    assert router.node_for(STRONG, 0.0, avoid="h:9") == "h:9"


def test_only_a_balancer_is_asked_for_another_backend(router: Router) -> None:
    error = errors.NoLeader("no leader")
    assert router.wants_other_backend("h:9", error, 0.0)
    assert not router.wants_other_backend("h:1", error, 0.0)
    assert not router.wants_other_backend("h:9", errors.InvalidArgument("too long"), 0.0)


@pytest.mark.parametrize(("message", "after_s"), [("Socket closed", BALANCER_S), ("Connection refused", 0.0)])
def test_cluster_behind_a_balancer_is_unreachable_only_after_its_health_checks(
    message: str, after_s: float
) -> None:
    """A refusal comes from the balancer itself, whereas a closed connection may come from one node."""
    router = Router(("h:9",), ConstantRandom())
    router.load(topology(), 0.0)
    error = errors.Unavailable(message, reason=CONNECT_FAILED, definite=True)
    for now in range(20):
        for node in router.nodes:
            router.on_error(STRONG, node, error, now, 0.0)
        assert router.are_all_unreachable(now) == (now >= after_s)


def spread_nodes(router: Router, now: float) -> list[str]:
    """Return the sorted nodes of six strong gets for a busy leader."""
    call = get_call("k", Consistency.STRONG, None)
    call.is_spread = True
    return sorted(router.node_for(call, now) for _ in range(6))


def test_gets_for_a_busy_leader_take_turns_among_the_usable_replicas(router: Router) -> None:
    for number in range(1, 5):
        router.health.of(f"h:{number}").spread_read_s = 0.002
    assert spread_nodes(router, 0.0) == ["h:1", "h:1", "h:2", "h:2", "h:3", "h:3"]
    router.health.on_failure("h:2", 0.0)
    assert spread_nodes(router, 0.0) == ["h:1", "h:1", "h:1", "h:1", "h:3", "h:3"]


def test_slow_or_unmeasured_follower_gets_one_strong_get_per_interval(router: Router) -> None:
    router.health.of("h:1").spread_read_s = 0.002
    router.health.of("h:2").spread_read_s = 0.030
    for now in (0.0, TRIAL_INTERVAL_S):
        assert spread_nodes(router, now) == ["h:1", "h:1", "h:1", "h:1", "h:2", "h:3"]
        assert spread_nodes(router, now) == ["h:1"] * 6
