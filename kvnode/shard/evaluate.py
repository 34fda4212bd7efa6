"""What a transaction's part means for one shard: its locks, its writes, whether its comparisons hold, what its reads see.

Pure functions over the shard's state. All reads see the state before the transaction's writes. A part's work is bounded: so
many bytes of results, so many rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, Protocol

import xxhash

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.shard.counters import added, number_of
from kvnode.shard.expiry import Expiry
from kvnode.shard.version import Version
from kvnode.types import Index

EQUAL: Final = (kv_pb2.COMPARE_OPERATOR_UNSPECIFIED, kv_pb2.COMPARE_OPERATOR_EQUAL)
Operations = Iterable[kv_pb2.BatchOperation]
Results = list[kv_pb2.BatchResult]


class State(Protocol):
    """What is evaluated against; the state machine is one."""

    horizon: Index
    expiry: Expiry

    def version(self, key: bytes) -> Version | None: ...
    def scan(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, Version]]: ...


def prefix_interval(prefix: bytes) -> Interval:
    """The keys that begin with the prefix."""
    stripped = prefix.rstrip(b"\xff")
    return Interval(prefix, stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None)


def written_keys(operations: Operations, sequence_suffix: bytes = b"") -> Iterator[bytes]:
    """Yield the keys that the operations may write, with `sequence_suffix` appended to those of sequential puts."""
    for operation in operations:
        which = operation.WhichOneof("operation")
        if which == "put":
            yield operation.put.key + sequence_suffix if operation.put.sequential else operation.put.key
        elif which == "delete":
            yield operation.delete.key
        elif which == "increment":
            yield operation.increment.key


class Write(NamedTuple):
    """A write: the key, its new value or None for a deletion, what was there before, and the new version's expiry and lease."""

    key: bytes
    value: bytes | None
    old: Version | None
    lifetime: tuple[int, int] = (0, 0)


def effects_of(operations: Operations, state: State) -> Iterator[Write]:
    """What the operations write."""
    for operation in operations:
        which = operation.WhichOneof("operation")
        if which == "put":
            put = operation.put
            old = state.version(put.key)
            yield Write(
                put.key,
                put.value,
                old,
                state.expiry.lifetime(put.ttl_ms, put.lease, old if put.keep_ttl else None),
            )
        elif which == "delete":
            yield Write(operation.delete.key, None, state.version(operation.delete.key))
        elif which == "increment":
            increment = operation.increment
            old = state.version(increment.key)
            total = added(increment, number_of(increment.key, old))
            if total is not None:
                kept = old if keeps_ttl(increment) else None
                yield Write(
                    increment.key, b"%d" % total, old, state.expiry.lifetime(increment.ttl_ms, 0, kept)
                )


def keeps_ttl(increment: kv_pb2.IncrementRequest) -> bool:
    """Return whether the increment keeps the key's expiry time or lease, which is the default."""
    return increment.keep_ttl or not increment.HasField("keep_ttl")


def check_puts(operations: Operations, state: State) -> None:
    """What only its entry can tell of a branch. Raises `LeaseEnded`, and `InvalidRequest` where a sequential key has become one
    that the branch writes besides."""
    for operation in operations:
        put = operation.put
        state.expiry.check_lease(put.key, put.lease)
        if put.sequential and list(written_keys(operations)).count(put.key) > 1:
            raise InvalidRequest(
                "then", f"key {put.key!r} is written twice in one branch, once as a sequential one"
            )


def locks_of(part: two_phase_commit_pb2.TransactionPart, sequence_suffix: bytes = b"") -> Locks:
    """Return the locks that the part needs, whichever branch is taken.

    Before the part is applied, its sequential puts lack their digits. Pass `State.sequence_suffix` then.
    """
    writes: dict[bytes, None] = {}
    reads: dict[bytes, None] = {compare.key: None for compare in part.compare}
    ranges: dict[Interval, None] = {}
    for operations in (part.then, part.otherwise):
        for operation in operations:
            which = operation.WhichOneof("operation")
            if which == "get":
                reads[operation.get.key] = None
            elif which == "range":
                ranges[prefix_interval(operation.range.prefix)] = None
        writes.update(dict.fromkeys(written_keys(operations, sequence_suffix)))
    return Locks(tuple(writes), tuple(key for key in reads if key not in writes), tuple(ranges))


def has_lost(state: State, part: two_phase_commit_pb2.TransactionPart) -> bool:
    """Whether a comparison of the part can never hold again: a key's revision only grows, also when it is deleted and made
    anew."""
    for compare in part.compare:
        if compare.revision and compare.operator in EQUAL:
            version = state.version(compare.key)
            if version is not None and version.revision > compare.revision:
                return True
    return False


