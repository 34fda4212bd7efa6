"""Tests how a session merges the tokens in its responses."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvclient._session import SessionToken
from tests.support.fake_cluster import make_token, parse_token


def test_sequential_responses_replace_the_token() -> None:
    """A response without a token changes nothing."""
    token = SessionToken()
    for received in (b"t1", b"t2", b"", b"t2"):
        token.on_response(token.parts(), [received])
    assert token.current() == b"t2"


def test_tokens_of_concurrent_responses_are_concatenated() -> None:
    """The next request carries both tokens, and its response replaces both."""
    token = SessionToken(b"t0")
    sent = token.parts()
    token.on_response(sent, [b"a"])
    token.on_response(sent, [b"b"])
    assert token.current() == b"ab"
    token.on_response(token.parts(), [b"c"])
    assert token.current() == b"c"


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3), st.integers(1, 50)), max_size=60))
def test_token_covers_every_response_in_any_interleaving(steps: list[tuple[bool, int, int]]) -> None:
    """The test's server merges the tokens that it receives, as a real node does."""
    token = SessionToken()
    seen = dict[int, int]()
    in_flight: list[tuple[tuple[bytes, ...], int, int]] = []
    for begins, shard, index in steps:
        if begins or not in_flight:
            in_flight.append((token.parts(), shard, index))
            continue
        sent, shard, index = in_flight.pop(index % len(in_flight))
        merged, _ = parse_token(b"".join(sent))
        merged[shard] = max(index, merged.get(shard, 0))
        token.on_response(sent, [make_token(merged, [])])
        seen[shard] = max(index, seen.get(shard, 0))
    covered, _ = parse_token(token.current())
    assert covered == seen
