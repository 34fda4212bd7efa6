"""Evaluates one shard's part of a transaction: its locks, comparisons, reads and writes.

Nothing here changes the shard's state. All reads see the state before the transaction's writes. The size of a
part's results and its work are bounded.
"""

from __future__ import annotations

from typing import Final

import xxhash

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvnode import rules
from kvnode.codec.messages import (
    BatchOperation,
    BatchResult,
    Compare,
    DeleteResponse,
    GetResponse,
    IncrementRequest,
    IncrementResponse,
    KeyValue,
    NewLease,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TransactionPart,
)
from kvnode.errors import InvalidRequest, PermissionDenied
from kvnode.protocol.two_phase_commit.locks import Interval, Locks, revision_lock_of
from kvnode.shard.budget import Budget, copy_cost, too_much_work, write_cost
from kvnode.shard.counters import added, number_of
from kvnode.shard.expiry import Expiry
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version
from kvnode.types import Hlc, Index

EQUAL: Final[int] = kv_pb2.COMPARE_OPERATOR_EQUAL
NOT_EQUAL: Final[int] = kv_pb2.COMPARE_OPERATOR_NOT_EQUAL
GREATER: Final[int] = kv_pb2.COMPARE_OPERATOR_GREATER


Operations = list[BatchOperation]
Results = list[BatchResult]
Versions = dict[bytes, Version | None]
"""The versions of keys that have already been read. None means that the key has no row."""


def prefix_interval(prefix: bytes) -> Interval:
    """Return the interval of all keys that start with `prefix`."""
    stripped = prefix.rstrip(b"\xff")
    return Interval(prefix, stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None)


def check_lease_keys(expiry: Expiry, lease: int, prefixes: list[bytes]) -> int:
    """Raise `PermissionDenied` if there are prefixes, and a key of the lease has none of them.

    Another user may have attached keys that the lease's owner may not list or delete (invariant 59). Return
    the number of index lookups.
    """
    if not prefixes:
        return 0
    key = next(expiry.keys_of(lease), None)
    seeks = 0
    for prefix in sorted(prefixes):
        if key is None or seeks == rules.LEASE_PREFIX_SEEKS_MAX:
            break
        if key.startswith(prefix):
            seeks += 1
            end = prefix_interval(prefix).end
            key = None if end is None else next(expiry.keys_of(lease, end), None)
    if key is not None:
        raise PermissionDenied(
            "the lease has a key outside the caller's permissions, so the caller may not make this request; "
            "let the lease expire, or ask a user who has permission for all its keys"
        )
    return seeks + 1


def written_keys(operations: Operations, sequence_suffix: bytes = b"") -> list[bytes]:
    """Return the keys that the operations may write, appending `sequence_suffix` for sequential puts."""
    keys: list[bytes] = []
    for operation in operations:
        if (put := operation.put) is not None:
            keys.append(put.key + sequence_suffix if put.sequential else put.key)
        elif operation.delete is not None:
            keys.append(operation.delete.key)
        elif operation.increment is not None:
            keys.append(operation.increment.key)
    return keys


class Write:
    """A write to one key. `value` is None for a delete, and `lifetime` is the new expiry time and lease."""

    def __init__(
        self, key: bytes, value: bytes | None, old: Version | None, lifetime: tuple[int, int]
    ) -> None:
        self.key = key
        self.value = value
        self.old = old
        self.lifetime = lifetime
        self.order: bytes | None = None
        """The `Version.order`, or None for the default."""

    def staged_version(self, revision: Index, hlc: Hlc) -> Version:
        """Return the version that the write of a prepared transaction creates when it is applied.

        Its revision in a keyspace stays 0, and a restore assigns an unused one. Any guess could be a revision
        at which a client of the lost cluster has seen another value.
        """
        old = self.old
        expires, lease = self.lifetime
        existed = old is not None and old.value is not None
        created = old.create_revision if old is not None and existed else revision
        number = old.version + 1 if old is not None and existed else 1
        hlc = max(hlc, old.hlc + 1 if old else 0)
        new = Version(
            self.value,
            revision=revision,
            create_revision=created,
            version=number,
            hlc=hlc,
            strong_index=revision,
            expires=expires,
            lease=lease,
        )
        new.keyspace_create_revision = old.keyspace_create_revision if old else 0
        return new


def _version_of(key: bytes, rows: Rows, known: Versions) -> Version | None:
    return known[key] if key in known else rows.version(key)


