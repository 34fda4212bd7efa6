"""What callers give and get: consistency levels and results.

Owns the shapes and their decoding from `kvapi.v1` messages. Results are immutable tuples with names; times are in seconds.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from kvapi.v1 import kv_pb2
from kvclient.errors import InternalError, InvalidArgument, InvalidJson
from kvcommon.histogram import Histogram, merged


class _Named(enum.IntEnum):
    """A number of the protocol that prints as its name."""

    def __str__(self) -> str:
        return self.name

    def __format__(self, spec: str) -> str:
        return format(self.name, spec)


class Consistency(_Named):
    """What a request demands; the numbers are the protocol's."""

    EVENTUAL = 1
    """Writes: durable on one replica, then replicated in the background. Reads: what the replica has."""
    STRONG = 2
    """Linearizable."""
    SESSION = 3
    """Reads only: read your writes, and never go back."""
    BOUNDED = 4
    """Reads only: at most `max_staleness` behind."""


class ReplicaRole(_Named):
    """The part a node plays in a shard; the numbers are the protocol's."""

    UNSPECIFIED = 0
    FOLLOWER = 1
    CANDIDATE = 2
    LEADER = 3
    LEARNER = 4


class WriteState(_Named):
    """Where an eventual write is on its way into its shard's log; the numbers are the protocol's."""

    UNSPECIFIED = 0
    PENDING = 1
    """Durable on at least one replica; no place in the log yet."""
    APPLIED = 2
    """Took effect."""
    SUPERSEDED = 3
    """Took no effect: something newer was there."""
    SETTLED = 4
    """In the log, so long ago that whether it was superseded is no longer kept."""
    UNKNOWN = 5
    """Never seen by the node that answered."""


class SupersededReason(_Named):
    """Why an eventual write took no effect; the numbers are the protocol's."""

    NONE = 0
    STRONG_WRITE = 1
    LATER_WRITE = 2
    HORIZON = 3
    NOT_A_NUMBER = 4


WriteConsistency = Consistency | Literal["strong", "eventual"]
"""A level of writes, or its name."""
ConsistencyLike = Consistency | Literal["strong", "eventual", "session", "bounded"]
"""Any level, or its name."""
StrOrBytes = bytes | str
"""Keys and values; text is sent as UTF-8."""

_BY_NAME: dict[str, Consistency] = {level.name.lower(): level for level in Consistency}


def consistency_of(level: ConsistencyLike) -> Consistency:
    """The level that `level` names. Raises `InvalidArgument`."""
    if isinstance(level, Consistency):
        return level
    found = _BY_NAME.get(level.lower()) if isinstance(level, str) else None
    if found is None:
        message = f"consistency: {level!r} is not a consistency level; expected strong, eventual, session or bounded"
        raise InvalidArgument(message, metadata={"field": "consistency"})
    return found


class Served(NamedTuple):
    """What was served, and by whom."""

    node: str
    """Name of the node."""
    role: ReplicaRole
    """Its role in the shard at that moment."""
    consistency: Consistency | None
    """What was really served; never weaker than asked."""
    shard: int
    revision: int
    """The shard's log index that was applied."""
    hlc: int
    """The node's hybrid logical clock: Unix milliseconds << 16 | counter."""
    staleness: float | None
    """Seconds that the state was at most behind the leader; None: no bound is known."""


class Value(NamedTuple):
    """What a key holds."""

    value: bytes
    revision: int
    """Log index of the key's last write: what compare-and-set compares."""
    create_revision: int
    """Log index of the write that created the key."""
    version: int
    """Writes since the key was created, from 1."""
    hlc: int
    """Hybrid logical clock of the last write."""
    tentative: bool
    """From an eventual write that has no place in the log yet: it may still be superseded."""
    served: Served
    key: bytes = b""
    ttl_remaining: float | None = None
    """Seconds that are left of its time, or its lease's; None: it stays."""
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `UnicodeDecodeError`."""
        return self.value.decode()

    def json(self) -> Any:
        """What the value says as JSON. Raises `InvalidJson`."""
        return _json(self.key, self.value)


class GetResult(NamedTuple):
    """A read's answer, also where there is no value. It is true if the key exists."""

    value: Value | None
    served: Served

    def __bool__(self) -> bool:
        return self.value is not None


