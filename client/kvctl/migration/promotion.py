"""Verifies a following keyspace, has the applications cut off from etcd, and opens the keyspace.

Invariant: the keyspace opens only if it has etcd's keys and leases, and etcd has stopped changing.
The comparison precedes the cut-off. After it, the remaining changes arrive through a watch, in which the
keyspace refuses any gap. The keys are then only counted, and the leases only listed.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import zip_longest

from kvapi.v1 import keyspaces_pb2 as pb
from kvapi.v1.etcd_pb2 import EtcdKeyValue
from kvcommon.key_text import quote_key
from kvctl.cli.errors import CliError
from kvctl.cli.format import count_text
from kvctl.migration.etcd_cluster import EtcdCluster
from kvctl.migration.follower import Follower, refused
from kvctl.migration.lease_keeper import LeaseKeeper
from kvctl.remote.keyspaces import KeyspaceClient, kind_of

SETTLE_S = 0.1
"""The time after the cut-off in which writes that were in flight may still be applied."""
QUIET_S = 0.3
"""The time after that in which nothing may change, as evidence that the cut-off works."""
COMPARISONS_MAX = 3
PROGRESS_KEYS = 500
LAST_REVISIONS_MAX = 128
"""The number of revisions that are searched for the ends of leases."""


@dataclass(frozen=True)
class Promoted:
    """The outcome of a promotion."""

    status: pb.KeyspaceStatus
    revision: int
    """etcd's last revision that was copied."""
    leases: frozenset[int]
    pause_s: float
    """The time from the start of the cut-off until the keyspace was open."""


def first_difference(
    expected: Iterable[EtcdKeyValue], copied: Iterable[EtcdKeyValue], show: Callable[[str], None]
) -> bytes | None:
    """Return the first key that differs between two sorted sequences, or None if they are equal."""
    for number, pair in enumerate(zip_longest(expected, copied)):
        if pair[0] != pair[1]:
            return min(item.key for item in pair if item is not None)
        if number % PROGRESS_KEYS == 0:
            show(f"Comparing … {number:,} keys are equal")
    return None


@dataclass(frozen=True)
class Promotion:
    """The steps of one promotion. `keeper` renews etcd's leases throughout."""

    source: EtcdCluster
    keyspace: KeyspaceClient
    follower: Follower
    keeper: LeaseKeeper
    show: Callable[[str], None]

    def run(self, cut_off: Callable[[], None] | None) -> Promoted:
        """Promote the keyspace. Without `cut_off`, the applications must be cut off already."""
        name = self.keyspace.name
        if self.follower.status().info.compacted <= 0:
            raise refused(f"keyspace {name} lacks its initial copy", f"run kvctl etcd follow {name} first")
        began = time.monotonic()
        revision = self.source.revision()
        quiet_since = time.monotonic()
        self._verify()
        if cut_off is not None:
            self.follower.catch_up(self.source.revision())
            self.follower.set_leases(self.keeper.ttls_s())
            self.keeper.expired.clear()  # Their holders were still able to renew them.
            began = time.monotonic()
            self._follow_during(cut_off)
            revision = self.source.revision()
            quiet_since = time.monotonic()
        self.follower.catch_up(revision)
        ttls_s = self.keeper.ttls_s()
        self.follower.set_leases(ttls_s)
        keys = self.source.count(revision)
        time.sleep(max(0, quiet_since + QUIET_S - time.monotonic()))
        leases = frozenset(ttls_s)
        change = change_since(self.source, revision, leases)
        if change:
            self.keeper.ttls_s()  # The keeper finds out whether the change is an expiry.
        self.keeper.check_none_expired(f"keyspace {name} was not promoted")
        if change:
            raise refused(
                f"etcd is still changing: {change}, so keyspace {name} was not promoted",
                "cut all applications off from etcd, and try again at once, before their leases expire",
            )
        self._open(keys)
        pause_s = time.monotonic() - began
        return Promoted(self.keyspace.status(), revision, leases, pause_s)

    def _verify(self) -> None:
        """Copy the leases, and compare all keys at one revision, while etcd may still change."""
        self.show("Copying the leases …")
        self.follower.set_leases(self.keeper.ttls_s())
        name = self.keyspace.name
        # While etcd changes, another process that follows it can spoil a comparison: it may store a part of
        # the next revision, or advance from the initial copy, for whose revision there is no history.
        for attempts_left in reversed(range(COMPARISONS_MAX)):
            revision = self.follower.catch_up(self.source.revision())
            copied = self.keyspace.keys(revision, importing=True)
            try:
                key = first_difference(self.source.keys(revision), copied, self.show)
            except CliError as error:
                if attempts_left and (kind_of(error) == "compacted" or error.reason == "COMPACTED"):
                    continue
                raise
            if key is None:
                return
            if not attempts_left or self.source.revision() == revision:
                raise refused(
                    f"key {quote_key(key)} differs between etcd and keyspace {name} at revision {revision}",
                    f"check --from; if it is right, run kvctl etcd drop {name}, and follow etcd again",
                )

    def _follow_during(self, cut_off: Callable[[], None]) -> None:
        """Keep copying while the cut-off runs, so that few changes are left when it ends."""
        self.show("Waiting for the cut-off …")
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            following = pool.submit(self.follower.follow_until, stop)
            try:
                cut_off()
                time.sleep(SETTLE_S)
            finally:
                stop.set()
        following.result()

    def _open(self, expected_keys: int) -> None:
        name = self.keyspace.name
        info = self.follower.status().info
        if info.keys != expected_keys:
            raise refused(
                f"keyspace {name} has {info.keys:,} keys at revision {info.revision}, but etcd has "
                f"{expected_keys:,}",
                f"run kvctl etcd drop {name}, and follow etcd again",
            )
        self.keyspace.change_once("active", copy={"promote": True})


def change_since(source: EtcdCluster, revision: int, leases: frozenset[int]) -> str:
    """Describe how etcd has changed since it had this revision and these leases, or return ""."""
    # A grant, or the revocation of a lease without keys, does not advance the revision.
    if other := leases.symmetric_difference(source.leases()):
        return f"lease {min(other):x} was granted or has ended"
    current = source.revision()
    return "" if current == revision else f"it went from revision {revision} to {current}"


def warnings_of_last_leases(
    server: EtcdCluster | KeyspaceClient, revision: int, keeper: LeaseKeeper
) -> list[str]:
    """Return a warning if the last changes up to `revision` were the ends of leases.

    If nothing else has changed since, the applications may already have been cut off when these leases
    expired. Leases that the keeper knows to be alive or revoked do not count.
    """
    deleted: dict[int, list[bytes]] = {}
    count = 0
    # A revision can be very large, so earlier ones are read only while all later ones were ends of leases.
    while count < LAST_REVISIONS_MAX and len(deleted) >= count:
        count = max(1, 2 * count)
        deleted.clear()
        for event in server.last_changes(revision, count):
            lease = event.prev_kv.lease
            if event.type == event.DELETE and lease and not keeper.is_alive_or_revoked(lease):
                deleted.setdefault(event.kv.mod_revision, []).append(event.kv.key)
    keys: list[bytes] = []
    while revision in deleted:
        keys += deleted[revision]
        revision -= 1
    if not keys:
        return []
    return [
        f"the last changes were the ends of leases, which deleted at least {count_text(len(keys), 'key')}, "
        f"such as {quote_key(min(keys))}; if they expired after the cut-off, their holders have lost them"
    ]
