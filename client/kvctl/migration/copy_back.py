"""Copies the keys and leases of a keyspace into an etcd cluster, as the way back from a migration.

etcd assigns new revisions to the keys. Invariant: they are above every revision of the keyspace, and etcd
reports all revisions of the keyspace as compacted, so that no client takes its cache for current.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from kvapi.v1 import etcd_pb2 as pb
from kvcommon.key_text import quote_key
from kvctl.cli.errors import CliError
from kvctl.cli.format import count_text
from kvctl.migration.check import protection_of
from kvctl.migration.etcd_cluster import LEASE_EXISTS, LEASE_NOT_FOUND, EtcdCluster
from kvctl.migration.follower import batches_of, refused
from kvctl.migration.lease_keeper import LeaseKeeper
from kvctl.migration.promotion import QUIET_S, SETTLE_S, first_difference, warnings_of_last_leases
from kvctl.remote.keyspaces import KeyspaceClient

TXN_OPERATIONS_MAX = 128
"""etcd's default for --max-txn-ops."""
REVISION_MARGIN = 1_000_000_000
UNFINISHED_LEASE = int.from_bytes(b"copyback", "big")
"""etcd has this lease while it holds an unfinished copy, which another run may replace."""
UNFINISHED_TTL_S = 30 * 24 * 3600
REPEAT_HINT = "repeat the command with --replace"


@dataclass(frozen=True)
class CopiedBack:
    """The outcome of a copy to etcd."""

    keys: int
    leases: int
    keyspace_revision: int
    etcd_revision: int
    warnings: list[str]


def check_stays_protected(keyspace: KeyspaceClient, target: EtcdCluster) -> None:
    """Raise `CliError` if etcd admits clients that every port of the keyspace rejects."""
    ports = keyspace.status().info.endpoints
    if not ports or any(port.access == "anyone" for port in ports):
        return
    protection = protection_of(target)
    requires_certificate = target.has_tls and protection.requires_certificate
    if not (protection.has_users or requires_certificate):
        problem = "requires a password or certificate, but etcd admits anyone"
    elif not protection.has_users and all(port.access == "users" for port in ports):
        problem = "admits only users, but etcd lets any certificate do everything"
    elif not requires_certificate and all(port.requires_certificate for port in ports):
        problem = "requires client certificates, but etcd does not"
    else:
        return
    raise refused(f"keyspace {keyspace.name} {problem}", "protect etcd in the same way, or pass --allow-open")