class KeyValue(NamedTuple):
    """One key of a range."""

    key: bytes
    value: bytes
    """Empty with `keys_only`."""
    revision: int
    create_revision: int
    version: int
    hlc: int
    tentative: bool
    ttl_remaining: float | None = None
    """Seconds that are left of its time, or its lease's; None: it stays, or a watch has told it."""
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `UnicodeDecodeError`."""
        return self.value.decode()

    def json(self) -> Any:
        """What the value says as JSON. Raises `InvalidJson`."""
        return _json(self.key, self.value)


class RangePage(NamedTuple):
    """One page of a range. It is false if it is empty and no page follows: a page of deleted keys is empty, but not the end."""

    items: tuple[KeyValue, ...]
    next_page_token: bytes
    """For the next page; empty on the last."""
    served: tuple[Served, ...]
    """One for each shard that took part."""

    def __bool__(self) -> bool:
        return bool(self.items or self.next_page_token)


class PutResult(NamedTuple):
    """A write's answer."""

    revision: int
    """Strong: the key's new revision. Eventual: 0, its place in the log is not known yet."""
    operation_id: str
    """Eventual: ask `operation` with it what became of the write. Strong: empty."""
    acks: int
    """Eventual: replicas that hold the write durably."""
    served: Served
    key: bytes = b""
    """Of a sequential put: the key that was written."""


class DeleteResult(NamedTuple):
    """A deletion's answer. It is false if the key did not exist. An eventual deletion cannot know that, and is always true."""

    found: bool | None
    """Strong: whether the key existed. Eventual: None."""
    revision: int
    """Strong: log index of the deletion. Eventual: 0."""
    operation_id: str
    """As in `PutResult`."""
    acks: int
    """As in `PutResult`."""
    served: Served

    def __bool__(self) -> bool:
        return self.found is not False


class IncrementResult(NamedTuple):
    """An increment's answer. True if something was added."""

    value: int | None
    """Strong: the number that the key holds now. Eventual: None, since others may be adding elsewhere."""
    out_of_bounds: bool
    """Strong: the sum would have been out of bounds, so nothing was added."""
    revision: int
    """Strong: the key's revision. Eventual: 0."""
    operation_id: str
    """As in `PutResult`."""
    acks: int
    """As in `PutResult`."""
    served: Served

    def __bool__(self) -> bool:
        return not self.out_of_bounds


TxnOpResult = PutResult | DeleteResult | IncrementResult | Value | None | RangePage
"""The result of one operation of a transaction; None: the key of a get does not exist."""


class TxnResult(NamedTuple):
    """The answer of a transaction that took place. It is true if all comparisons held."""

    succeeded: bool
    """Whether all comparisons held."""
    results: tuple[TxnOpResult, ...]
    """Of the branch that was taken, in the order of its operations."""
    transaction_id: str
    """The transaction's name, where it spans shards; else empty."""
    served: tuple[Served, ...]
    """One for each shard that took part. Of single results `served` says only what the answer says there, mostly nothing."""

    def __bool__(self) -> bool:
        return self.succeeded


class WriteStatus(NamedTuple):
    """The outcome of an eventual write. It is false if the write was superseded or is unknown; see `state` for the rest."""

    state: WriteState
    revision: int
    """Applied: its log index. Superseded: its place in the log, where it had no effect."""
    reason: SupersededReason
    """Superseded: why."""
    superseded_by: int
    """Superseded: log index of the write that won; 0 when it is no longer known."""
    key: bytes
    """The write's key, where known."""
    served: Served

    def __bool__(self) -> bool:
        return self.state in (WriteState.PENDING, WriteState.APPLIED, WriteState.SETTLED)


class LeaseStatus(NamedTuple):
    """A lease that lives, in one shard."""

    id: int
    ttl: float
    ttl_remaining: float
    keys: tuple[bytes, ...]
    """Its first four."""


class Location(NamedTuple):
    """Where a key lives."""

    shard: int
    leader: str
    """ "host:port"; empty while there is none."""
    replicas: tuple[str, ...]
    """ "host:port" of each, the leader's too."""
    epoch: int
    """Of the shard map this comes from."""


@dataclass(frozen=True, slots=True)
class OperationStatistics:
    """What became of one kind of operation, at one consistency level. Durations are in microseconds."""

    operation: str
    """As "put"; a page of a range, and a count, is a "range"."""
    consistency: Consistency | None
    """As asked; None: the operation has none."""
    outcomes: Mapping[str, Histogram]
    """How long operations took, all attempts together, by how they ended: "OK", the reason of an error as COMPARE_FAILED, or
    what interrupted the caller, as CancelledError."""
    attempts: int
    """Of all of them: more than `count` where some were tried again."""
    queue: Histogram
    """How long those waited in the client that could not leave at once."""

    @property
    def count(self) -> int:
        """How many have ended."""
        return sum(histogram.count for histogram in self.outcomes.values())

    @property
    def durations(self) -> Histogram:
        """Of all, however they ended."""
        return merged(self.outcomes.values())


@dataclass(frozen=True, slots=True)
class Statistics:
    """What became of all operations of one client: counted, not sampled."""

    since: float
    """When the client was made, Unix seconds."""
    at: float
    """When this was read, Unix seconds."""
    operations: tuple[OperationStatistics, ...]
    """One for each operation and level that was used, sorted by name."""


