"""Tests of `Relay` together with `RelaySession`, over streams in memory and in virtual time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvnode import limits
from kvnode.api.relayed import RelayedMethods
from kvnode.codec.messages import GetRequest, PutRequest
from kvnode.errors import InvalidRequest, NotLeader, Unavailable, WrongCluster
from kvnode.observability.span_context import SAMPLED, SpanContext
from kvnode.peer.relay_server import RelayedCall
from kvnode.peer.transport import PeerUnreachable
from tests.support.relay_pair import MemoryStream, RelayPair, settle
from tests.support.virtual_time import in_virtual_time

HALF_A_MESSAGE = limits.RELAY_MESSAGE_SIZE_BYTES // 2


def calls_by_message(stream: MemoryStream) -> list[list[bytes]]:
    """Return the first two bytes of each request in each message that the caller has sent."""
    return [[call.request[:2] for call in request.calls] for request in stream.requests]


# ---- batching ----


@in_virtual_time
async def test_calls_of_one_loop_iteration_share_one_message_per_peer() -> None:
    pair = RelayPair()
    for request, to in ((b"b1", "b"), (b"c1", "c")):
        pair.call(request, to=to)
    await settle()
    pair.call(b"b2")
    pair.call(b"c2", to="c")
    pair.loop.call_soon(pair.call, b"b4")
    pair.call(b"b3", "Prepare")
    await settle()
    assert [calls_by_message(stream) for stream in pair.streams] == [
        [[], [b"b1"], [b"b2", b"b3"], [b"b4"]],
        [[], [b"c1"], [b"c2"]],
    ]
    assert pair.peer.started == [b"b1", b"b2", b"b3", b"b4"]


@in_virtual_time
async def test_results_of_one_loop_iteration_share_one_message_and_may_overtake() -> None:
    pair = RelayPair()
    await pair.start(b"1", b"2", b"3")
    pair.peer.calls[b"3"].respond(b"three")
    pair.peer.calls[b"2"].respond(b"")
    await settle()
    assert pair.outcomes == {b"3": b"three", b"2": b""}
    pair.peer.calls[b"1"].fail(NotLeader("not me", leader="c:1"))
    await settle()
    assert (type(pair.outcomes[b"1"]), pair.outcomes[b"1"].metadata["leader"]) == (NotLeader, "c:1")
    assert [len(response.results) for response in pair.streams[0].responses] == [0, 2, 1]
    assert (len(pair.deadlines), pair.peer.cancelled) == (0, [])


@pytest.mark.parametrize("method", ["ReadIndex", "TransactionStatus", "Renew"])
@in_virtual_time
async def test_control_call_does_not_queue_behind_data(method: str) -> None:
    """Invariant 21."""
    pair = RelayPair()
    await pair.start(b"first")
    pair.streams[0].pause()
    await pair.start(b"data")
    await pair.start(b"control", method=method)
    assert pair.peer.started == [b"first", b"control"]
    assert [stream.is_control for stream in pair.streams] == [False, True]


@in_virtual_time
async def test_call_carries_its_sender_remaining_time_hops_and_trace() -> None:
    pair = RelayPair()
    pair.transport.opens_paused = True
    span = SpanContext("5" * 32, "6" * 16, SAMPLED, "vendor=x", is_remote=False)
    pair.relay.call("b", "Put", b"1", 3.0, lambda outcome: None, span, 2)
    await asyncio.sleep(1)
    pair.streams[0].resume()
    await settle()
    call = pair.peer.calls[b"1"]
    assert (call.sender, call.deadline, call.hops) == ("a", pytest.approx(3.0), 2)
    parent = call.headers.remote_span()
    assert parent is not None
    assert (parent.trace_id, parent.span_id, parent.state) == (span.trace_id, span.span_id, "vendor=x")


@in_virtual_time
async def test_large_calls_and_results_are_split_over_several_messages() -> None:
    pair = RelayPair()
    requests = [b"r%d" % number + bytes(HALF_A_MESSAGE) for number in range(5)]
    await pair.start(*requests)
    assert calls_by_message(pair.streams[0]) == [[], [b"r0", b"r1"], [b"r2", b"r3"], [b"r4"]]
    for request in requests:
        pair.peer.calls[request].respond(request)
    await settle()
    assert [len(response.results) for response in pair.streams[0].responses if response.results] == [2, 2, 1]
    assert [pair.outcomes[request] == request for request in requests] == [True] * 5


@in_virtual_time
async def test_calls_are_refused_while_the_peer_has_not_read_the_backlog(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer reports what it has read even if no call has a result."""
    monkeypatch.setattr(limits, "RELAY_BACKLOG_SIZE_BYTES_MAX", 3 * HALF_A_MESSAGE)
    pair = RelayPair()
    await pair.start(b"open")
    pair.streams[0].pause()
    requests = [b"r%d" % number + bytes(HALF_A_MESSAGE) for number in range(5)]
    await pair.start(*requests)
    assert [request[:2] for request in pair.outcomes if pair.is_refused(request)] == [b"r3", b"r4"]
    pair.streams[0].resume()
    await settle()
    await pair.start(b"again")
    assert [request[:2] for request in pair.peer.started] == [b"op", b"r0", b"r1", b"r2", b"ag"]


