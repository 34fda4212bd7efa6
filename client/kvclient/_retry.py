"""Decides whether a failed attempt is retried, after which backoff, and which error the caller gets.

Invariants:
- A write without a request id is retried only after a definite failure, which never takes effect.
- A repeatable operation, which is a read or a write with a request id, is also retried after an attempt with
  an unknown outcome. From then on, a definite failure of another attempt is not definite for the operation,
  because the earlier attempt may still take effect. The exception is a failed comparison, which is the
  servers' decision about the operation itself.
"""

from __future__ import annotations

import random

from kvclient._routing import STALLED_S_MIN, reason_of
from kvclient.errors import CompareFailed, KvError, QueueTimeout
from kvcommon.status import CONNECT_FAILED, CONNECTION_LOST, unknown

BACKOFF_S_MIN = 0.02
BACKOFF_S_MAX = 1.0
CORRUPT_ATTEMPTS_MAX = 6
LARGE_REQUEST_BYTES = 128 * 1024
"""On a slow link, a request of this size may need most of its timeout for one attempt."""
BATCH_TOO_LARGE = "BATCH_TOO_LARGE"
"""The reason for an operation whose batch a proxy has rejected. Its retry travels in a smaller batch."""

AT_ONCE = frozenset(("NOT_LEADER", "WRONG_SHARD", CONNECT_FAILED, CONNECTION_LOST, BATCH_TOO_LARGE))
"""The errors after which the first retry needs no backoff, because it goes to another node."""
SAME_NODE = frozenset(("OVERLOADED", "CONFLICT", "SESSION_EXPIRED", BATCH_TOO_LARGE))
"""The errors after which a retry does not avoid the node, because it was the right one."""
DEFINITE_RETRYABLE = frozenset(
    ("NO_LEADER", "OVERLOADED", "UNAVAILABLE", "NOT_LEADER", "WRONG_SHARD", CONNECT_FAILED, BATCH_TOO_LARGE)
)
REPEATABLE_RETRYABLE = DEFINITE_RETRYABLE | frozenset(
    (CONNECTION_LOST, "OUTCOME_UNKNOWN", "DEADLINE_EXCEEDED", "UNKNOWN", "CANCELLED")
)
"""DEADLINE_EXCEEDED means that one attempt has used up its share of the time (see `attempt_share`).

Nodes never send UNKNOWN or CANCELLED. gRPC reports them when a stream is torn down.
"""


def may_retry(error: KvError, *, is_repeatable: bool, retries_conflict: bool = False) -> bool:
    """Return True if `error` may be retried. `retries_conflict` is False if the caller must read again."""
    if not is_repeatable:
        return error.definite and error.reason in DEFINITE_RETRYABLE
    reason = reason_of(error)
    return reason in REPEATABLE_RETRYABLE or (retries_conflict and reason == "CONFLICT")


def may_retry_corruption(error: KvError, attempt: int) -> bool:
    """Return True if a node has reported a corrupt row, and another replica or leader is worth trying."""
    return error.reason == "CORRUPT" and error.definite and attempt < CORRUPT_ATTEMPTS_MAX


def _is_backlog_full(error: KvError) -> bool:
    """Return True if a replica has too many pending eventual writes. Other keys and nodes may have room."""
    return error.metadata.get("kind") == "backlog"


def avoids_node(error: KvError) -> bool:
    """Return True if a retry should prefer another node than the one that returned `error`."""
    return error.reason not in SAME_NODE or _is_backlog_full(error)


def is_overload(error: KvError, waited_s: float) -> bool:
    """Return True if `error`, received after `waited_s` seconds, indicates an overloaded node."""
    reason = reason_of(error)
    if reason == "OVERLOADED":
        return not _is_backlog_full(error)
    return reason == "DEADLINE_EXCEEDED" and waited_s >= STALLED_S_MIN


def final_error(
    error: KvError, before: KvError | None, *, in_doubt: bool, no_leader: KvError | None = None
) -> KvError:
    """Return the caller's error, given the errors of the last attempt and of the one before it.

    `no_leader` is the latest NO_LEADER error of any attempt.
    """
    if before is not None and isinstance(error, QueueTimeout):
        error = before  # The earlier error is more informative than the timeout.
    if no_leader is not None and error.reason == CONNECT_FAILED:
        # Without a quorum, the attempts alternate between failed nodes and survivors, which know the cause.
        no_leader.attempts = error.attempts
        error = no_leader
    if in_doubt and error.definite and not isinstance(error, CompareFailed):
        return unknown(
            error, "an earlier attempt of the write was sent but got no response, and the last one failed"
        )
    return error


def backoff_after(error: KvError, attempt: int, rng: random.Random) -> float:
    """Return the seconds to wait after the failure of attempt number `attempt`, which starts at 1.

    The backoff grows exponentially from 20 ms to 1 s, has jitter in its upper half, and is at least the
    server's `retry_after`. The first redirect or connection failure has no backoff.
    """
    if attempt == 1 and reason_of(error) in AT_ONCE:
        return error.retry_after or 0.0
    backoff: float = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2.0 ** min(attempt - 1, 16))
    return max(backoff * rng.uniform(0.5, 1.0), (error.retry_after or 0.0) * rng.uniform(1.0, 1.25))


def attempt_share(attempt: int, *, is_repeatable: bool, size_bytes: int = 0) -> float:
    """Return the share of the remaining time that attempt number `attempt` may take.

    The shares are a third, a half, and then all, so that an operation that hangs on a stalled node is tried
    elsewhere. A write that cannot be repeated gets all of the time, because an early timeout would only make
    its outcome unknown. So does a large request, because each attempt would have to send all of it again.
    """
    return 1.0 / max(1, 4 - attempt) if is_repeatable and size_bytes < LARGE_REQUEST_BYTES else 1.0
