"""Keeps a keyspace equal to an etcd cluster.

The keyspace's revision is the only record of the progress, and repeating a request changes nothing. The copy
can therefore be killed at any time, and `promote` may run while another process still follows.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing

from kvapi.v1 import keyspaces_pb2 as pb
from kvapi.v1.etcd_pb2 import EtcdEvent, EtcdKeyValue
from kvctl.cli.errors import CliError, ExitCode, not_found
from kvctl.cli.format import count_text
from kvctl.migration.etcd_cluster import EtcdCluster
from kvctl.remote.keyspaces import KeyspaceClient, kind_of
from kvctl.remote.retries import is_transient

BATCH_ITEMS_MAX = 500
BATCH_SIZE_BYTES_MAX = 1 << 20
CHECK_INTERVAL_S = 1.0
PRUNE_INTERVAL_S = 60.0
RETRY_DELAY_S = 1.0


def batches_of[Item: (EtcdKeyValue, EtcdEvent)](
    items: Iterable[Item], count_max: int
) -> Iterator[list[Item]]:
    """Split keys or events into lists that each fit into one request."""
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        if batch and (len(batch) == count_max or size_bytes + item.ByteSize() > BATCH_SIZE_BYTES_MAX):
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
    for batch in batches_of(events, BATCH_ITEMS_MAX):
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
        source: EtcdCluster,
        keyspace: KeyspaceClient,
        show: Callable[[str], None],
        report: Callable[[str], None],
    ) -> None:
        self._source = source
        self._keyspace = keyspace
        self._show = show
        self._report = report
        self._granted: dict[int, int] = {}
        """The TTL in seconds of each lease that this process has granted in the keyspace."""

    def follow(self, *, once: bool) -> pb.KeyspaceStatus:
        """Copy etcd until the keyspace is promoted, or with `once` until it has etcd's current revision."""
        target = self._source.revision()
        if self._keyspace.find() is None:
            self._keyspace.change_once("exists", create={"following": True})
        info = self.status().info
        if info.compacted <= 0:
            self._copy_keys(info)
        if once:
            self.catch_up(target)
        else:
            self.follow_until(threading.Event(), announces=True)
        return self._keyspace.status()

    def status(self) -> pb.KeyspaceStatus:
        """Return the keyspace's state. Raise `CliError` unless it follows etcd."""
        status = self._keyspace.find()
        name = self._keyspace.name
        if status is None:
            raise not_found(f"keyspace {name} does not exist", f"run kvctl etcd follow {name} first")
        if status.info.state != pb.KEYSPACE_STATE_FOLLOWING:
            raise refused(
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
            keyspace.change_once("exists", create={"following": True, "retention": info.retention})
        revision = self._source.revision()
        copied = 0
        for page in self._source.pages(revision):
            total = copied + page.count
            for batch in batches_of(page.kvs, BATCH_ITEMS_MAX):
                self._import(pb.KeyspaceImport(keys=batch))
                copied += len(batch)
                self._show(f"Copying revision {revision} … {copied:,} of {total:,} keys")
        keyspace.change(copy={"revision": revision})
        self._report(f"copied {count_text(copied, 'key')} at revision {revision}")

    # Changes.

    def _apply_changes(self) -> Iterator[int]:
        """Apply etcd's changes without end. Yield the keyspace's revision first, and after each step."""
        revision = self._keyspace.status().info.revision
        if revision > (current := self._source.revision()):
            raise refused(
                f"keyspace {self._keyspace.name} is at revision {revision}, but etcd is only at {current}",
                "check that --from names the etcd cluster that the keyspace was copied from",
            )
        yield revision
        with closing(self._source.changes(revision + 1)) as changes:
            for events in changes:
                for request in imports_of(events):
                    revision = self._import(request)
                yield revision

    def catch_up(self, target: int) -> int:
        """Copy the changes up to a revision. Return the keyspace's revision, which may be higher."""
        for revision in self._apply_changes():
            if revision >= target:
                return revision
            self._show(f"Catching up … {target - revision:,} revisions to go")
        raise AssertionError("the changes have no end")

    def follow_until(self, stop: threading.Event, *, announces: bool = False) -> None:
        """Copy the changes, also through outages, until the keyspace is promoted or `stop` is set."""
        while not stop.is_set():
            try:
                self._follow_changes(stop, announces)
                return
            except CliError as error:
                if kind_of(error) == "active":
                    return
                if not is_transient(error):
                    raise
                self._report(f"{error.message}; trying again")
                stop.wait(RETRY_DELAY_S)

    def _follow_changes(self, stop: threading.Event, announces: bool) -> None:
        checked_at = pruned_at = time.monotonic()
        target = self._source.revision()
        for revision in self._apply_changes():
            if stop.is_set():
                return
            if announces and revision >= target:
                announces = False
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
                # In the other order, a new lease that a promotion grants in between would look ended.
                own = set(self._keyspace.leases(importing=True))
                self._revoke(own.difference(self._source.leases()))

    def _import(self, request: pb.KeyspaceImport) -> int:
        """Send keys or events after granting their leases. Return the keyspace's revision."""
        items = (*request.keys, *(event.kv for event in request.events))
        leases = sorted({item.lease for item in items if item.lease})
        while True:
            self._grant(self._source.granted_ttls_s([each for each in leases if each not in self._granted]))
            try:
                return self._keyspace.copy(request)
            except CliError as error:
                if kind_of(error) != "lease_not_found":
                    raise
            for lease in leases:  # Another process has revoked a lease that has ended in etcd.
                del self._granted[lease]

    # Leases. They do not expire in a following keyspace, where etcd's deletes remove their keys.

    def set_leases(self, ttls_s: Mapping[int, int]) -> None:
        """Give the keyspace these leases, and revoke the others unless they still have keys."""
        own = set(self._keyspace.leases(importing=True))
        self._grant(
            {
                lease: ttl
                for lease, ttl in ttls_s.items()
                if lease not in own or self._granted.get(lease) != ttl
            }
        )
        self._revoke(own.difference(ttls_s))

    def _grant(self, ttls_s: Mapping[int, int]) -> None:
        grants = [{"importing": True, "lease_grant": {"ID": id_, "TTL": ttl}} for id_, ttl in ttls_s.items()]
        self._keyspace.call_all("ChangeKeyspace", grants)
        self._granted.update(ttls_s)

    def _revoke(self, leases: set[int]) -> None:
        """Revoke leases, except those whose keys the keyspace has not deleted yet."""
        for lease in leases:
            self._granted.pop(lease, None)
        revokes = [{"importing": True, "lease_revoke": {"ID": lease}} for lease in sorted(leases)]
        self._keyspace.call_all("ChangeKeyspace", revokes, ignored=("diverged", "lease_not_found"))


def refused(message: str, hint: str) -> CliError:
    """Return the error of a migration that must not continue."""
    return CliError(ExitCode.REFUSED, "MIGRATION_REFUSED", message, hint)