# ---- whether a failed call may have taken effect ----


@in_virtual_time
async def test_no_call_is_sent_before_the_first_response() -> None:
    """A stream that fails earlier has therefore had no effect."""
    pair = RelayPair()
    pair.transport.opens_paused = True
    await pair.start(b"1")
    await pair.start(b"2")
    assert not any(calls_by_message(pair.streams[0]))
    pair.streams[0].end(PeerUnreachable("connection reset", lost=True))
    await settle()
    assert (pair.is_refused(b"1"), pair.is_refused(b"2")) == (True, True)


@in_virtual_time
async def test_broken_stream_refuses_only_unsent_calls_and_nothing_is_sent_again() -> None:
    """The transport's own `refused` describes a connection attempt, not the calls."""
    pair = RelayPair()
    await pair.start(b"sent")
    pair.streams[0].end(PeerUnreachable("connection refused", refused=True))
    pair.call(b"unsent")
    await settle()
    assert (pair.is_refused(b"sent"), pair.is_refused(b"unsent")) == (False, True)
    assert pair.outcomes[b"sent"].lost
    await pair.start(b"later")
    assert (pair.peer.started, len(pair.streams)) == ([b"sent", b"later"], 2)


@in_virtual_time
async def test_call_that_expires_after_it_was_sent_is_not_refused() -> None:
    pair = RelayPair()
    pair.call(b"1", timeout=1.0)
    await asyncio.sleep(0.99)
    assert not pair.outcomes
    await asyncio.sleep(0.02)
    assert (pair.is_refused(b"1"), pair.peer.cancelled) == (False, [b"1"])


@in_virtual_time
async def test_call_that_expires_unsent_is_refused_and_never_sent() -> None:
    pair = RelayPair()
    pair.transport.opens_paused = True
    pair.call(b"1", timeout=1.0)
    await asyncio.sleep(1.01)
    pair.streams[0].resume()
    await pair.start(b"2")
    assert (pair.is_refused(b"1"), pair.peer.started) == (True, [b"2"])


@in_virtual_time
async def test_call_to_a_non_member_is_refused() -> None:
    pair = RelayPair()
    pair.call(b"1", to="z")
    await settle()
    assert (pair.is_refused(b"1"), len(pair.deadlines)) == (True, 0)


# ---- cancellation and the end of a stream ----


@in_virtual_time
async def test_cancellation_reaches_only_that_call_on_the_peer() -> None:
    pair = RelayPair()
    sent = pair.call(b"sent")
    await pair.start(b"other")
    sent.cancel()
    pair.call(b"unsent").cancel()
    await settle()
    assert (pair.peer.started, pair.peer.cancelled) == ([b"sent", b"other"], [b"sent"])
    assert (pair.outcomes, len(pair.deadlines)) == ({}, 1)


@in_virtual_time
async def test_result_that_crosses_a_cancellation_is_ignored() -> None:
    pair = RelayPair()
    call = pair.call(b"1")
    await pair.start(b"2")
    for request in (b"1", b"2"):
        pair.peer.calls[request].respond(b"done")
    call.cancel()
    await settle()
    assert pair.outcomes == {b"2": b"done"}


