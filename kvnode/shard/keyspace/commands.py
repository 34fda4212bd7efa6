"""Applies the log entries of keyspaces. An entry that is refused changes nothing."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvcommon.keyspaces import prefix_of
from kvcommon.lease_ids import MIGRATED_OWNER, OWNER_MAX
from kvnode import rules
from kvnode.codec.messages import (
    EtcdHeaderResponse,
    EtcdKeyValue,
    EtcdLeaseGrantRequest,
    EtcdLeaseResponse,
    EtcdResponseHeader,
    KeyspaceCollectCommand,
    KeyspaceCreate,
    KeyspaceDeletion,
    KeyspaceEndpoint,
    KeyspaceImport,
    KeyspaceRequest,
    KeyspaceResponse,
    KeyspaceRetention,
)
from kvnode.errors import ErrorKind, KeyspaceError, Overloaded, PermissionDenied
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, LockTable
from kvnode.shard.budget import Budget, write_cost
from kvnode.shard.evaluate import Write, check_lease_keys, written_keys
from kvnode.shard.expiry import REVOKED
from kvnode.shard.keyspace.deletion_steps import DeletionSteps
from kvnode.shard.keyspace.evaluate import Evaluation
from kvnode.shard.keyspace.history import ACTIVE, DROPPING, FOLLOWING, Keyspace, revision_bound
from kvnode.shard.keyspace.leases import find_lease, lease_name, leases_of, suspend_lease, usable_lease
from kvnode.shard.keyspace.requests import NO_END, Footprint, bounds_of, operations_of
from kvnode.shard.keyspace.view import live
from kvnode.shard.lease_commands import LeaseCommands
from kvnode.shard.leases import lease_id
from kvnode.shard.row_writer import RowWriter
from kvnode.shard.rows import Rows
from kvnode.shard.transaction_table import TransactionTable
from kvnode.shard.version import Version, row_of
from kvnode.types import Hlc, Index, Term

DELETE_EVENT: Final = 1
"""The value of `EtcdEvent.EventType.DELETE`."""


def fill_header(
    header: EtcdResponseHeader, keyspace: Keyspace, generation: Hlc, term: Term, member: int
) -> EtcdResponseHeader:
    """Set the fields of a response's header for the keyspace's current revision, and return it."""
    header.cluster_id = keyspace.cluster_id(generation)
    header.member_id = member
    header.revision = keyspace.info.revision
    header.raft_term = term
    return header


def locks_of(held: LockTable, request: KeyspaceRequest) -> Locks:
    """Return the locks that must be free for a write, whichever branches it takes.

    Every transaction that writes in the keyspace holds the lock on its revision. Of the other keys, the write
    therefore needs only those that it may change and that a transaction has read.
    """
    footprint = Footprint(request)
    prefix = footprint.prefix
    writes = [prefix, *footprint.puts]
    if footprint.deletes:
        start = min([each.start for each in footprint.deletes])
        end = max([each.end or start for each in footprint.deletes])  # Every range of a keyspace has an end.
        writes.extend(held.read_keys_within(Interval(start, end)))
    elif request.lease_revoke is not None or request.copy is not None:
        start, end = bounds_of(prefix, b"", NO_END)
        writes.extend(held.read_keys_within(Interval(start, end)))
    return Locks(tuple(dict.fromkeys(writes)))


def verify_rows(rows: Rows, request: KeyspaceRequest) -> None:
    """Read the rows that applying a write would read now. Raise `CorruptRow` if one of them is corrupt."""
    keyspace = rows.keyspaces.by_name.get(request.keyspace)
    if keyspace is None:
        return
    if operations_of(request):
        with suppress(KeyspaceError, PermissionDenied):  # The log entry decides whether it is refused.
            for _ in Evaluation(rows, keyspace, request, True).run():
                pass
    elif request.copy is not None:
        for kv in request.copy.keys + [event.kv for event in request.copy.events if event.kv is not None]:
            rows.version(keyspace.prefix + kv.key)
    elif request.lease_revoke is not None:
        budget = Budget(rows.meter, rules.KEYSPACE_DELETE_WORK_MAX)
        lease = rows.expiry.names.by_name.get(lease_name(keyspace, request.lease_revoke.ID), 0)
        for key in rows.expiry.keys_of(lease):
            if budget.left < 0:
                break
            budget.reserve(write_cost(key, 0, rows.version(key)))


class KeyspaceEntry:
    """The application of one log entry to a keyspace."""

    def __init__(
        self,
        rows: Rows,
        writer: RowWriter,
        transactions: TransactionTable,
        leases: LeaseCommands,
        deletions: DeletionSteps,
        *,
        generation: Hlc,
        index: Index,
        term: Term,
        now: Hlc,
    ) -> None:
        self._rows = rows
        self._writer = writer
        self._transactions = transactions
        self._leases = leases
        self._deletions = deletions
        self._generation = generation
        self._index = index
        self._term = term
        self._now = now

    def apply(self, request: KeyspaceRequest) -> KeyspaceResponse:
        """Apply a request whose locks are free. Raise a definite `KvnodeError` if it is refused."""
        rows = self._rows
        header = EtcdResponseHeader()
        response = KeyspaceResponse(done=EtcdHeaderResponse(header=header))
        if request.create is not None:
            keyspace = self._create(request.keyspace, request.create)
        elif request.set_limits is not None:
            keyspace = rows.keyspaces.get(request.keyspace, 0)
            keyspace.set_limits(request.set_limits)
        elif request.retain is not None or request.drop is not None or request.announce is not None:
            keyspace = rows.keyspaces.get(request.keyspace, 0)
            self._configure(keyspace, request)
        else:
            is_copy = request.importing or request.copy is not None
            keyspace = rows.keyspaces.get(request.keyspace, FOLLOWING if is_copy else ACTIVE)
            if request.copy is not None:
                self._copy(keyspace, request.copy)
            elif request.compact is not None:
                _compact(keyspace, request.compact.revision)
            elif request.lease_grant is not None:
                ttl_s = self._grant(keyspace, request.lease_grant, request)
                response = KeyspaceResponse(
                    lease=EtcdLeaseResponse(header=header, ID=request.lease_grant.ID, TTL=ttl_s)
                )
            elif request.lease_revoke is not None:
                self._revoke(keyspace, request.lease_revoke.ID, request)
            else:
                evaluation = self._evaluate(keyspace, request)
                header = evaluation.header
                response = evaluation.response
        fill_header(header, keyspace, self._generation, self._term, request.member)
        return response

    def _evaluate(self, keyspace: Keyspace, request: KeyspaceRequest) -> Evaluation:
        rows = self._rows
        evaluation = Evaluation(rows, keyspace, request, True)
        for _ in evaluation.run():
            pass
        if evaluation.size_bytes > keyspace.write_response_size_bytes_max:
            raise KeyspaceError(
                f"the response would have {evaluation.size_bytes} bytes, but a request that writes may "
                f"return only {keyspace.write_response_size_bytes_max}; nothing was written. Read the "
                "keys in a separate request, or leave out prev_kv",
                kind=ErrorKind.TOO_MUCH_WORK,
            )
        if evaluation.deferred:
            self._defer(keyspace, evaluation)
        rows.space.total += evaluation.space_bytes
        written: dict[bytes, None] = {}
        for write in evaluation.writes:
            if write.key in written:  # A nested transaction may delete a key that an earlier one has put.
                write.old = rows.version(write.key)
            written[write.key] = None
            self._writer.write_strong(
                write.key, write.value, write.old, write.lifetime, revision=self._index, hlc=self._now
            )
        return evaluation

    def _defer(self, keyspace: Keyspace, evaluation: Evaluation) -> None:
        """Begin the deletion of the deferred ranges. The request's other writes then join its revision."""
        ranges = evaluation.deferred
        written = [write.key for write in evaluation.writes]
        deletion = KeyspaceDeletion(
            index=self._index,
            ranges=ranges,
            cause=kv_pb2.EVENT_CAUSE_WRITE,
            start=min([each.start for each in ranges] + written),
            end=max([each.end for each in ranges] + [key + b"\0" for key in written]),
        )
        response_bytes = evaluation.size_bytes
        row_bytes = len(deletion.encode()) + len(evaluation.response.encode())
        if (
            response_bytes > rules.KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX  # A session could not store it.
            or row_bytes > rules.KEYSPACE_DELETION_SIZE_BYTES_MAX
        ):
            raise KeyspaceError(
                f"the ranges and results of the transaction have {row_bytes} bytes, which is too large to "
                "keep during a large delete; nothing was written. Split the transaction",
                kind=ErrorKind.TOO_MUCH_WORK,
            )
        space_bytes = response_bytes if response_bytes > rules.SMALL_RESPONSE_SIZE_BYTES else 0
        if row_bytes > rules.KEYSPACE_DELETION_WITHOUT_SPACE_BYTES:
            # Each flush writes the row before it frees the previous copy. If that failed, no step could
            # follow, and the store would stay full (invariant 31).
            space_bytes += 2 * row_bytes
        if space_bytes and not self._rows.space.take(space_bytes):
            raise KeyspaceError(
                f"the store is too full to keep {row_bytes} bytes of ranges and results during a large "
                "delete; nothing was written. Split the transaction",
                kind=ErrorKind.TOO_MUCH_WORK,
            )
        self._deletions.begin(keyspace, deletion)

    # ---- leases --------------------------------------------------------------------------------------------

    def _grant(self, keyspace: Keyspace, grant: EtcdLeaseGrantRequest, request: KeyspaceRequest) -> int:
        expiry = self._rows.expiry
        name = lease_name(keyspace, grant.ID)
        lease = find_lease(expiry, keyspace, grant.ID, request) if request.importing else 0
        if not lease and name in expiry.names.by_name:
            raise KeyspaceError(
                f"lease {grant.ID} of keyspace {request.keyspace} already exists; use another id, or 0",
                kind=ErrorKind.LEASE_EXISTS,
            )
        ttl_s = min(max(grant.TTL, rules.KEYSPACE_LEASE_TTL_S_MIN), rules.KEYSPACE_LEASE_TTL_S_MAX)
        owner = MIGRATED_OWNER if request.importing else request.owner & OWNER_MAX
        lease = lease or lease_id(self._generation, self._index, request.shard, owner)
        expiry.grant_named(lease, name, ttl_s * 1000)
        if request.importing:
            suspend_lease(expiry, lease)
        return ttl_s

    def _revoke(self, keyspace: Keyspace, etcd_id: int, request: KeyspaceRequest) -> None:
        expiry = self._rows.expiry
        lease = usable_lease(expiry, keyspace, etcd_id, request)
        if request.importing and next(expiry.keys_of(lease), None) is not None:
            raise KeyspaceError(
                f"lease {etcd_id} still has keys, so the copy lags behind etcd; try again",
                kind=ErrorKind.DIVERGED,
            )
        check_lease_keys(expiry, lease, request.allowed_prefixes)
        self._leases.revoke(self._index, lease)

    # ---- administration ------------------------------------------------------------------------------------

    def _create(self, name: str, create: KeyspaceCreate) -> Keyspace:
        rows = self._rows
        existing = rows.keyspaces.by_name.get(name)
        if existing is not None:
            what = (
                "is still being dropped; try again" if existing.info.state == DROPPING else "already exists"
            )
            raise KeyspaceError(f"keyspace {name} {what}", kind=ErrorKind.EXISTS)
        start, end = bounds_of(prefix_of(name), b"", b"\0")
        budget = Budget(rows.meter, rules.STEP_WORK_MAX)
        for key, version in rows.scan(start, end):
            if version.value is not None:
                raise KeyspaceError(
                    f"keyspace {name} cannot be created, because the native key {quote_key(key)} has its "
                    "prefix; delete the keys with that prefix, or choose another name",
                    kind=ErrorKind.NOT_EMPTY,
                )
            if budget.left < 0:
                raise Overloaded(f"the deleted keys of an earlier keyspace {name} still exist; try again")
        keyspace = rows.keyspaces.create(name, self._now, FOLLOWING if create.following else ACTIVE)
        keyspace.retain(create.retention or KeyspaceRetention())
        keyspace.set_limits(create.request_limits)
        return keyspace

    def _configure(self, keyspace: Keyspace, request: KeyspaceRequest) -> None:
        info = keyspace.info
        if request.retain is not None:
            keyspace.retain(request.retain)
        elif request.announce is not None:
            node = request.announce.node
            others = [endpoint for endpoint in info.endpoints if endpoint.node != node]
            # Member names are never reused, so the entries of removed members would otherwise pile up.
            kept = others[1 - rules.KEYSPACE_ENDPOINTS_MAX :] + (
                [request.announce] if request.announce.url else []
            )
            info.endpoints = sorted(kept, key=_node_of)
        else:
            info.state = DROPPING

    def collect(self, command: KeyspaceCollectCommand) -> None:
        """Delete a batch of old history, or of everything if the keyspace is being dropped."""
        keyspace = self._rows.keyspaces.by_name.get(command.keyspace)
        if keyspace is None:
            return
        count_max = min(command.limit, rules.STEP_WORK_MAX)
        if keyspace.info.state != DROPPING or keyspace.has_expendable(self._now, True):
            keyspace.collect(self._now, count_max, command.is_urgent)
        elif self._drop_keys(keyspace, count_max) and self._drop_leases(keyspace, count_max):
            self._rows.keyspaces.remove(keyspace)

    def _drop_keys(self, keyspace: Keyspace, count_max: int) -> bool:
        """Delete a batch of keys. Return True if none is left."""
        rows = self._rows
        info = keyspace.info
        # A prepared transaction may create a key at a place that the deletion would already have passed.
        for prepared in self._transactions.prepared.values():
            for written in written_keys(prepared.part.then + prepared.part.otherwise):
                if written.startswith(keyspace.prefix):
                    return False
        start = max(info.dropped_up_to, keyspace.prefix + b"\0")
        info.dropped_up_to = keyspace.end
        deletes: list[Write] = []
        budget = Budget(rows.meter, rules.STEP_WORK_MAX)
        for count, (key, version) in enumerate(rows.scan(start, keyspace.end)):
            is_full = count == count_max or (count > 0 and budget.left < 0)
            if is_full or self._transactions.locks.is_locked(key):
                info.dropped_up_to = key
                break
            if version.value is not None:
                budget.reserve(write_cost(key, 0, version))
                deletes.append(Write(key, None, version, (0, 0)))
        self._writer.write_all(deletes, revision=self._index, hlc=self._now)
        return info.dropped_up_to == keyspace.end

    def _drop_leases(self, keyspace: Keyspace, count_max: int) -> bool:
        """End a batch of leases, which the lessor then removes. Return True if none is left."""
        expiry = self._rows.expiry
        leases = leases_of(expiry, keyspace)
        for lease in leases[:count_max]:
            expiry.leases.end(lease, REVOKED)
        return not any(name.startswith(keyspace.prefix) for name in expiry.names.by_name)

    # ---- migration -----------------------------------------------------------------------------------------

    def _copy(self, keyspace: Keyspace, copy: KeyspaceImport) -> None:
        info = keyspace.info
        has_initial_copy = info.compacted > 0
        changes = self._new_changes(keyspace, copy)
        if (copy.keys and has_initial_copy) or ((copy.events or copy.promote) and not has_initial_copy):
            raise _diverged(keyspace, "the initial copy must come before all changes, and only once")
        last = changes[-1][0].mod_revision if changes else info.revision
        whole = max(copy.revision, info.revision)
        if has_initial_copy and (copy.revision > last or last > whole + 1):
            raise _diverged(
                keyspace, f"the events end in revision {last}, but the request names {copy.revision}"
            )
        if copy.promote and (last > whole or keyspace.change(whole + 1, 0) is not None):
            raise _diverged(keyspace, f"revision {whole + 1} is incomplete, so etcd is still changing")
        self._check_work(keyspace, [kv for kv, _, _ in changes])
        written = copy.keys + [kv for kv, _, is_delete in changes if not is_delete]
        leases = {kv.lease: self._copied_lease(keyspace, kv.lease) for kv in written}
        for kv in copy.keys:
            self._store(keyspace, kv, False, leases[kv.lease], -1)
        for kv, ordinal, is_delete in changes:
            self._store(keyspace, kv, is_delete, 0 if is_delete else leases[kv.lease], ordinal)
        keyspace.counts.clear()
        if has_initial_copy:
            info.revision = max(info.revision, copy.revision)
        elif copy.revision > 0:
            keyspace.skip_to(copy.revision)
        if copy.promote:
            info.state = ACTIVE
            expiry = self._rows.expiry
            for lease in leases_of(expiry, keyspace):
                expiry.leases.grant(lease, expiry.leases.active[lease].ttl_ms, expiry.lease_time_ms)
            info.promoted_revision = info.revision
            if info.skips_at_promotion:
                keyspace.begin_generation(revision_bound(info, self._now >> 16) + 1)

    def _check_work(self, keyspace: Keyspace, changed: list[EtcdKeyValue]) -> None:
        """Refuse events that exceed the work budget. A small event may copy a large old value."""
        if len(changed) < 2:  # A single event cannot be split, so it must always pass.
            return
        budget = Budget(self._rows.meter, rules.ENTRY_WORK_MAX)
        for kv in changed:
            key = keyspace.prefix + kv.key
            budget.reserve(write_cost(key, len(kv.value), self._rows.version(key)))
            if budget.left < 0:
                raise KeyspaceError(
                    f"the {len(changed)} events are too much work for one step, with the values that they "
                    "replace; nothing was written. Send them one by one",
                    kind=ErrorKind.TOO_MUCH_WORK,
                )

    def _new_changes(self, keyspace: Keyspace, copy: KeyspaceImport) -> list[tuple[EtcdKeyValue, int, bool]]:
        """Return the version, the ordinal and the kind of each event that is not stored yet."""
        changes: list[tuple[EtcdKeyValue, int, bool]] = []
        revision = 0
        ordinal = copy.first_ordinal - 1
        for event in copy.events:
            kv = event.kv or EtcdKeyValue()
            if not revision:
                is_gap = kv.mod_revision > keyspace.info.revision + 1 or (
                    kv.mod_revision == keyspace.info.revision + 1
                    and ordinal >= 0
                    and keyspace.change(kv.mod_revision, ordinal) is None
                )
            else:
                is_gap = not 0 <= kv.mod_revision - revision <= 1
            if is_gap or kv.mod_revision <= 0:
                raise _diverged(keyspace, f"changes before revision {kv.mod_revision} are missing")
            ordinal = ordinal + 1 if revision in (0, kv.mod_revision) else 0
            revision = kv.mod_revision
            if revision > keyspace.info.revision and keyspace.change(revision, ordinal) is None:
                changes.append((kv, ordinal, event.type == DELETE_EVENT))
        return changes

    def _copied_lease(self, keyspace: Keyspace, etcd_id: int) -> int:
        request = KeyspaceRequest(keyspace=keyspace.info.name)
        return usable_lease(self._rows.expiry, keyspace, etcd_id, request) if etcd_id else 0

    def _store(self, keyspace: Keyspace, kv: EtcdKeyValue, is_delete: bool, lease: int, ordinal: int) -> None:
        """Store a version with etcd's numbers. It enters the history unless `ordinal` is negative."""
        index = self._index
        key = keyspace.prefix + kv.key
        stored = self._rows.version(key)
        old = live(stored)
        created = old.create_revision if old is not None and not is_delete else index
        hlc = max(self._now, stored.hlc + 1 if stored else 0)
        new = Version(None, revision=index, create_revision=created, version=1, hlc=hlc, strong_index=index)
        new.keyspace_revision = max(1, kv.mod_revision)
        if not is_delete:
            new.value = kv.value
            new.lease = lease
            new.version = max(1, kv.version)
            new.keyspace_create_revision = kv.create_revision
            new.keyspace_lease = kv.lease
        keyspace.count_write(key, new.value, old)
        if ordinal >= 0:
            keyspace.store(kv.mod_revision, ordinal, self._now, key, row_of(new), old)
        self._writer.write_version(key, new, stored)


def _compact(keyspace: Keyspace, revision: int) -> None:
    if revision <= keyspace.info.compacted:
        raise keyspace.compacted_error(revision)
    keyspace.check_readable(revision, keyspace.info.revision)
    keyspace.info.compacted = revision


def _diverged(keyspace: Keyspace, problem: str) -> KeyspaceError:
    name = keyspace.info.name
    return KeyspaceError(
        f"keyspace {name} at revision {keyspace.info.revision} cannot take this copy: {problem}. Run "
        f"kvctl etcd follow again, or start over after: kvctl etcd drop {name}",
        kind=ErrorKind.DIVERGED,
    )


def _node_of(endpoint: KeyspaceEndpoint) -> str:
    return endpoint.node
