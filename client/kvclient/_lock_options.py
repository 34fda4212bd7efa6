"""Validates the arguments of locks, semaphores, elections and barriers, and names their queues."""

from __future__ import annotations

from dataclasses import dataclass

from kvclient._lease_requests import LEASE_TTL_S
from kvclient._namespace import Namespace
from kvclient._requests import RANGE_LIMIT_MAX, invalid, key_bytes, quoted, seconds, value_bytes, wait_seconds
from kvclient.errors import LockTimeout, TransientError
from kvclient.types import Duration, StrOrBytes
from kvcommon.key_text import abbreviate


class LockOutage(LockTimeout, TransientError):
    """A wait for a lock has ended while the cluster did not respond, so the lock may be free."""


@dataclass(frozen=True, slots=True)
class LockOptions:
    """The validated settings of a lock. Times are in seconds."""

    prefix: bytes
    limit: int
    ttl: float
    wait_timeout: float | None
    value: bytes | None
    delay: float
    raises_on_loss: bool


def lock_options(
    namespace: Namespace,
    name: StrOrBytes,
    limit: int,
    ttl: Duration,
    wait_timeout: Duration | None,
    value: StrOrBytes | None,
    lock_delay: Duration,
    on_loss: str,
) -> LockOptions:
    if on_loss not in ("cancel", "notify"):
        raise invalid("on_loss", f"must be 'cancel' or 'notify', got {quoted(on_loss)}")
    ttl = seconds("ttl", ttl, LEASE_TTL_S)
    return LockOptions(
        prefix=namespace.full_key(queue_prefix("lock", name)),
        limit=checked_count("n", limit),
        ttl=ttl,
        wait_timeout=wait_seconds(wait_timeout),
        value=None if value is None else value_bytes(value),
        delay=seconds("lock_delay", lock_delay, (0, LEASE_TTL_S[1] - ttl)),
        raises_on_loss=on_loss == "cancel",
    )


def checked_count(field: str, count: int) -> int:
    """Validate a number of holders or parties, which must fit into one range page."""
    if isinstance(count, bool) or not isinstance(count, int) or not 1 <= count < RANGE_LIMIT_MAX:
        raise invalid(field, f"{quoted(count)} is not a whole number from 1 to {RANGE_LIMIT_MAX - 1}")
    return count


def queue_prefix(kind: str, name: StrOrBytes) -> bytes:
    """Return the prefix of a queue's keys. The name is their hash tag, so that they share a shard."""
    raw = key_bytes(name)
    if b"{" in raw or b"}" in raw:
        raise invalid(
            "name", f"{quoted(name)} must not contain a brace, because the name is used as a {{tag}}"
        )
    return b"%s/{%s}/" % (kind.encode(), raw)


def queue_name(prefix: bytes) -> str:
    """Return the name of a queue for messages, such as "lock/{nightly}"."""
    return abbreviate(prefix).decode(errors="replace").rstrip("/")