@in_virtual_time
async def test_end_of_the_stream_cancels_the_running_calls_and_starts_no_more() -> None:
    pair = RelayPair()
    await pair.start(b"answered", b"running")
    pair.peer.calls[b"answered"].respond(b"")
    pair.streams[0].receiver.close()
    await pair.start(b"late")
    assert (pair.peer.started, pair.peer.cancelled) == ([b"answered", b"running"], [b"running"])


@in_virtual_time
async def test_drain_finishes_running_calls_and_rejects_new_ones() -> None:
    """The end with OK proves that a call without a result was never started."""
    pair = RelayPair()
    await pair.start(b"running")
    stream = pair.streams[0]
    stream.receiver.drain()
    await pair.start(b"new")
    assert (type(pair.outcomes[b"new"]), stream.is_closed) == (Unavailable, False)
    stream.pause()
    await pair.start(b"unread")
    pair.peer.calls[b"running"].respond(b"done")
    await settle()
    stream.resume()
    await settle()
    assert (pair.outcomes[b"running"], pair.is_refused(b"unread")) == (b"done", True)
    assert (pair.peer.started, stream.is_closed) == ([b"running"], True)


@in_virtual_time
async def test_drain_ends_when_the_last_call_is_cancelled() -> None:
    pair = RelayPair()
    call = pair.call(b"1")
    await settle()
    pair.streams[0].receiver.drain()
    await settle()
    call.cancel()
    await settle()
    assert pair.streams[0].is_closed


@pytest.mark.parametrize("ending", ["result", "cancellation", "idle"])
@in_virtual_time
async def test_retired_stream_takes_no_new_calls_and_closes_after_its_last(ending: str) -> None:
    pair = RelayPair()
    call = pair.call(b"old")
    await settle()
    if ending == "idle":
        pair.peer.calls[b"old"].respond(b"done")
        await settle()
    pair.streams[0].is_retired = True
    await pair.start(b"new")
    old, new = pair.streams
    assert (calls_by_message(new), old.is_closed) == ([[], [b"ne"]], ending == "idle")
    if ending == "cancellation":
        call.cancel()
    pair.peer.calls[b"old"].respond(b"done")
    await settle()
    assert pair.outcomes == ({} if ending == "cancellation" else {b"old": b"done"})
    await pair.start(b"newer")
    assert [stream.is_closed for stream in pair.streams] == [True, False]


# ---- invalid messages ----


@in_virtual_time
async def test_request_with_a_bad_header_starts_nothing_and_ends_the_stream() -> None:
    pair = RelayPair()
    await pair.start(b"running")
    pair.peer.headers.uids["a"] = "another-disk"
    await pair.start(b"rejected")
    assert (pair.peer.started, pair.peer.cancelled) == ([b"running"], [b"running"])
    assert not pair.is_refused(b"running")
    assert "lost its disk" in str(pair.outcomes[b"rejected"])


@in_virtual_time
async def test_response_with_a_bad_header_is_not_used() -> None:
    """The peer may have acted, so the error must not be definite, as `WrongCluster` would be."""
    pair = RelayPair()
    await pair.start(b"1")
    pair.headers.uids["b"] = "another-disk"
    pair.peer.calls[b"1"].respond(b"done")
    await settle()
    assert WrongCluster.definite
    assert (pair.is_refused(b"1"), pair.streams[0].is_closed) == (False, True)
    await pair.start(b"2")
    assert (pair.is_refused(b"2"), pair.peer.started) == (True, [b"1"])


@in_virtual_time
async def test_unknown_method_and_raising_handler_fail_only_their_calls() -> None:
    def reject(call: RelayedCall, request: bytes) -> None:
        raise NotLeader("not me")

    pair = RelayPair()
    pair.peer.handlers["Get"] = reject
    pair.call(b"1", "Watch")
    pair.call(b"2", "Get")
    await pair.start(b"3")
    assert [type(outcome) for outcome in pair.outcomes.values()] == [InvalidRequest, NotLeader]
    assert pair.peer.started == [b"3"]


