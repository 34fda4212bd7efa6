"""Tests how a session and a client merge the tokens in their responses."""

from __future__ import annotations

import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvapi.v1.kv_pb2 import Served, SessionPosition
from kvapi.v1.kv_pb2 import SessionToken as TokenMessage
from kvclient._session import SEEN_NODES_MAX, ClientSeen, Positions, SessionToken, positions_of, text_of
from kvclient.errors import SessionInvalid
from kvnode import rules


def at(
    revision: int, shard: int = 0, generation: int = 1, incarnation: int = 1, **pending: int
) -> SessionPosition:
    """Return a position. `pending` has the sequence number of each node's last pending write."""
    origins = [{"node": node, "incarnation": incarnation, "sequence": last} for node, last in pending.items()]
    return SessionPosition(shard=shard, revision=revision, generation=generation, origins=origins)


def served(*positions: SessionPosition) -> Served:
    """Return the metadata of a response from the shard of the last position."""
    return Served(shard=positions[-1].shard, session=TokenMessage(positions=positions).SerializeToString())


def seen_after(*responses: Served) -> SessionPosition:
    """Return the field `seen` of an eventual write to shard 0 by a client that has had these responses."""
    client = ClientSeen(threading.Lock())
    for response in responses:
        client.on_served(response)
    position = SessionPosition()
    client.fill(position, 0)
    return position


def test_sequential_responses_replace_the_position() -> None:
    """A response without a token changes nothing."""
    token = SessionToken()
    for response in (served(at(1, n1=1)), served(at(2)), Served()):
        token.on_response(token.positions, [response])
    assert positions_of(token.current()) == [at(2)]


def test_concurrent_response_settles_only_the_writes_that_its_request_has_carried() -> None:
    token = SessionToken([at(1, n1=1, n2=1)])
    sent = token.positions
    token.on_response(sent, [served(at(1, n1=1, n2=2))])
    token.on_response(sent, [served(at(5))])
    assert positions_of(token.current()) == [at(5, n2=2)]


def test_response_from_several_shards_settles_no_write() -> None:
    token = SessionToken([at(1, n1=1)])
    token.on_response(token.positions, [served(at(2)), served(at(3, shard=1))])
    assert positions_of(token.current()) == [at(2, n1=1), at(3, shard=1)]


def test_tokens_of_different_generations_cannot_be_combined() -> None:
    with pytest.raises(SessionInvalid):
        SessionToken([at(1), at(1, generation=2)])


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3), st.integers(1, 50)), max_size=60))
def test_token_covers_every_response_in_any_interleaving(steps: list[tuple[bool, int, int]]) -> None:
    """The test's server advances the token that it receives, as a real node does."""
    token = SessionToken()
    seen = dict[int, int]()
    in_flight: list[tuple[Positions, int, int]] = []
    for begins, shard, index in steps:
        if begins or not in_flight:
            in_flight.append((token.positions, shard, index))
            continue
        sent, shard, index = in_flight.pop(index % len(in_flight))
        others = dict(sent)
        reached = max(index, others.pop(shard, at(0)).revision)
        token.on_response(sent, [served(*others.values(), at(reached, shard, n1=reached))])
        seen[shard] = max(index, seen.get(shard, 0))
    assert positions_of(token.current()) == [at(index, shard, n1=index) for shard, index in seen.items()]


@given(st.integers(0, 2**64 - 1))
def test_text_form_round_trips(revision: int) -> None:
    assert positions_of(text_of(served(at(revision)).session)) == [at(revision)]


def test_client_keeps_the_highest_index_and_write_of_each_shard() -> None:
    responses = [served(at(5, n1=2)), served(at(3, n1=1, n2=1)), served(at(9, shard=1, n3=1)), Served()]
    assert seen_after(*responses) == at(5, n1=2, n2=1)


def test_client_keeps_only_the_latest_incarnation_of_a_node() -> None:
    latest = at(1, incarnation=2, n1=1)
    assert seen_after(served(at(1, n1=8)), served(latest), served(at(1, n1=9))) == latest


def test_client_starts_again_in_a_new_generation() -> None:
    assert seen_after(served(at(9, n1=9)), served(at(1, generation=2))) == at(1, generation=2)


def test_client_names_only_as_many_recent_nodes_as_a_server_accepts() -> None:
    names = [f"n{number}" for number in range(SEEN_NODES_MAX + 2)]
    seen = seen_after(*(served(at(1, **{name: 1})) for name in names))
    assert [origin.node for origin in seen.origins] == names[-rules.SEEN_NODES_MAX :]


def test_client_names_its_own_writes_of_a_key_until_they_are_sequenced() -> None:
    client = ClientSeen(threading.Lock())
    keys = [b"%d" % number for number in range(1, 1_001)]
    for sequence, key in enumerate(keys, 1):
        token = kv_pb2.SessionToken(positions=[kv_pb2.SessionPosition(hlc=sequence, generation=1)])
        response = kv_pb2.Served(
            node="n1", session=token.SerializeToString(), incarnation=1, sequence=sequence
        )
        response.sequenced = min(sequence - 1, 500)
        client.on_served(response, kv_pb2.PutRequest(key=key))
    request = kv_pb2.TxnRequest(compare=[kv_pb2.Compare(key=key) for key in keys])
    client.fill_shards(request, is_write=False)
    assert [each.key for each in request.seen[0].awaited] == keys[500:]
