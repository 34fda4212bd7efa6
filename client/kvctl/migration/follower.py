"""Keeps a keyspace equal to an etcd cluster, and promotes it.

The keyspace's revision is the only record of the progress, and repeating a request changes nothing. The copy
can therefore be killed at any time, and `promote` may run while another process still follows.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import zip_longest
from typing import TypeVar

from kvapi.v1 import keyspaces_pb2 as pb
from kvapi.v1.etcd_pb2 import EtcdEvent, EtcdKeyValue, EtcdRangeRequest
from kvcommon.key_text import quote_key
from kvctl.cli.errors import CliError, ExitCode, not_found
from kvctl.cli.format import count_text
from kvctl.migration.source import Source
from kvctl.remote.keyspaces import KeyspaceClient, kind_of

BATCH_ITEMS_MAX = 500
BATCH_SIZE_BYTES_MAX = 1 << 20
COMPARED_KEYS_MAX = 500
"""The most keys in one page of the comparison."""
RESPONSE_SIZE_BYTES_TARGET = 4 << 20
CHECK_INTERVAL_S = 1.0
PRUNE_INTERVAL_S = 60.0
RETRY_DELAY_S = 1.0
RETRIED_REASONS = ("OUTCOME_UNKNOWN", "OVERLOADED", "SESSION_EXPIRED")

Item = TypeVar("Item", EtcdKeyValue, EtcdEvent)


def batches_of(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split keys or events into lists that each fit into one request."""
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        if batch and (len(batch) == BATCH_ITEMS_MAX or size_bytes + item.ByteSize() > BATCH_SIZE_BYTES_MAX):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(item)
        size_bytes += item.ByteSize()
    if batch:
        yield batch


def imports_of(events: Sequence[EtcdEvent]) -> Iterator[pb.KeyspaceImport]:
    """Split the events of whole revisions into requests. A large revision spans several."""
    end = 0
    ordinal = 0
    for batch in batches_of(events):
        end += len(batch)
        last = batch[-1].kv.mod_revision
        is_whole = end == len(events) or events[end].kv.mod_revision != last
        yield pb.KeyspaceImport(events=batch, first_ordinal=ordinal, revision=last if is_whole else last - 1)
        in_last = sum(event.kv.mod_revision == last for event in batch)
        ordinal = 0 if is_whole else in_last + (ordinal if in_last == len(batch) else 0)


