"""Converts response messages to the SDK's result types.

Enum numbers that this client does not know become the UNSPECIFIED or NONE member, so that newer servers work.
The parameter `prefix` is the prefix of the caller's namespace, which is removed from the keys.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import fields
from types import new_class
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient._requests import as_bytes, invalid
from kvclient.changes import Change, ChangeCause, ChangeKind, DeliveryLatency
from kvclient.errors import InternalError
from kvclient.types import (
    Consistency,
    DeleteResult,
    GetResult,
    IncrementResult,
    KeyValue,
    PositionalResult,
    PutResult,
    RangePage,
    ReplicaRole,
    Served,
    StrOrBytes,
    SupersededReason,
    TxnResult,
    Value,
    WriteState,
    WriteStatus,
)

_ROLES = {int(role): role for role in ReplicaRole}
_NO_ROLE = ReplicaRole.UNSPECIFIED  # Looking up an enum member costs as much as decoding a field.
_STATES = {int(state): state for state in WriteState}
_REASONS = {int(reason): reason for reason in SupersededReason}
_CONSISTENCIES = {int(consistency): consistency for consistency in Consistency}
_KINDS = dict(enumerate(ChangeKind, 1))
_CAUSES = dict(enumerate(ChangeCause))


def _fast_constructor[T](frozen: type[T]) -> Callable[..., T]:
    """Return a constructor for a frozen dataclass with slots that takes all fields by position.

    The generated `__init__` calls `object.__setattr__` for each field, which is several times slower than an
    assignment. This constructor fills a mutable object with the same slots and then changes its class.
    """
    cls: Any = frozen
    names = [field.name for field in fields(cls)]
    source = [
        f"def construct({', '.join(names)}):",
        "    self = Mutable()",
        *(f"    self.{name} = {name}" for name in names),
        "    self.__class__ = Frozen",
        "    return self",
    ]
    bases = vars(frozen).get("__orig_bases__", frozen.__bases__)  # The two classes need the same bases.
    mutable = new_class("Mutable", bases, exec_body=lambda body: body.update(__slots__=names))
    namespace: dict[str, Any] = {"Mutable": mutable, "Frozen": frozen}
    exec("\n".join(source), namespace)  # `dataclasses` generates its methods in the same way.
    constructor: Callable[..., T] = namespace["construct"]
    return constructor


_served = _fast_constructor(Served)
_value = _fast_constructor(Value)
_key_value = _fast_constructor(KeyValue)
_put_result = _fast_constructor(PutResult)
_delete_result = _fast_constructor(DeleteResult)
_increment_result = _fast_constructor(IncrementResult)
_change = _fast_constructor(Change)
_latency = _fast_constructor(DeliveryLatency)
_FALSE_DEFAULTS = (b"", b"false", b"null")


class Default(Value):
    """The `default` of a get whose key does not exist. It is false if it is empty, `false` or `null`."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return self.value not in _FALSE_DEFAULTS


