"""Tests the retry policy: which errors are retried, the backoff, and the final error."""

from __future__ import annotations

import random

import pytest

from kvclient import errors
from kvclient._retry import attempt_share, backoff_after, final_error, may_retry
from kvcommon.status import CONNECT_FAILED, CONNECTION_LOST, unknown

LOST = errors.Unavailable("gone", reason=CONNECTION_LOST)

# Columns: error, whether a read or a write with a request id is retried, whether another write is retried.
TABLE = [
    (errors.NoLeader("x"), True, True),
    (errors.NotLeader("x"), True, True),
    (errors.WrongShard("x"), True, True),
    (errors.Overloaded("x"), True, True),
    (errors.Unavailable("x", definite=True), True, True),
    (errors.Unavailable("x", reason=CONNECT_FAILED, definite=True), True, True),
    (errors.Unavailable("x", definite=False), True, False),
    (LOST, True, False),
    (unknown(LOST), True, False),
    (errors.OutcomeUnknown("the server's own"), True, False),
    (errors.DeadlineExceeded("x"), True, False),
    (unknown(errors.DeadlineExceeded("x")), True, False),
    (unknown(errors.InternalError("x", reason="UNKNOWN")), True, False),
    (unknown(errors.ClientClosed("x", reason="CANCELLED")), True, False),
    (errors.CompareFailed("x"), False, False),
    (errors.Conflict("x"), False, False),
    (errors.RequestIdExpired("x"), False, False),
    (errors.SessionInvalid("x"), False, False),
    (errors.KvError("x", reason="CHANGE_REFUSED", definite=True), False, False),
    (errors.NoSpace("x"), False, False),
    (errors.InvalidArgument("x"), False, False),
    (errors.DataLoss("x"), False, False),
    (errors.WrongCluster("x"), False, False),
    (errors.Unsupported("x"), False, False),
    (errors.ClientClosed("x", definite=True), False, False),
    (unknown(errors.ClientClosed("x")), False, False),
    (errors.InternalError("x"), False, False),
    (unknown(errors.InternalError("x")), False, False),
    (errors.Overloaded("x", reason="RESOURCE_EXHAUSTED", definite=False), False, False),
]


@pytest.mark.parametrize(
    ("error", "repeatable", "other"), TABLE, ids=lambda value: getattr(value, "reason", None)
)
def test_may_retry_depends_on_the_error_and_on_whether_the_call_is_repeatable(
    error: errors.KvError, repeatable: bool, other: bool
) -> None:
    """A write without a request id is never retried after an error that is not definite."""
    assert may_retry(error, is_repeatable=True) is repeatable
    assert may_retry(error, is_repeatable=True, retries_conflict=True) is (
        repeatable or isinstance(error, errors.Conflict)
    )
    assert may_retry(error, is_repeatable=False) is other
    error.definite = False
    assert may_retry(error, is_repeatable=False) is False


@pytest.mark.parametrize("error", [error for error, _, _ in TABLE], ids=lambda error: error.reason)
def test_final_error_after_attempt_in_doubt_is_definite_only_for_compare_failed(
    error: errors.KvError,
) -> None:
    """Without an attempt in doubt, the error is returned unchanged."""
    error.definite = type(error).default_definite
    error.attempts = 3
    assert final_error(error, None, in_doubt=False) is error
    final = final_error(error, None, in_doubt=True)
    if isinstance(error, errors.CompareFailed) or not error.definite:
        assert final is error
    else:
        assert isinstance(final, errors.OutcomeUnknown)
        assert (final.cause, final.definite, final.attempts) == (error, False, 3)


def test_final_error_is_the_previous_error_if_the_last_attempt_was_never_sent() -> None:
    """The previous error explains the failure better than the queue timeout does."""
    before = errors.NoLeader("x")
    late = errors.QueueTimeout("y")
    assert final_error(late, before, in_doubt=False) is before
    final = final_error(late, before, in_doubt=True)
    assert isinstance(final, errors.OutcomeUnknown)
    assert final.cause is before


def test_final_error_prefers_no_leader_to_a_failed_connection() -> None:
    no_leader = errors.NoLeader("x")
    refused = errors.Unavailable("y", reason="CONNECT_FAILED", definite=True)
    refused.attempts = 7
    assert final_error(refused, refused, in_doubt=False, no_leader=no_leader) is no_leader
    assert no_leader.attempts == 7
    assert not final_error(refused, refused, in_doubt=True, no_leader=no_leader).definite
    lost = errors.OutcomeUnknown("z")
    assert final_error(lost, refused, in_doubt=True, no_leader=no_leader) is lost


def test_backoff_grows_exponentially_with_jitter_up_to_a_limit() -> None:
    """The backoff doubles from 20 ms to 1 s, with jitter over its upper half."""
    rng = random.Random(1)
    for attempt in range(2, 40):
        longest = min(1.0, 0.02 * 2 ** (attempt - 1))
        pauses = [backoff_after(errors.NoLeader("x"), attempt, rng) for _ in range(50)]
        assert longest / 2 <= min(pauses) < max(pauses) <= longest


def test_backoff_is_at_least_the_server_retry_delay() -> None:
    assert backoff_after(errors.Overloaded("x", retry_after=3.0), 1, random.Random(1)) >= 3.0


def test_no_backoff_after_a_first_redirect_or_connection_failure() -> None:
    for error in (
        errors.NotLeader("x"),
        errors.WrongShard("x"),
        errors.Unavailable("x", reason=CONNECT_FAILED),
        unknown(LOST),
    ):
        assert backoff_after(error, 1, random.Random(1)) == 0.0
        assert backoff_after(error, 2, random.Random(1)) > 0.0


def test_repeatable_call_splits_its_timeout_over_three_attempts() -> None:
    """A write that cannot be repeated gets the whole timeout."""
    assert [attempt_share(attempt, is_repeatable=True) for attempt in (1, 2, 3, 9)] == [
        1 / 3,
        1 / 2,
        1.0,
        1.0,
    ]
    assert attempt_share(1, is_repeatable=False) == 1.0
