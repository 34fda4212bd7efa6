"""Tests of the limit on responses that their clients have not read yet (invariant 15)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.memory_budget import MemoryBudget
from kvnode.runtime import response_memory
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import Claim, ResponseMemory, StreamClaim

LIMIT = limits.RESPONSES_SIZE_BYTES_MAX
LARGE = LIMIT // 4


def pool() -> ResponseMemory:
    return ResponseMemory(asyncio.get_running_loop(), MemoryBudget())


def within(seconds: float) -> RequestContext:
    return RequestContext(asyncio.get_running_loop().time() + seconds)


def fill(memory: ResponseMemory, user: str, connections: list[str]) -> list[Claim]:
    """Ask for one large response on each connection, and return the claims that have found room."""
    claims = [Claim(memory, user, connection) for connection in connections]
    return [claim for claim in claims if claim.grow(LARGE)]


class Client:
    """The transport's side of a response, whose client reads `step_bytes` between any two checks."""

    def __init__(self, claim: Claim, step_bytes: int) -> None:
        self._claim = claim
        self._step_bytes = step_bytes
        self._read_bytes = 0
        self.is_blocked = True
        claim.keep_for(self)

    @property
    def connection_progress_bytes(self) -> int:
        self._read_bytes += self._step_bytes
        return self._read_bytes

    def discard_response(self) -> None:
        self._claim.release()

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        self.on_done = callback


async def test_connection_that_fills_the_limit_delays_only_its_own_large_responses() -> None:
    memory = pool()
    assert len(fill(memory, "", ["slow"] * 10)) == 4
    assert Claim(memory, "", "slow").grow(limits.RESPONSE_SIZE_BYTES_FREE)
    assert fill(memory, "", ["other"])


async def test_many_connections_of_one_user_leave_room_for_another_user() -> None:
    memory = pool()
    fill(memory, "hostile", [str(number) for number in range(100)])
    assert memory.total == 2 * LIMIT
    assert len(fill(memory, "other", ["a", "b"])) == 1


async def test_writes_of_one_anonymous_connection_leave_room_for_another() -> None:
    memory = pool()
    for _ in range(20):
        Claim(memory, "", "slow").set(LARGE)
    assert len(fill(memory, "", ["other", "other"])) == 1


async def test_many_anonymous_connections_cannot_fill_the_memory() -> None:
    connections = [str(number) for number in range(100)]
    assert len(fill(pool(), "", connections)) == response_memory.ANONYMOUS_CONNECTIONS_MAX


async def test_connections_of_a_user_leave_room_for_a_caller_without_a_user() -> None:
    """A peer that forwards the watches of other users is such a caller."""
    memory = pool()
    for number in range(100):
        Claim(memory, "hostile", str(number)).set(LARGE)
    assert fill(memory, "", ["peer"])


async def test_slow_anonymous_connections_leave_room_for_a_user() -> None:
    memory = pool()
    fill(memory, "", [str(number) for number in range(100)])
    assert fill(memory, "user", ["other"])


async def test_excessive_responses_of_one_user_do_not_make_that_of_another_excessive() -> None:
    memory = pool()
    claims = [Claim(memory, user, user) for user in ["hostile"] * 17 + ["other"]]
    excessive = []
    for claim in claims:
        claim.set(LARGE)
        excessive.append(claim.is_excessive)
    assert excessive == [False] * 16 + [True, False]


async def test_unread_events_of_a_closed_stream_still_count() -> None:
    memory = pool()
    claim = StreamClaim(memory, "", "a", Client(Claim(memory, "", "a"), 0), lambda: None)
    claim.on_produced([bytes(LARGE)])
    claim.close()
    assert memory.total == LARGE


async def test_all_waiting_claims_that_fit_get_room_in_one_iteration() -> None:
    memory = pool()
    for _ in range(5):
        memory.enqueue(Claim(memory, "", "a"), LARGE, lambda: None)
    await asyncio.sleep(0)
    assert memory.total == LIMIT


async def test_one_huge_response_leaves_room_for_other_connections() -> None:
    memory = pool()
    assert Claim(memory, "", "list").grow(10 * LIMIT)
    assert fill(memory, "", ["other"])


async def test_smaller_response_does_not_overtake_a_waiting_one() -> None:
    memory = pool()
    held = fill(memory, "", ["a"] * 4)
    waiting = asyncio.ensure_future(Claim(memory, "", "a").wait(2 * LARGE, within(30)))
    await asyncio.sleep(0)
    held[0].release()
    assert not fill(memory, "", ["a"])
    held[1].release()
    await waiting
    assert memory.total == LIMIT


async def test_wait_ends_at_the_deadline() -> None:
    memory = pool()
    fill(memory, "", ["a"] * 4)
    with pytest.raises(Overloaded, match="have not read"):
        await Claim(memory, "", "a").wait(LARGE, within(0))


async def test_only_stalled_responses_are_discarded_for_a_waiting_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(response_memory, "STALL_INTERVAL", 0)
    memory = pool()
    held = fill(memory, "user", list("abcdefgh"))
    for number, claim in enumerate(held):
        Client(claim, response_memory.PROGRESS_BYTES_MIN if number else 1)
    await Claim(memory, "user", "other").wait(LARGE, within(30))
    assert [claim.size_bytes for claim in held] == [0] + [LARGE] * 7


async def test_response_that_does_not_wait_for_its_client_is_not_discarded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The gateway may still be rendering the response, or a stream may have sent it during the check."""
    monkeypatch.setattr(response_memory, "STALL_INTERVAL", 0)
    memory = pool()
    held = fill(memory, "user", list("abcdefgh"))
    clients = [Client(claim, 0) for claim in held]
    clients[0].is_blocked = False
    assert not fill(memory, "user", ["other"])
    held[1].set(0)
    held[1].set(LARGE)
    held[1].keep_for(clients[1])
    while held[2].size_bytes:
        await asyncio.sleep(0)
    assert [claim.size_bytes for claim in held] == [LARGE] * 2 + [0] * 6


async def test_granted_room_of_a_closed_stream_can_be_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_memory, "STALL_INTERVAL", 0)
    memory = pool()
    held = fill(memory, "user", list("abcdefgh"))
    client = Client(Claim(memory, "", "z"), 0)
    granted = asyncio.Event()
    claim = StreamClaim(memory, "user", "z", client, granted.set)
    monkeypatch.setattr(client, "discard_response", claim.release)
    assert not claim.may_produce()
    held[0].release()
    await granted.wait()
    claim.close()
    held[0].set(LARGE - claim.size_bytes)
    await Claim(memory, "user", "other").wait(LARGE, within(5))
    assert claim.size_bytes == 0


async def test_queued_replies_count_until_they_are_produced_or_their_call_ends() -> None:
    memory = pool()
    clients = [Client(Claim(memory, "", "a"), 0) for _ in range(2)]
    slow, other = (StreamClaim(memory, "", "a", client, lambda: None) for client in clients)
    reserved = limits.WATCH_REPLIES_RESERVED_PER_STREAM
    slow.admit_request(limits.WATCH_REPLIES_MAX)
    slow.close()
    other.admit_request(reserved)
    with pytest.raises(Overloaded, match="replies on watch streams are unread"):
        other.admit_request(reserved + 1)
    clients[0].on_done(None)
    slow.admit_request(1)
    other.admit_request(reserved + 1)
    other.on_produced([b"reply"])
    assert memory.queued_replies == 0