class Follower:
    """Copies one etcd cluster into one keyspace.

    `show` receives the current progress, which replaces the previous one. `report` receives events that are
    worth a line of their own.
    """

    def __init__(
        self,
        source: Source,
        keyspace: KeyspaceClient,
        show: Callable[[str], None],
        report: Callable[[str], None],
    ) -> None:
        self._source = source
        self._keyspace = keyspace
        self._show = show
        self._report = report
        self._granted: set[int] = set()

    def follow(self, *, once: bool) -> pb.KeyspaceStatus:
        """Copy etcd until the keyspace is promoted, or with `once` until it has etcd's current revision."""
        target = self._source.revision()
        if self._keyspace.find() is None:
            self._keyspace.change(create={"following": True})
        info = self._following().info
        if info.compacted <= 0:
            self._copy_keys(info)
        if once:
            self._catch_up(target)
        else:
            self._follow_until_promoted()
        return self._keyspace.status()

    def promote(self) -> tuple[pb.KeyspaceStatus, int]:
        """Check that the keyspace equals etcd, and open it. Return its state and the number of leases."""
        name = self._keyspace.name
        if self._following().info.compacted <= 0:
            raise _refused(f"keyspace {name} lacks its initial copy", f"run kvctl etcd follow {name} first")
        revision = self._source.revision()
        self._catch_up(revision)
        self._check_unchanged(revision)
        leased = self._compare(revision)
        leases = set(self._source.leases())
        for number, lease in enumerate(leases):
            self._show(f"Granting leases … {len(leases) - number:,} to go")
            self._grant(lease)
        if (current := self._source.revision()) != revision:
            leases -= self._expired_leases(revision, current, leased)
            self._catch_up(current)
            revision = current
        self._revoke_ended(leases)
        self._check_unchanged(revision)
        self._keyspace.change(copy={"promote": True})
        return self._keyspace.status(), len(leases)

    def _following(self) -> pb.KeyspaceStatus:
        status = self._keyspace.find()
        name = self._keyspace.name
        if status is None:
            raise not_found(f"keyspace {name} does not exist", f"run kvctl etcd follow {name} first")
        if status.info.state != pb.KEYSPACE_STATE_FOLLOWING:
            raise _refused(
                f"keyspace {name} does not follow etcd: it was promoted, or not created by kvctl etcd follow",
                "if you have promoted it, the migration is complete; otherwise choose another name, or drop "
                "the keyspace if nothing uses it",
            )
        return status

    # The initial copy.

    def _copy_keys(self, info: pb.KeyspaceInfo) -> None:
        keyspace = self._keyspace
        if info.keys:  # Some of these keys may have been deleted in etcd since.
            self._report("the initial copy was interrupted, and starts again")
            for _ in keyspace.drop(info):
                self._show("Deleting the incomplete copy …")
            keyspace.change(create={"following": True, "retention": info.retention})
        revision = self._source.revision()
        copied = 0
        for page in self._source.pages(revision):
            total = copied + page.count
            for batch in batches_of(page.kvs):
                self._grant_new(batch)
                keyspace.change(copy={"keys": batch})
                copied += len(batch)
                self._show(f"Copying revision {revision} … {copied:,} of {total:,} keys")
        keyspace.change(copy={"revision": revision})
        self._report(f"copied {count_text(copied, 'key')} at revision {revision}")

    # Changes.

    def _apply_changes(self) -> Iterator[int]:
        """Apply etcd's changes without end. Yield the keyspace's revision first, and after each step."""
        revision = self._keyspace.status().info.revision
        if revision > (current := self._source.revision()):
            raise _refused(
                f"keyspace {self._keyspace.name} is at revision {revision}, but etcd is only at {current}",
                "check that --from names the etcd cluster that the keyspace was copied from",
            )
        yield revision
        with closing(self._source.changes(revision + 1)) as changes:
            for events in changes:
                for request in imports_of(events):
                    self._grant_new(event.kv for event in request.events)
                    revision = self._keyspace.copy(request)
                yield revision

    def _catch_up(self, target: int) -> None:
        for revision in self._apply_changes():
            if revision >= target:
                return
            self._show(f"Catching up … {target - revision:,} revisions to go")

    def _follow_until_promoted(self) -> None:
        while True:
            try:
                self._follow_changes()
                return
            except CliError as error:
                if kind_of(error) == "active":
                    return
                # A promotion in another process revokes the leases that have ended.
                is_revoked = kind_of(error) == "lease_not_found"
                if not (error.code is ExitCode.UNAVAILABLE or error.reason in RETRIED_REASONS or is_revoked):
                    raise
                self._report(f"{error.message}; trying again")
                self._granted.clear()
                time.sleep(RETRY_DELAY_S)

    def _follow_changes(self) -> None:
        checked_at = pruned_at = time.monotonic()
        target = self._source.revision()
        has_caught_up = False
        for revision in self._apply_changes():
            if revision >= target and not has_caught_up:
                has_caught_up = True
                self._report(f"caught up at revision {revision}; following until the keyspace is promoted")
            now = time.monotonic()
            if now >= checked_at + CHECK_INTERVAL_S:
                checked_at = now
                if self._keyspace.status().info.state == pb.KEYSPACE_STATE_ACTIVE:
                    return
                behind = max(0, self._source.revision() - revision)
                self._show(f"Following … at revision {revision}, {behind:,} behind etcd")
            if now >= pruned_at + PRUNE_INTERVAL_S:
                pruned_at = now
                self._revoke_ended(self._source.leases())

    # Leases. They do not expire in a following keyspace, where etcd's deletes remove their keys.

    def _grant_new(self, items: Iterable[EtcdKeyValue]) -> None:
        for item in items:
            if item.lease and item.lease not in self._granted:
                self._grant(item.lease)

    def _grant(self, lease: int) -> None:
        ttl_s = self._source.granted_ttl_s(lease)
        self._keyspace.change(importing=True, lease_grant={"ID": lease, "TTL": ttl_s})
        self._granted.add(lease)

    def _revoke_ended(self, alive: Iterable[int]) -> None:
        """Revoke the leases that etcd no longer has, except those whose keys it has not deleted here yet."""
        own = self._keyspace.change(importing=True, lease_leases={}).lease_leases.leases
        for lease in sorted({lease.ID for lease in own}.difference(alive)):
            self._granted.discard(lease)
            try:
                self._keyspace.change(importing=True, lease_revoke={"ID": lease})
            except CliError as error:
                if kind_of(error) not in ("diverged", "lease_not_found"):
                    raise

    # The checks before a promotion.

    def _check_unchanged(self, revision: int) -> None:
        if (current := self._source.revision()) != revision:
            raise self._changing_error(revision, current)

    def _changing_error(self, revision: int, current: int) -> CliError:
        return _refused(
            f"etcd is still changing: it went from revision {revision} to {current}, so keyspace "
            f"{self._keyspace.name} was not promoted",
            "cut all applications off from etcd and try again; an expiring lease also changes etcd",
        )

    def _expired_leases(self, revision: int, current: int, leased: dict[bytes, int]) -> set[int]:
        """Return the leases whose end has moved etcd on from `revision`. Refuse any other change.

        Nothing renews the leases once the applications are cut off, so some may end during every comparison.
        """
        expired: set[int] = set()
        with closing(self._source.changes(revision + 1)) as changes:
            for events in changes:
                for event in events:
                    if event.type != EtcdEvent.DELETE or event.kv.key not in leased:
                        raise self._changing_error(revision, current)
                    expired.add(leased[event.kv.key])
                if events and events[-1].kv.mod_revision >= current:
                    break
        if not expired.isdisjoint(self._source.leases()):
            raise self._changing_error(revision, current)
        return expired

    def _compare(self, revision: int) -> dict[bytes, int]:
        """Refuse unless all keys are equal at the revision. Return the lease of each key that has one."""
        theirs = (item for page in self._source.pages(revision) for item in page.kvs)
        name = self._keyspace.name
        leased: dict[bytes, int] = {}
        for number, (expected, copied) in enumerate(zip_longest(theirs, self._own_keys(revision))):
            if expected != copied:
                key = min(item.key for item in (expected, copied) if item is not None)
                raise _refused(
                    f"key {quote_key(key)} differs between etcd and keyspace {name} at revision {revision}",
                    f"check --from; if it is right, run kvctl etcd drop {name}, and follow etcd again",
                )
            if copied.lease:
                leased[copied.key] = copied.lease
            if number % COMPARED_KEYS_MAX == 0:
                self._show(f"Comparing revision {revision} … {number:,} keys are equal")
        return leased

    def _own_keys(self, revision: int) -> Iterator[EtcdKeyValue]:
        """Yield the keyspace's keys at a revision, in pages that adapt to the size of the values."""
        request = EtcdRangeRequest(key=b"\0", range_end=b"\0", limit=8, revision=revision)
        while True:
            try:
                page = self._keyspace.change(importing=True, range=request).range
            except CliError as error:
                if kind_of(error) == "compacted":  # Another process has copied a later revision.
                    self._check_unchanged(revision)
                # gRPC reports a message that is too large with the same status as an overload.
                if error.reason != "OVERLOADED" or request.limit == 1:
                    raise
                request.limit = max(1, request.limit // 8)
                continue
            yield from page.kvs
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"
            if page.ByteSize() < RESPONSE_SIZE_BYTES_TARGET:
                request.limit = min(2 * request.limit, COMPARED_KEYS_MAX)


def _refused(message: str, hint: str) -> CliError:
    return CliError(ExitCode.REFUSED, "MIGRATION_REFUSED", message, hint)
