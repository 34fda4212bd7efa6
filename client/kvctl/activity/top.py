"""Merges the nodes' samples of the busiest and most contended keys and users.

Every event counts on one node, so the rates add up. Each node omits what the caller may not see.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields
from heapq import nsmallest

from kvapi.v1.observability_pb2 import ActivityCounts, ActivityRequest, ActivityResponse
from kvcommon.hashing import shard_of, shards_of_prefix
from kvctl.activity.nodes import MissingNode, call_every_node
from kvctl.remote.admin import Admin

WARM_UP_S = 2.0
"""The time for which the nodes should have sampled before their rates are shown."""
WINDOW_S_MIN = 0.5
"""A node that has sampled for less time does not count, because a single event would make a high rate."""


@dataclass(frozen=True, slots=True)
class Rates:
    """Estimated events per second. `ActivityCounts` in observability.proto defines the events."""

    reads: float = 0.0
    writes: float = 0.0
    lock_waits: float = 0.0
    conflicts: float = 0.0
    failed_compares: float = 0.0

    @property
    def accesses(self) -> float:
        """The reads and writes per second."""
        return self.reads + self.writes

    @property
    def contention(self) -> float:
        """The lock waits, conflicts and failed comparisons per second."""
        return self.lock_waits + self.conflicts + self.failed_compares

    def plus(self, counts: ActivityCounts, window_s: float) -> Rates:
        """Return these rates together with those of one node."""
        names = (field.name for field in fields(self))
        return Rates(*(getattr(self, name) + getattr(counts, name) / window_s for name in names))


@dataclass(frozen=True, slots=True)
class KeyRates:
    """The events on one key, or those of the ranges within one prefix."""

    key: bytes
    is_prefix: bool
    shard: int | None
    """None for a prefix that spans shards."""
    rates: Rates


@dataclass(frozen=True, slots=True)
class UserRates:
    """The events of one user. The name is empty for anonymous callers."""

    name: str
    rates: Rates


@dataclass(frozen=True, slots=True, kw_only=True)
class Top:
    """The recent activity on the keys that the caller may read. Each list begins with its highest rate."""

    window_s: float
    """The longest time that a node's sample covers."""
    total: Rates
    """The events on all these keys, including those that are not listed."""
    busiest: tuple[KeyRates, ...]
    """It is empty under an even load, because the nodes omit keys that were sampled only by chance."""
    contended: tuple[KeyRates, ...]
    users: tuple[UserRates, ...]
    sees_all_keys: bool
    sees_all_users: bool
    """If False, `users` has at most the caller."""
    missing: tuple[MissingNode, ...]

    @property
    def is_warming_up(self) -> bool:
        """True if the nodes have only just begun to sample."""
        return self.window_s < WARM_UP_S


def fetch_top(admin: Admin, limit: int = 20, namespace: bytes = b"") -> Top:
    """Return the activity at once. The nodes sample only for a minute after each call.

    Args:
        admin: The client, whose credentials determine which keys and users are visible.
        limit: The maximum length of each list.
        namespace: The prefix of the keys to list, which they lose. Totals and users are the whole cluster's.

    Raises:
        CliError: No node has responded.
    """
    topology = admin.topology()
    responses, missing = call_every_node(
        admin,
        lambda stub, timeout_s: stub.Activity.future(ActivityRequest(), timeout=timeout_s),
        topology.members,
    )
    # A lost node and its replacement share an address, and therefore a response.
    by_address = {member.address: response for member, response in responses.items()}
    return merge(list(by_address.values()), len(topology.shards), limit, missing, namespace)


def measure_top(admin: Admin, limit: int = 20, namespace: bytes = b"") -> Top:
    """Return the result of `fetch_top`, after waiting for up to `WARM_UP_S` if sampling was off."""
    top = fetch_top(admin, limit, namespace)
    if not top.is_warming_up:
        return top
    time.sleep(WARM_UP_S - top.window_s)
    admin.restart_timeout()
    return fetch_top(admin, limit, namespace)


def merge(
    responses: Sequence[ActivityResponse],
    shards: int,
    limit: int,
    missing: tuple[MissingNode, ...] = (),
    namespace: bytes = b"",
) -> Top:
    """Add up the rates of at least one node, and rank the keys and users."""
    total = Rates()
    keys: dict[tuple[bytes, bool], Rates] = defaultdict(Rates)
    users: dict[str, Rates] = defaultdict(Rates)
    for response in responses:
        window_s = response.window_ms / 1000
        if window_s < WINDOW_S_MIN:
            continue
        total = total.plus(response.total, window_s)
        for row in response.keys:
            keys[row.key, row.is_prefix] = keys[row.key, row.is_prefix].plus(row.counts, window_s)
        for user in response.users:
            users[user.name] = users[user.name].plus(user.counts, window_s)
    rows = [
        KeyRates(key.removeprefix(namespace), is_prefix, _shard_of(key, is_prefix, shards), rates)
        for (key, is_prefix), rates in keys.items()
        if key.startswith(namespace) and (is_prefix or key != namespace)
    ]
    names = nsmallest(limit, users, key=lambda name: (-users[name].accesses, name))
    return Top(
        window_s=max(response.window_ms for response in responses) / 1000,
        total=total,
        busiest=_ranked(rows, lambda rates: rates.accesses, limit),
        contended=_ranked(rows, lambda rates: rates.contention, limit),
        users=tuple(UserRates(name, users[name]) for name in names),
        sees_all_keys=all(response.has_all_keys for response in responses),
        sees_all_users=all(response.has_all_users for response in responses),
        missing=missing,
    )


def _shard_of(key: bytes, is_prefix: bool, shards: int) -> int | None:
    found = shards_of_prefix(key, shards) if is_prefix else [shard_of(key, shards)]
    return found[0] if len(found) == 1 else None


def _ranked(rows: Iterable[KeyRates], rate_of: Callable[[Rates], float], limit: int) -> tuple[KeyRates, ...]:
    active = [row for row in rows if rate_of(row.rates)]
    return tuple(nsmallest(limit, active, key=lambda row: (-rate_of(row.rates), row.key)))