_ROLES = {int(role): role for role in ReplicaRole}
_STATES = {int(state): state for state in WriteState}
_REASONS = {int(reason): reason for reason in SupersededReason}
_LEVELS: dict[int, Consistency | None] = {0: None} | {int(level): level for level in Consistency}


def served_from(pb: kv_pb2.Served) -> Served:
    """Decode; a role or level from a newer server than this client becomes UNSPECIFIED or None."""
    staleness = pb.staleness_ms / 1e3 if pb.HasField("staleness_ms") else None
    role = _ROLES.get(pb.role, ReplicaRole.UNSPECIFIED)
    return Served(pb.node, role, _LEVELS.get(pb.consistency), pb.shard, pb.revision, pb.hlc, staleness)


def get_result_from(pb: kv_pb2.GetResponse, key: bytes) -> GetResult:
    """Decode the answer to a read of `key`."""
    value = value_from(pb, key)
    return GetResult(value, served_from(pb.served) if value is None else value.served)


def value_from(pb: kv_pb2.GetResponse, key: bytes) -> Value | None:
    """Decode the answer to a read of `key`, without what was served where there is no value."""
    if not pb.found:
        return None
    return Value(
        pb.value,
        pb.revision,
        pb.create_revision,
        pb.version,
        pb.hlc,
        pb.tentative,
        served_from(pb.served),
        key,
        _ttl(pb),
        pb.lease,
    )


def put_result_from(pb: kv_pb2.PutResponse) -> PutResult:
    """Decode a write's answer."""
    return PutResult(pb.revision, pb.operation_id, pb.acks, served_from(pb.served), pb.key)


def delete_result_from(pb: kv_pb2.DeleteResponse) -> DeleteResult:
    """Decode a deletion's answer."""
    return DeleteResult(
        None if pb.operation_id else pb.found, pb.revision, pb.operation_id, pb.acks, served_from(pb.served)
    )


def increment_result_from(pb: kv_pb2.IncrementResponse) -> IncrementResult:
    """Decode an increment's answer."""
    value = pb.value if pb.HasField("value") else None
    return IncrementResult(
        value, pb.out_of_bounds, pb.revision, pb.operation_id, pb.acks, served_from(pb.served)
    )


def key_value_from(pb: kv_pb2.KeyValue) -> KeyValue:
    """Decode one key."""
    return KeyValue(
        pb.key,
        pb.value,
        pb.revision,
        pb.create_revision,
        pb.version,
        pb.hlc,
        pb.tentative,
        _ttl(pb),
        pb.lease,
    )


def superseded_reason_from(number: int) -> SupersededReason:
    """Decode; a reason from a newer server becomes NONE."""
    return _REASONS.get(number, SupersededReason.NONE)


def range_page_from(pb: kv_pb2.RangeResponse) -> RangePage:
    """Decode a page."""
    items = tuple(map(key_value_from, pb.items))
    return RangePage(items, pb.next_page_token, tuple(served_from(served) for served in pb.served))


def txn_result_from(pb: kv_pb2.TxnResponse, keys: Sequence[bytes]) -> TxnResult:
    """Decode a transaction's answer; `keys` of the operations of the branch that was taken, empty for those that have none."""
    results: list[TxnOpResult] = []
    for index, result in enumerate(pb.results):
        kind = result.WhichOneof("result")
        if kind == "get":
            results.append(value_from(result.get, keys[index]))
        elif kind in _OF_TXN:
            results.append(_OF_TXN[kind](getattr(result, kind)))
        else:
            raise InternalError("the transaction took place, and its answer has a result of an unknown kind")
    return TxnResult(
        pb.succeeded, tuple(results), pb.transaction_id, tuple(served_from(served) for served in pb.served)
    )


def write_status_from(pb: kv_pb2.OperationResponse) -> WriteStatus:
    """Decode what became of a write; a state or reason from a newer server becomes UNSPECIFIED or NONE."""
    state = _STATES.get(pb.state, WriteState.UNSPECIFIED)
    reason = superseded_reason_from(pb.reason)
    return WriteStatus(state, pb.revision, reason, pb.superseded_by, pb.key, served_from(pb.served))


_OF_TXN: dict[str, Callable[[Any], TxnOpResult]] = {
    "put": put_result_from,
    "delete": delete_result_from,
    "increment": increment_result_from,
    "range": range_page_from,
}


def _ttl(pb: kv_pb2.GetResponse | kv_pb2.KeyValue) -> float | None:
    return pb.ttl_ms / 1e3 if pb.HasField("ttl_ms") else None


def _json(key: bytes, value: bytes) -> Any:
    try:
        return json.loads(value)
    except ValueError as error:  # Also of bytes that are no text.
        raise InvalidJson(f"the value is no JSON: {error}", key=key or None) from None
