"""Tests the request ids that let the servers deduplicate a client's writes."""

from __future__ import annotations

import os
import threading
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvclient import _request_ids
from kvclient._request_ids import CLOCK_KEPT_S, RENEWALS_MAX, RequestIds, WriteSession
from kvclient._requests import Call, put_call
from kvclient.types import Consistency


def begin_write(ids: RequestIds) -> Call:
    """Return a new write that has been assigned a request id."""
    call = put_call("k", "v", Consistency.STRONG, None, None)
    ids.begin(call)
    return call


def id_of(call: Call) -> kv_pb2.RequestId:
    """Return the request id of `call`."""
    return call.request.request  # type: ignore[no-any-return]


@pytest.fixture
def ids() -> RequestIds:
    """Return the request id generator of one blocking client."""
    return RequestIds(threading.Lock())


def test_writes_get_consecutive_sequence_numbers_in_one_session(ids: RequestIds) -> None:
    """Each client has its own session id of 16 random bytes."""
    request_ids = [id_of(begin_write(ids)) for _ in range(3)]
    assert [request_id.sequence for request_id in request_ids] == [1, 2, 3]
    assert len({request_id.session for request_id in request_ids}) == 1
    assert len(request_ids[0].session) == 16
    assert id_of(begin_write(RequestIds(threading.Lock()))).session != request_ids[0].session


def test_outstanding_write_holds_back_the_acknowledgement_of_later_writes(ids: RequestIds) -> None:
    slow = begin_write(ids)
    fast = begin_write(ids)
    faster = begin_write(ids)
    ids.end(faster)
    ids.end(fast)
    assert id_of(begin_write(ids)).acknowledged == 0
    ids.end(slow)
    assert id_of(begin_write(ids)).acknowledged == 3


@given(st.lists(st.integers(0, 20), max_size=60))
def test_acknowledged_is_always_just_below_the_lowest_outstanding_write(choices: list[int]) -> None:
    """The session keeps no state for acknowledged writes."""
    session = WriteSession()
    outstanding: list[int] = []
    for choice in choices:
        if choice < 8 or not outstanding:
            outstanding.append(session.begin())
        else:
            session.end(outstanding.pop(choice % len(outstanding)))
        assert session.acknowledged == (min(outstanding) if outstanding else session._last + 1) - 1
        assert len(session._ended) == session._last - session.acknowledged - len(outstanding)


def test_start_time_is_the_lowest_reported_clock_plus_elapsed_time(
    ids: RequestIds, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The estimate ignores a node whose clock is ahead, as after a crash, and follows one that is behind.

    An estimate that no node confirms for `CLOCK_KEPT_S` is replaced. The start time is 0 until the first
    clock is reported, and its upper 48 bits are milliseconds.
    """
    clock = SimpleNamespace(monotonic=lambda: 10.0)
    monkeypatch.setattr(_request_ids, "time", clock)
    assert id_of(begin_write(ids)).started == 0
    ids.on_clock(5_000 << 16 | 7)
    clock.monotonic = lambda: 10.25
    assert id_of(begin_write(ids)).started == 5_250 << 16 | 7
    ids.on_clock(8_000 << 16)
    ids.on_clock(0)
    assert id_of(begin_write(ids)).started == 5_250 << 16 | 7
    ids.on_clock(4_900 << 16)
    assert id_of(begin_write(ids)).started == 4_900 << 16
    clock.monotonic = lambda: 10.25 + CLOCK_KEPT_S
    ids.on_clock(20_000 << 16)
    assert id_of(begin_write(ids)).started == 14_900 << 16
    clock.monotonic = lambda: 10.5 + CLOCK_KEPT_S
    ids.on_clock(20_000 << 16)
    assert id_of(begin_write(ids)).started == 20_000 << 16


def test_concurrent_renewals_share_one_new_session_and_use_the_reported_clock(
    ids: RequestIds, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reported clock is used even if it is below the client's estimate, which the server rejected."""
    monkeypatch.setattr(_request_ids, "time", SimpleNamespace(monotonic=lambda: 0.0))
    ids.on_clock(9_000 << 16)
    calls = [begin_write(ids) for _ in range(3)]
    old = id_of(calls[0]).session
    for number, call in enumerate(calls):
        assert ids.renew(call, (1_000 + number) << 16)
    request_ids = [id_of(call) for call in calls]
    assert len({request_id.session for request_id in request_ids} | {old}) == 2
    assert [(request_id.sequence, request_id.acknowledged) for request_id in request_ids] == [
        (1, 0),
        (2, 0),
        (3, 0),
    ]
    assert [request_id.started >> 16 for request_id in request_ids] == [1_000, 1_001, 1_002]
    assert id_of(begin_write(ids)).session == request_ids[0].session
    for call in calls:
        ids.end(call)
    assert id_of(begin_write(ids)).acknowledged == 3


def test_lagging_node_clock_does_not_undo_a_renewal(ids: RequestIds, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each write would be rejected as too old and start its own session.

    The servers would then evict the sessions of other clients. In contrast, a rejection as too new lowers the
    estimate immediately.
    """
    monkeypatch.setattr(_request_ids, "time", SimpleNamespace(monotonic=lambda: 0.0))
    ids.on_clock(1_000 << 16)
    assert ids.renew(begin_write(ids), 9_000 << 16)
    ids.on_clock(1_001 << 16)
    following = begin_write(ids)
    assert id_of(following).started == 9_000 << 16
    assert ids.renew(following, 8_000 << 16)
    ids.on_clock(1_002 << 16)
    assert id_of(begin_write(ids)).started == 1_002 << 16


def test_renewal_without_a_reported_clock_keeps_the_client_estimate(
    ids: RequestIds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_request_ids, "time", SimpleNamespace(monotonic=lambda: 0.0))
    ids.on_clock(9_000 << 16)
    call = begin_write(ids)
    assert ids.renew(call, 0)
    assert id_of(call).started == 9_000 << 16


def test_renewal_is_refused_after_an_attempt_in_doubt_or_too_many_renewals(ids: RequestIds) -> None:
    """With a new request id, a write that is in doubt could be applied twice."""
    call = begin_write(ids)
    for _ in range(RENEWALS_MAX):
        assert ids.renew(call, 1)
    assert ids.renew(call, 1) is False
    doubtful = begin_write(ids)
    doubtful.in_doubt = True
    assert ids.renew(doubtful, 1) is False
    assert ids.renew(put_call("k", "v", Consistency.EVENTUAL, None, None), 1) is False


def test_forked_process_starts_a_new_session(ids: RequestIds, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two processes that share a session would receive each other's results."""
    before = begin_write(ids)
    monkeypatch.setattr(os, "getpid", lambda: -1)
    after = begin_write(ids)
    assert id_of(after).session != id_of(before).session
    assert id_of(after).sequence == 1


def test_concurrent_threads_get_unique_sequence_numbers(ids: RequestIds) -> None:
    seen: list[int] = []

    def work() -> None:
        for _ in range(500):
            call = begin_write(ids)
            seen.append(id_of(call).sequence)
            assert id_of(call).acknowledged < id_of(call).sequence
            ids.end(call)

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    assert sorted(seen) == list(range(1, 4_001))
    assert id_of(begin_write(ids)).acknowledged == 4_000