class ReadSet:
    """One part's reads of one state, and what they rest on."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._rows_left = limits.RANGE_ROWS_SCANNED_MAX
        self._digest = xxhash.xxh3_64()
        self.newest: Index = 0
        """The latest place of any version that was looked at; of what is not remembered, the collection that forgot it."""

    @property
    def fingerprint(self) -> int:
        """Hash over everything that was looked at, with its place: equal as long as none of it changes."""
        return self._digest.intdigest()

    def _look(self, key: bytes, version: Version | None) -> None:
        # (An absent key may have been written and deleted, and that collected, without leaving more than a new horizon.)
        place = version.place if version is not None else self._state.horizon
        self.newest = max(self.newest, place)
        self._digest.update(b"%d %d " % (len(key), place) + key)

    def _version(self, key: bytes) -> Version | None:
        version = self._state.version(key)
        self._look(key, version)
        return version

    def matches(self, compares: Iterable[kv_pb2.Compare], then: Operations = ()) -> bool:
        """Whether all comparisons hold, and what `then` adds stays within its bounds. Raises `NotANumber`."""
        held = [_holds(compare, self._version(compare.key)) for compare in compares]
        increments = (operation.increment for operation in then if operation.HasField("increment"))
        sums = [added(one, number_of(one.key, self._version(one.key))) for one in increments]
        return all(held) and None not in sums

    def results(self, operations: Operations, revision: Index) -> Results:
        """What the operations answer, should they take effect as `revision`. Raises `InvalidRequest` where that is too much."""
        results: Results = []
        size = 0
        for operation in operations:
            which = operation.WhichOneof("operation")
            if which == "put":
                result = kv_pb2.BatchResult(put=kv_pb2.PutResponse(revision=revision))
                if operation.put.sequential:
                    result.put.key = operation.put.key
            elif which == "delete":
                version = self._version(operation.delete.key)
                found = version is not None and version.value is not None
                result = kv_pb2.BatchResult(delete=kv_pb2.DeleteResponse(found=found, revision=revision))
            elif which == "increment":
                result = kv_pb2.BatchResult(increment=self._increment(operation.increment, revision))
            elif which == "get":
                result = kv_pb2.BatchResult(
                    get=get_response(self._version(operation.get.key), self._state.expiry)
                )
            else:
                result = kv_pb2.BatchResult(range=self._range(operation.range))
            size += result.ByteSize()
            if size > limits.TRANSACTION_RESULTS_SIZE_BYTES_MAX:
                raise InvalidRequest(
                    "then",
                    f"its reads return more than {limits.TRANSACTION_RESULTS_SIZE_BYTES_MAX} bytes from one shard; read less",
                )
            results.append(result)
        return results

    def _increment(self, request: kv_pb2.IncrementRequest, revision: Index) -> kv_pb2.IncrementResponse:
        version = self._version(request.key)
        number = number_of(request.key, version)
        total = added(request, number)
        if total is not None:
            return kv_pb2.IncrementResponse(value=total, revision=revision)
        found = version is not None and version.value is not None
        return kv_pb2.IncrementResponse(
            value=number, out_of_bounds=True, revision=version.revision if version and found else 0
        )

    def _range(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        response = kv_pb2.RangeResponse()
        limit = request.limit or limits.RANGE_LIMIT_DEFAULT
        size = 0
        last = b""
        self._look(request.prefix, None)
        for key, version in self._state.scan(*prefix_interval(request.prefix)):
            value = version.value if version.value is not None and not request.keys_only else b""
            # (Half of what the part may return: the page ends before it is too much by itself.)
            large = (
                size > 0 and 2 * (size + len(key) + len(value)) > limits.TRANSACTION_RESULTS_SIZE_BYTES_MAX
            )
            if len(response.items) == limit or large or not self._rows_left:
                if not last:
                    raise InvalidRequest(
                        "then",
                        f"its ranges look at more than {limits.RANGE_ROWS_SCANNED_MAX} rows of one shard, deleted ones too; "
                        "read fewer at once",
                    )
                response.next_page_token = last
                break
            last = key
            self._rows_left -= 1
            self._look(key, version)
            if version.value is not None:
                size += len(key) + len(value)
                response.items.add(
                    key=key,
                    value=value,
                    revision=version.revision,
                    create_revision=version.create_revision,
                    version=version.version,
                    hlc=version.hlc,
                    ttl_ms=self._state.expiry.left_ms(version),
                    lease=version.lease,
                )
        response.count = len(response.items)
        return response


def _holds(compare: kv_pb2.Compare, version: Version | None) -> bool:
    exists = version is not None and version.value is not None
    operand = compare.WhichOneof("operand")
    operator = compare.operator
    equal = operator in EQUAL
    actual: bytes | int
    expected: bytes | int
    if operand == "exists":
        return (exists == compare.exists) is equal
    if operand == "revision":
        actual = version.revision if version is not None and exists else 0
        expected = compare.revision
    elif operand == "number":
        actual = number_of(compare.key, version)
        expected = compare.number
    else:
        if version is None or version.value is None:
            return operator == kv_pb2.COMPARE_OPERATOR_NOT_EQUAL
        actual = version.value
        expected = compare.value
    if equal:
        return actual == expected
    if operator == kv_pb2.COMPARE_OPERATOR_NOT_EQUAL:
        return actual != expected
    # (Both are bytes, or both are numbers.)
    greater: bool = actual > expected  # type: ignore[operator]
    return greater if operator == kv_pb2.COMPARE_OPERATOR_GREATER else not greater and actual != expected


def get_response(version: Version | None, expiry: Expiry) -> kv_pb2.GetResponse:
    """A version as a get shows it."""
    if version is None or version.value is None:
        return kv_pb2.GetResponse(found=False)
    return kv_pb2.GetResponse(
        found=True,
        value=version.value,
        revision=version.revision,
        create_revision=version.create_revision,
        version=version.version,
        hlc=version.hlc,
        ttl_ms=expiry.left_ms(version),
        lease=version.lease,
    )