def effects_of(operations: Operations, rows: Rows, known: Versions) -> list[Write]:
    """Return the writes that the operations perform. The keys in `known` are not read again."""
    writes: list[Write] = []
    for operation in operations:
        if (put := operation.put) is not None:
            old = _version_of(put.key, rows, known)
            lifetime = rows.expiry.lifetime(put.ttl_ms, put.lease, old if put.keep_ttl else None)
            if not put.keep_value:
                writes.append(Write(put.key, put.value, old, lifetime))
            elif old is not None and old.value is not None:
                if put.extend_only and (old.lease or not 0 < old.expires < lifetime[0]):
                    lifetime = (old.expires, old.lease)
                writes.append(Write(put.key, old.value, old, lifetime))
        elif (delete := operation.delete) is not None:
            writes.append(Write(delete.key, None, _version_of(delete.key, rows, known), (0, 0)))
        elif (increment := operation.increment) is not None:
            old = _version_of(increment.key, rows, known)
            total = added(increment, number_of(increment.key, old))
            if total is not None:
                kept = old if keeps_ttl(increment) else None
                lifetime = rows.expiry.lifetime(increment.ttl_ms, 0, kept)
                writes.append(Write(increment.key, b"%d" % total, old, lifetime))
    return writes


def keeps_ttl(increment: IncrementRequest) -> bool:
    """Return whether the increment keeps the key's expiry time or lease, which is the default."""
    return increment.keep_ttl is None or increment.keep_ttl


def check_puts(operations: Operations, rows: Rows) -> None:
    """Run the checks on a branch's puts that are possible only at apply time.

    Raises:
        LeaseEnded: A put names a lease that has ended.
        InvalidRequest: A sequential put was given a key that the branch also writes.
    """
    for operation in operations:
        put = operation.put
        if put is None:
            continue
        if put.lease:
            rows.expiry.check_lease(put.key, put.lease)
        if put.sequential and written_keys(operations).count(put.key) > 1:
            raise InvalidRequest(
                "then",
                f"a sequential put was assigned the key {quote_key(put.key)}, which another operation in "
                "the same branch also writes; use a different key for that operation",
            )


def new_leases(operations: Operations) -> list[NewLease]:
    """Return the `new_lease` of each put that has one. Together they stand for a single lease."""
    puts = [operation.put for operation in operations]
    return [put.new_lease for put in puts if put is not None and put.new_lease is not None]


def has_sequential_put(operations: Operations) -> bool:
    """Return True if one of the operations is a sequential put."""
    return any(operation.put is not None and operation.put.sequential for operation in operations)


def locks_of(part: TransactionPart | None, sequence_suffix: bytes = b"") -> Locks:
    """Return the locks that the part needs, whichever branch is taken.

    Until the part is applied, the keys of its sequential puts have no suffix. Use `StateMachine.locks_for` in
    that case.
    """
    if part is None:
        return Locks()
    operations = part.then + part.otherwise if part.otherwise else part.then
    writes = dict.fromkeys(written_keys(operations, sequence_suffix))
    for key in list(writes):
        if len(revision_lock := revision_lock_of(key)):
            writes[revision_lock] = None
    reads = {compare.key: None for compare in part.compare if compare.key not in writes}
    ranges: list[Interval] = []
    for operation in operations:
        if operation.get is not None and operation.get.key not in writes:
            reads[operation.get.key] = None
        elif operation.range is not None:
            interval = prefix_interval(operation.range.prefix)
            if interval not in ranges:
                ranges.append(interval)
    return Locks(tuple(writes), tuple(reads) if reads else (), tuple(ranges))


def dependent_keys(part: TransactionPart) -> dict[bytes, None]:
    """Return the keys that the part names and whose state it uses, in either branch."""
    operations = part.then + part.otherwise
    keys = [compare.key for compare in part.compare]
    prefixes: list[bytes] = []
    for operation in operations:
        if operation.get is not None:
            keys.append(operation.get.key)
        elif operation.increment is not None:
            keys.append(operation.increment.key)
        elif operation.range is not None:
            prefixes.append(operation.range.prefix)
        elif operation.put is not None and (operation.put.keep_ttl or operation.put.keep_value):
            keys.append(operation.put.key)
    if scanned := tuple(prefixes):
        keys += [key for key in written_keys(operations) if key.startswith(scanned)]
    return dict.fromkeys(keys)