@in_virtual_time
async def test_duplicate_of_a_running_call_is_not_started() -> None:
    pair = RelayPair()
    await pair.start(b"1")
    pair.streams[0].receiver.on_request(pair.streams[0].requests[-1])
    assert pair.peer.started == [b"1"]


# ---- access rules (invariant 58) ----

GET = GetRequest(key=b"k").encode()
PUT = PutRequest(key=b"k").encode() + PutRequest(value=b"v").encode()


def serve_forwarded(pair: RelayPair) -> list[RelayedCall]:
    """Give the peer the real handlers of forwarded requests, and return the calls that they pass on."""
    served: list[RelayedCall] = []
    kv: Any = SimpleNamespace(serve=lambda *arguments: served.append(arguments[-1](False)[0]))
    pair.peer.handlers.update(RelayedMethods(kv, kv, lambda *_: None).handlers())
    return served


@pytest.mark.interpreted
@pytest.mark.parametrize(("method", "message"), [("Get", GET), ("Put", PUT)], ids=["get", "put"])
@in_virtual_time
async def test_call_that_was_authorized_by_older_rules_is_rejected(method: str, message: bytes) -> None:
    pair = RelayPair()
    served = serve_forwarded(pair)
    pair.peer.advance_map(changes_access=True)
    await pair.start(message, method=method)
    assert (type(pair.outcomes.pop(message)), served) == (Unavailable, [])
    pair.headers.apply_cluster_map(pair.peer.headers.map)
    await pair.start(message, method=method)
    assert len(served) == 1


@pytest.mark.interpreted
@pytest.mark.parametrize("changes_access", [False, True])
@in_virtual_time
async def test_change_of_the_rules_withholds_the_response_to_a_read_but_not_to_a_write(
    changes_access: bool,
) -> None:
    """The write has taken effect, so a definite error would be false."""
    pair = RelayPair()
    served = serve_forwarded(pair)
    await pair.start(GET, method="Get")
    await pair.start(PUT)
    pair.peer.advance_map(changes_access)
    for call in served:
        call.respond(b"done")
    await settle()
    assert pair.outcomes[PUT] == b"done"
    assert type(pair.outcomes[GET]) is (Unavailable if changes_access else bytes)


@pytest.mark.interpreted
@in_virtual_time
async def test_change_of_the_rules_withholds_a_response_that_is_waiting_for_the_next_message() -> None:
    pair = RelayPair()
    served = serve_forwarded(pair)
    await pair.start(GET, method="Get")
    served[0].respond(b"secret")
    pair.peer.advance_map(changes_access=True)
    await settle()
    assert type(pair.outcomes[GET]) is Unavailable


@pytest.mark.parametrize("method", ["ReadIndex", "Collect"])
@pytest.mark.parametrize("ending", ["fetched", "failed", "expired"])
@in_virtual_time
async def test_result_for_a_read_waits_for_the_newer_map_of_the_peer(method: str, ending: str) -> None:
    pair = RelayPair()
    await pair.start(b"read", method=method)
    await pair.start(b"write")
    pair.peer.advance_map()
    for call in pair.peer.calls.values():
        call.respond(b"done")
    await settle()
    [(peer, epoch, fetched)] = pair.fetches
    assert (peer, epoch, pair.outcomes) == ("b", pair.peer.headers.map.epoch, {b"write": b"done"})
    if ending == "expired":
        await asyncio.sleep(61)
        assert fetched.cancelled()
    elif ending == "failed":
        fetched.set_exception(PeerUnreachable("no map"))
    else:
        fetched.set_result(None)
    await settle()
    assert type(pair.outcomes[b"read"]) is (bytes if ending == "fetched" else PeerUnreachable)


@in_virtual_time
async def test_stopped_relay_fails_its_calls_and_sends_nothing() -> None:
    """The node seals its clock next, so a message could not get a header."""
    pair = RelayPair()
    await pair.start(b"sent")
    pair.call(b"unsent")
    messages = calls_by_message(pair.streams[0])
    pair.relay.stop()
    assert (pair.is_refused(b"sent"), pair.is_refused(b"unsent")) == (False, True)
    pair.call(b"later")
    await settle()
    assert pair.is_refused(b"later")
    assert [calls_by_message(stream) for stream in pair.streams] == [messages]