class DefaultItem(KeyValue):
    """The `default` of a key that a mirror does not have."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return self.value not in _FALSE_DEFAULTS


_NOT_SERVED = Served(node="", role=_NO_ROLE, consistency=None, shard=0, revision=0, hlc=0, staleness=None)
_NOT_STORED: dict[str, Any] = {
    "revision": 0,
    "create_revision": 0,
    "version": 0,
    "hlc": 0,
    "tentative": False,
}


def unstored_value(kind: type[Value], key: bytes, value: bytes) -> Value:
    """Return a value that no replica has served. Its metadata is blank."""
    return kind(key=key, value=value, served=_NOT_SERVED, **_NOT_STORED)


def default_value(key: StrOrBytes, default: StrOrBytes | None) -> Value | None:
    """Return the result of a get for a missing key. Call this for every get, so that misuse always fails."""
    return None if default is None else unstored_value(Default, as_bytes("key", key), _default_bytes(default))


def default_item(key: StrOrBytes, default: StrOrBytes | None) -> KeyValue | None:
    """Return the same as `default_value`, for a mirror."""
    if default is None:
        return None
    return DefaultItem(key=as_bytes("key", key), value=_default_bytes(default), **_NOT_STORED)


def _default_bytes(default: StrOrBytes) -> bytes:
    if not isinstance(default, str | bytes):
        raise invalid(
            "default",
            f"expected bytes or str like a stored value, got {type(default).__name__}; for a number or a "
            'document, write get(key, default="0").json()',
        )
    return as_bytes("default", default)


def served_from(pb: kv_pb2.Served) -> Served:
    staleness = pb.staleness_ms / 1e3 if pb.HasField("staleness_ms") else None
    role = _ROLES.get(pb.role, _NO_ROLE)
    return _served(
        pb.node, role, _CONSISTENCIES.get(pb.consistency), pb.shard, pb.revision, pb.hlc, staleness
    )


def get_result_from(pb: kv_pb2.GetResponse, key: bytes, prefix: bytes) -> GetResult:
    value = value_from(pb, key, prefix)
    return GetResult(value=value, served=served_from(pb.served) if value is None else value.served)


def value_from(pb: kv_pb2.GetResponse, key: bytes, prefix: bytes = b"") -> Value | None:
    """Decode the response to a get of `key`. Return None if the key does not exist."""
    if not pb.found:
        return None
    return _value(
        key.removeprefix(prefix),
        pb.value,
        pb.revision,
        pb.create_revision,
        pb.version,
        pb.hlc,
        pb.tentative,
        _ttl(pb),
        pb.lease,
        served_from(pb.served),
    )


def key_value_from(pb: kv_pb2.KeyValue, prefix: bytes = b"") -> KeyValue:
    return _key_value(
        pb.key.removeprefix(prefix),
        pb.value,
        pb.revision,
        pb.create_revision,
        pb.version,
        pb.hlc,
        pb.tentative,
        _ttl(pb),
        pb.lease,
    )


def put_result_from(pb: kv_pb2.PutResponse, prefix: bytes) -> PutResult:
    key = pb.key.removeprefix(prefix)
    return _put_result(pb.revision, pb.operation_id, pb.acks, served_from(pb.served), key)


def delete_result_from(pb: kv_pb2.DeleteResponse) -> DeleteResult:
    operation_id = pb.operation_id
    found = None if operation_id or pb.found_unknown else pb.found
    return _delete_result(found, pb.revision, operation_id, pb.acks, served_from(pb.served))


def previous_from(pb: kv_pb2.DeleteResponse, key: bytes, prefix: bytes) -> Value | None:
    """Decode the value that a delete of `key` has returned, or None if the key did not exist."""
    pb.previous.served.CopyFrom(pb.served)
    return value_from(pb.previous, key, prefix)


def increment_result_from(pb: kv_pb2.IncrementResponse) -> IncrementResult:
    value = pb.value if pb.HasField("value") else None
    return _increment_result(
        value, pb.out_of_bounds, pb.revision, pb.operation_id, pb.acks, served_from(pb.served), _ttl(pb)
    )


def range_page_from(pb: kv_pb2.RangeResponse, prefix: bytes) -> RangePage:
    # A range in a transaction has no lower bound that excludes the key which equals the prefix.
    return RangePage(
        items=tuple([found for item in pb.items if (found := key_value_from(item, prefix)).key]),
        next_page_token=pb.next_page_token,
        served=tuple(map(served_from, pb.served)),
    )


def txn_result_from(pb: kv_pb2.TxnResponse, keys: Sequence[bytes], prefix: bytes) -> TxnResult:
    """Decode a transaction's response. `keys` has the unprefixed keys of the branch that ran."""
    results: list[PositionalResult] = []
    for index, result in enumerate(pb.results):
        kind = result.WhichOneof("result")
        if kind == "get":
            results.append(value_from(result.get, keys[index]))
        elif kind == "put" and result.put.HasField("found"):
            results.append(result.put.found)
        elif kind == "put":
            results.append(put_result_from(result.put, prefix))
        elif kind == "delete":
            results.append(delete_result_from(result.delete))
        elif kind == "increment":
            results.append(increment_result_from(result.increment))
        elif kind == "range":
            results.append(range_page_from(result.range, prefix))
        else:
            raise InternalError("the transaction committed, but its response has a result of an unknown kind")
    return TxnResult(
        succeeded=pb.succeeded,
        results=tuple(results),
        transaction_id=pb.transaction_id,
        served=tuple(map(served_from, pb.served)),
    )


def write_status_from(pb: kv_pb2.OperationResponse, prefix: bytes = b"") -> WriteStatus:
    return WriteStatus(
        state=_STATES.get(pb.state, WriteState.UNSPECIFIED),
        revision=pb.revision,
        reason=_REASONS.get(pb.reason, SupersededReason.NONE),
        superseded_by=pb.superseded_by,
        key=pb.key.removeprefix(prefix),
        served=served_from(pb.served),
    )


def change_from(
    event: kv_pb2.WatchEvent, response: kv_pb2.WatchResponse, unread_s: float, prefix: bytes
) -> Change:
    """Decode an event of a watch response that arrived `unread_s` seconds ago."""
    served = response.served
    blocked_s = response.blocked_us / 1e6
    node_s = response.waited_us / 1e6 - blocked_s
    return _change(
        _KINDS[event.kind],
        key_value_from(event.item, prefix),
        key_value_from(event.previous, prefix) if event.HasField("previous") else None,
        _CAUSES.get(event.cause, ChangeCause.WRITE),
        served.shard,
        event.place,
        event.more,
        event.transaction_id,
        event.operation_id,
        _REASONS.get(event.reason, SupersededReason.NONE),
        event.traceparent,
        served.node,
        _latency(response.commit_us / 1e6, response.commit_node, node_s, blocked_s + unread_s),
    )


def _ttl(pb: kv_pb2.GetResponse | kv_pb2.KeyValue | kv_pb2.IncrementResponse) -> float | None:
    return pb.ttl_ms / 1e3 if pb.HasField("ttl_ms") else None