def can_never_match(rows: Rows, part: TransactionPart) -> bool:
    """Return True if one of the part's revision comparisons can never succeed again.

    A key's revision only grows, even when the key is deleted and created again. This is only a shortcut, so
    it stops after one step of work.
    """
    budget = Budget(rows.meter, rules.STEP_WORK_MAX)
    for compare in part.compare:
        if budget.left > 0 and compare.revision and (compare.operator or EQUAL) == EQUAL:
            version = rows.version(compare.key)
            if version is not None and version.revision > compare.revision:
                return True
    return False


class ReadSet:
    """Performs the reads of one part and records the versions that they depend on."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._budget = Budget(rows.meter, rules.ENTRY_WORK_MAX)
        self._field = "compare"
        """The part of the request that an error about the budget names."""
        self.versions: Versions = {}
        """The versions of the single keys that were read. They stay current while the keys are locked.

        Tombstones are left out, because garbage collection removes them regardless of locks. So are large
        values, which would use too much memory.
        """
        self.versions_size_bytes = 0
        """The total size of the values in `versions`."""
        self._reads: list[tuple[bytes, Index]] = []
        self.newest: Index = 0
        """The highest log index of any version read. A missing key counts as written at the GC threshold."""

    @property
    def fingerprint(self) -> int:
        """A hash of the keys read and their log indexes.

        It stays the same as long as none of the keys changes.
        """
        digest = xxhash.xxh3_64()
        for key, index in self._reads:
            digest.update(b"%d %d " % (len(key), index) + key)
        return digest.intdigest()

    def _record_read(self, key: bytes, version: Version | None) -> None:
        # A missing key may have been written, deleted and garbage-collected. A higher GC threshold is the
        # only trace of that.
        index = version.effective_index if version is not None else self._rows.gc_threshold
        self.newest = max(self.newest, index)
        self._reads.append((key, index))

    def _version(self, key: bytes) -> Version | None:
        version = self._load(key)
        self._record_read(key, version)
        return version

    def _load(self, key: bytes) -> Version | None:
        version = _version_of(key, self._rows, self.versions)
        if version is None:
            self.versions[key] = None
        elif version.value is not None and key not in self.versions:
            if len(version.value) <= rules.CACHED_VALUE_SIZE_BYTES_MAX:
                self.versions[key] = version
                self.versions_size_bytes += len(version.value)
        self._check_budget()
        return version

    def _reserve_write(self, key: bytes, size_bytes: int, old: Version | None) -> None:
        self._budget.reserve(write_cost(key, size_bytes, old))
        self._check_budget()

    def _check_budget(self) -> None:
        if self._budget.left < 0:
            raise InvalidRequest(self._field, too_much_work())

    def matches(self, compares: list[Compare], then: Operations) -> bool:
        """Return True if all comparisons hold and the increments in `then` stay within their bounds.

        Raises:
            InvalidRequest: The comparisons are too much work.
            NotANumber: A key that is compared as a number or incremented is not a valid counter.
        """
        # Every key is read even after a mismatch, so that errors do not depend on the order of the keys.
        matched = True
        for compare in compares:
            if not _holds(compare, self._version(compare.key)):
                matched = False
        self._field = "then"
        for operation in then:
            if (increment := operation.increment) is not None:
                total = added(increment, number_of(increment.key, self._version(increment.key)))
                matched = matched and total is not None
        return matched

    def results(self, operations: Operations, revision: Index, field: str = "then") -> Results:
        """Return the results that the operations have if they take effect at `revision`.

        `field` is the name of their branch, for errors.

        Raises:
            InvalidRequest: The results are too large, or the operations are too much work.
        """
        self._field = field
        results: Results = []
        size = 0
        kept_bytes = 0
        for operation in operations:
            if (put := operation.put) is not None:
                written = PutResponse(revision=revision, key=put.key if put.sequential else b"")
                version = self._version(put.key) if put.keep_value else self._load(put.key)
                kept = version.value if put.keep_value and version is not None else None
                self._reserve_write(put.key, len(kept or put.value), version)
                if put.keep_value:
                    written.found = kept is not None
                    written.revision = 0 if kept is None else revision
                    kept_bytes += len(kept or b"")
                    _check_kept_bytes(kept_bytes, field)
                result = BatchResult(put=written)
            elif operation.delete is not None:
                version = self._version(operation.delete.key)
                self._reserve_write(operation.delete.key, 0, version)
                found = version is not None and version.value is not None
                is_unknown = operation.delete.overtakes
                result = BatchResult(
                    delete=DeleteResponse(found=found, found_unknown=is_unknown, revision=revision)
                )
            elif operation.increment is not None:
                result = BatchResult(increment=self._increment(operation.increment, revision))
            else:
                if operation.get is not None:
                    result = BatchResult(
                        get=get_response(self._version(operation.get.key), self._rows.expiry)
                    )
                else:
                    result = BatchResult(range=self._range(operation.range or RangeRequest()))
                result_bytes = len(result.encode())
                size += result_bytes
                self._rows.meter.total += copy_cost(result_bytes)
            if size > rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX:
                raise InvalidRequest(
                    field,
                    f"the reads return more than {rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX} bytes from "
                    "one shard; read less in one transaction",
                )
            results.append(result)
        return results

    def _increment(self, request: IncrementRequest, revision: Index) -> IncrementResponse:
        version = self._version(request.key)
        number = number_of(request.key, version)
        total = added(request, number)
        ttl_ms = None if version is None else self._rows.expiry.left_ms(version)
        if total is not None:
            if ttl_ms is None or not keeps_ttl(request):
                ttl_ms = request.ttl_ms or None
            return IncrementResponse(value=total, revision=revision, ttl_ms=ttl_ms)
        found = version is not None and version.value is not None
        return IncrementResponse(
            value=number,
            out_of_bounds=True,
            revision=version.revision if version and found else 0,
            ttl_ms=ttl_ms,
        )

    def _range(self, request: RangeRequest) -> RangeResponse:
        response = RangeResponse()
        limit = request.limit or rules.RANGE_LIMIT_DEFAULT
        # A page takes at most half of the part's size limit, so that one range alone does not exceed it.
        size_max = min(rules.TRANSACTION_RANGE_SIZE_BYTES_MAX, rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX // 2)
        size = 0
        last = b""
        self._record_read(request.prefix, None)
        page = Budget(self._rows.meter, rules.STEP_WORK_MAX)
        for key, version in self._rows.scan(*prefix_interval(request.prefix)):
            value = version.value if version.value is not None and not request.keys_only else b""
            large = size > 0 and size + len(key) + len(value) > size_max
            self._check_budget()
            if len(last) and (len(response.items) == limit or large or page.left < 0):
                response.next_page_token = last
                break
            last = key
            self._record_read(key, version)
            if version.value is not None:
                size += len(key) + len(value)
                item = KeyValue(
                    key=key,
                    value=value,
                    revision=version.revision,
                    create_revision=version.create_revision,
                    version=version.version,
                    hlc=version.hlc,
                    ttl_ms=self._rows.expiry.left_ms(version),
                    lease=version.lease,
                )
                response.items.append(item)
        response.count = len(response.items)
        return response


def _check_kept_bytes(size_bytes: int, field: str) -> None:
    """Bound the space that a small request takes, because changing a key's TTL writes its whole row again."""
    if size_bytes > rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX:
        raise InvalidRequest(
            field,
            f"the values whose TTL is changed have more than {rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX} "
            "bytes in one shard; change fewer keys in one transaction",
        )