@dataclass(frozen=True)
class CopyBack:
    """The steps of one copy. `keeper` renews the keyspace's leases throughout."""

    keyspace: KeyspaceClient
    target: EtcdCluster
    keeper: LeaseKeeper
    show: Callable[[str], None]

    def run(self, cut_off: Callable[[], None] | None, *, replace: bool) -> CopiedBack:
        """Make etcd equal to the keyspace. Without `cut_off`, the applications must be cut off already."""
        revision = self.keyspace.status().info.revision
        self._check_revisions(revision)
        self._check_replaceable(revision, replace)
        self._empty_target()
        if cut_off is not None:
            self.keeper.expired.clear()  # Their holders were still able to renew them.
            cut_off()
            time.sleep(SETTLE_S)
        revision = self.keyspace.status().info.revision
        quiet_since = time.monotonic()
        self._check_revisions(revision)
        ttls_s = self.keeper.ttls_s()
        with self.target.connect_again() as renewing, LeaseKeeper(renewing):
            grants = [pb.EtcdLeaseGrantRequest(ID=lease, TTL=ttl_s) for lease, ttl_s in ttls_s.items()]
            self.show("Copying the leases …")
            self.target.call_all("Lease/LeaseGrant", grants, pb.EtcdLeaseResponse, LEASE_EXISTS)
            keys = self._copy_keys(revision)
            copied_revision = self.target.revision()
            expected, copied = self.keyspace.keys(revision), self.target.keys(copied_revision)
            key = first_difference(_without_revisions(expected), _without_revisions(copied), self.show)
            time.sleep(max(0, quiet_since + QUIET_S - time.monotonic()))
            self._check_unchanged(revision, ttls_s)
            if key is not None:
                raise refused(f"key {quote_key(key)} differs in etcd after the copy", REPEAT_HINT)
            warnings = self._warnings(revision)
            renewed = self.target.renew(list(ttls_s))  # The applications need the whole TTL to reconnect.
        if any(renewed.get(lease, 0) < ttl_s for lease, ttl_s in ttls_s.items()):
            raise refused("a lease has expired in etcd during the copy", REPEAT_HINT)
        self._revoke([UNFINISHED_LEASE])
        return CopiedBack(keys, len(ttls_s), revision, copied_revision, warnings)

    def _warnings(self, revision: int) -> list[str]:
        try:
            return warnings_of_last_leases(self.keyspace, revision, self.keeper)
        except CliError as error:  # The last revision may not fit into a response. The copy is still correct.
            return [
                "the keyspace's last changes could not be read, so it is unknown whether leases expired "
                f"before the copy: {error.message}"
            ]

    def _check_revisions(self, revision: int) -> None:
        try:
            if self.target.revision() > revision:
                self.target.count(revision + 1)  # A watch would resume there.
        except CliError as error:
            if error.reason == "COMPACTED":
                return
            raise
        raise refused(
            f"keyspace {self.keyspace.name} is at revision {revision}, and etcd must be compacted beyond "
            "that, or clients would see revisions fall or repeat",
            f"start etcd from: etcdutl snapshot restore FILE --bump-revision {revision + REVISION_MARGIN} "
            "--mark-compacted",
        )

    def _check_replaceable(self, revision: int, replace: bool) -> None:
        keys = self.target.count()
        leases = self.target.leases()
        if (keys or leases) and not replace:
            raise refused(
                f"etcd has {count_text(keys, 'key')} and {count_text(len(leases), 'lease')}",
                "check --to, and pass --replace to delete them",
            )
        if UNFINISHED_LEASE in leases:
            return
        # After a finished copy, the applications write to etcd, and another copy would delete their writes.
        for item in self.target.keys(self.target.revision()):
            if item.mod_revision > revision:
                raise refused(
                    f"etcd's key {quote_key(item.key)} is newer than keyspace {self.keyspace.name}, so etcd "
                    "may be in use",
                    "if copy-back has succeeded before, do not repeat it; to discard etcd's keys, run "
                    "etcdctl del '' --from-key",
                )

    def _empty_target(self) -> None:
        self.show("Emptying etcd …")
        mark = pb.EtcdLeaseGrantRequest(ID=UNFINISHED_LEASE, TTL=UNFINISHED_TTL_S)
        self.target.call_all("Lease/LeaseGrant", [mark], pb.EtcdLeaseResponse, LEASE_EXISTS)
        everything = pb.EtcdDeleteRangeRequest(key=b"\0", range_end=b"\0")
        self.target.call("KV/DeleteRange", everything, pb.EtcdDeleteRangeResponse)
        self._revoke([lease for lease in self.target.leases() if lease != UNFINISHED_LEASE])

    def _revoke(self, leases: Sequence[int]) -> None:
        revokes = [pb.EtcdLeaseRequest(ID=lease) for lease in leases]
        self.target.call_all("Lease/LeaseRevoke", revokes, pb.EtcdHeaderResponse, LEASE_NOT_FOUND)

    def _copy_keys(self, revision: int) -> int:
        leased: list[pb.EtcdKeyValue] = []

        def without_lease() -> Iterator[pb.EtcdKeyValue]:
            for item in self.keyspace.keys(revision):
                if item.lease:
                    leased.append(item)
                else:
                    yield item

        def batches() -> Iterator[Sequence[pb.EtcdKeyValue]]:
            yield from batches_of(without_lease(), TXN_OPERATIONS_MAX)
            # The oldest key holds a lock or leads an election, so the keys of different leases keep their
            # order, and never share a revision.
            leased.sort(key=lambda item: item.create_revision)
            for _, items in groupby(leased, key=lambda item: item.lease):
                yield from batches_of(items, TXN_OPERATIONS_MAX)

        count = 0
        for batch in batches():
            puts = [pb.EtcdPutRequest(key=item.key, value=item.value, lease=item.lease) for item in batch]
            request = pb.EtcdTxnRequest(success=[pb.EtcdRequestOp(request_put=put) for put in puts])
            self.target.call("KV/Txn", request, pb.EtcdTxnResponse)
            count += len(batch)
            self.show(f"Copying revision {revision} … {count:,} keys")
        return count

    def _check_unchanged(self, revision: int, ttls_s: dict[int, int]) -> None:
        name = self.keyspace.name
        has_other_leases = self.keeper.ttls_s() != ttls_s
        self.keeper.check_none_expired("etcd must not be used yet")
        if has_other_leases or self.keyspace.status().info.revision != revision:
            raise refused(
                f"keyspace {name} is still changing, so the copy of revision {revision} is incomplete",
                f"cut all applications off from the keyspace, and {REPEAT_HINT}",
            )


def _without_revisions(items: Iterable[pb.EtcdKeyValue]) -> Iterator[pb.EtcdKeyValue]:
    return (pb.EtcdKeyValue(key=item.key, value=item.value, lease=item.lease) for item in items)
