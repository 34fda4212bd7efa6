"""Tests of session tokens, which keep a replica from serving a session older data than it has seen."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from kvnode import limits
from kvnode.codec.messages import OriginPosition, SessionPosition, SessionToken
from kvnode.errors import InvalidRequest, SessionLost
from kvnode.routing import session
from kvnode.shard.replica import Replica
from kvnode.types import Origin
from tests.support.pure_cluster import PureCluster
from tests.support.steps import count_steps


@pytest.fixture
def replica() -> Replica:
    """Return the leader of three nodes, with entry 1 applied and its own eventual write 1 pending."""
    cluster = PureCluster(3)
    cluster.time = 10.0
    cluster.start_all()
    cluster.campaign("1")
    cluster.settle()
    cluster.crash("2")
    cluster.crash("3")
    cluster.accept("1", b"k", b"v", "e")
    cluster.durable("1")
    return cluster.nodes["1"].replica


def position(shard: int = 0, revision: int = 0, **origins: int) -> SessionPosition:
    """Return a session position. `n1=3` means write 3 of node "1" in its first incarnation."""
    seen = SessionPosition(shard=shard, revision=revision)
    for name, sequence in origins.items():
        seen.origins.append(OriginPosition(node=name[1:], incarnation=1, sequence=sequence))
    return seen


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        (None, True),
        (position(), True),
        (position(revision=1), True),
        (position(revision=2), False),
        (position(n1=1), True),
        (position(n1=2), False),
        (position(n2=1), False),
        (position(revision=1, n1=1), True),
        (position(revision=2, n1=1), False),
    ],
)
def test_replica_serves_a_session_only_if_it_has_everything_the_session_saw(
    replica: Replica, seen: SessionPosition | None, expected: bool
) -> None:
    assert session.is_served_by(replica, seen) is expected


def test_advance_keeps_the_maximum_of_each_position(replica: Replica) -> None:
    """Other shards' positions are kept, and origins whose writes are all applied are dropped."""
    replica.machine.eventual.sequenced[Origin("3", 1)] = 5
    before = SessionToken(positions=[position(revision=7, n3=5, n2=4), position(shard=3, revision=9)])
    after = session.decode(
        session.advance(before.encode(), replica, 1, 2, {Origin("2", 1): 3, Origin("1", 1): 1}, 7)
    )
    expected = position(revision=7, n2=4, n1=1)
    expected.hlc = 7
    expected.history = replica.machine.generation
    expected.generation = 1
    assert session.position(after, 0) == expected
    assert session.position(after, 3) == position(shard=3, revision=9)


def test_token_of_a_simple_operation_has_no_origins(replica: Replica) -> None:
    token = session.decode(session.advance(b"", replica, 1, 5, {}, 0))
    (seen,) = token.positions
    assert (seen.revision, seen.history, list(seen.origins)) == (5, replica.machine.generation, [])


@pytest.mark.parametrize(("behind", "refused"), [(0, False), (1, True), (-1, True)])
def test_session_of_another_generation_is_rejected(replica: Replica, behind: int, refused: bool) -> None:
    """A cluster that was recreated with the same name lacks the session's data, whatever its log length."""
    seen = position(revision=1)
    seen.history = replica.machine.generation - behind
    with (
        pytest.raises(SessionLost, match=r"another cluster.*start a new session")
        if refused
        else nullcontext()
    ):
        session.check_history(replica, seen)


def test_generation_is_not_checked_if_session_or_replica_has_none(replica: Replica) -> None:
    """An empty replica may still receive the entries that the session saw."""
    session.check_history(replica, position(revision=9))
    seen = position(revision=1)
    seen.history = 7
    replica.machine.generation = 0
    session.check_history(replica, seen)


def test_concatenated_tokens_merge_to_the_maximum() -> None:
    """Clients combine the tokens of concurrent operations by concatenating them."""
    one = SessionToken(positions=[position(revision=3, n1=2)]).encode()
    two = SessionToken(positions=[position(revision=2, n1=4, n2=1)]).encode()
    assert session.position(session.decode(one + two), 0) == position(revision=3, n1=4, n2=1)


def test_merged_tokens_list_each_shard_once() -> None:
    """The token of a long session must not grow."""
    one = SessionToken(positions=[position(revision=3, n1=2), position(shard=4, revision=1)]).encode()
    two = SessionToken(positions=[position(revision=2, n1=4)]).encode()
    whole = session.merge([one, two, b"", one])
    assert list(session.decode(whole).positions) == [
        position(revision=3, n1=4),
        position(shard=4, revision=1),
    ]


@pytest.mark.parametrize("token", [b"\xff", b"\x0a\x05ab", bytes(limits.SESSION_TOKEN_SIZE_BYTES_MAX + 1)])
def test_malformed_token_is_rejected(token: bytes) -> None:
    with pytest.raises(InvalidRequest) as error:
        session.decode(token)
    assert error.value.field == "session"


def test_token_of_empty_positions_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="not a valid session token"):
        session.decode(b"\x0a\x00" * 1_000)


def test_tokens_with_many_shards_are_processed_in_linear_time(replica: Replica) -> None:
    """A 64 KiB token from a client must not block the event loop for seconds."""

    def read(shards: int) -> None:
        token = SessionToken(positions=[position(n, n) for n in range(shards)]).encode()
        assert len(session.decode(session.merge([token])).positions) == shards
        assert len(session.decode(session.advance(token, replica, 1, 1, {}, 0)).positions) == shards

    assert count_steps(lambda: read(1_000)) < 3 * count_steps(lambda: read(500))
    read(7_000)