def _holds(compare: Compare, version: Version | None) -> bool:
    exists = version is not None and version.value is not None
    operator = compare.operator or EQUAL
    equal = operator == EQUAL
    actual: bytes | int
    expected: bytes | int
    if compare.exists is not None:
        return (exists == compare.exists) == equal
    if compare.revision is not None:
        actual = version.revision if version is not None and exists else 0
        expected = compare.revision
    elif compare.number is not None:
        actual = number_of(compare.key, version)
        expected = compare.number
    else:
        if version is None or version.value is None:
            return operator == NOT_EQUAL
        actual = version.value
        expected = compare.value or b""
    if equal:
        return actual == expected
    if operator == NOT_EQUAL:
        return actual != expected
    # The operands are either both bytes or both integers.
    greater: bool = actual > expected  # type: ignore[operator]
    return greater if operator == GREATER else not greater and actual != expected


def get_response(version: Version | None, expiry: Expiry) -> GetResponse:
    """Return the `GetResponse` for a stored version."""
    if version is None or version.value is None:
        return GetResponse(found=False)
    return GetResponse(
        found=True,
        value=version.value,
        revision=version.revision,
        create_revision=version.create_revision,
        version=version.version,
        hlc=version.hlc,
        ttl_ms=expiry.left_ms(version),
        lease=version.lease,
    )
