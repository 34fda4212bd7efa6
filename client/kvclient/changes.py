"""The events that a watch delivers: changes of keys, and notices that changes were missed."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any, overload

from kvclient._requests import key_bytes
from kvclient.errors import InvalidJson
from kvclient.types import KeyValue, StrOrBytes, SupersededReason, _Result
from kvcommon.hashing import shard_of


class ChangeKind(StrEnum):
    """The kind of a change. Each member equals its name in lower case."""

    PUT = "put"
    DELETE = "delete"
    SUPERSEDED = "superseded"
    """An eventual write took no effect, so the key has not changed."""


class ChangeCause(StrEnum):
    """The cause of a change. The members are in the order of their numbers in the wire protocol."""

    SNAPSHOT = "snapshot"
    """The event is part of a snapshot or a resync. It reports the current value and not a new write."""
    WRITE = "write"
    TRANSACTION = "transaction"
    EVENTUAL = "eventual"
    EXPIRED = "expired"
    """The key's TTL or its lease has expired."""
    REVOKED = "revoked"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryLatency:
    """The time that a change took to reach the application, by stage and in seconds.

    Each stage is measured on a single clock, so the network time between clients and nodes is not included.
    Changes that arrive in one response all report the values of the first.
    """

    commit: float
    """The time from the start of the serving replica's WAL write until it applied the change, or 0."""
    commit_node: str
    """The node whose acknowledgement completed the majority. It is empty if a follower serves the watch."""
    node: float
    """The time from applying the change until the node sent it, without waiting for the application."""
    consumer: float
    """The time for which the change waited for the application to read, on the node and in this process."""

    @property
    def total(self) -> float:
        """The sum of all stages."""
        return self.commit + self.node + self.consumer


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Change(_Result):
    """One write of one key, as a watch reports it."""

    _advice = "use its .kind, .key, .value, .text or .json()"

    kind: ChangeKind
    """The kind of the write."""
    kv: KeyValue
    """The key with its new value. A delete has no value, and a superseded write has the rejected value."""
    previous: KeyValue | None
    """The key before the change, if it existed and the watch has `with_previous=True`."""
    cause: ChangeCause
    """The cause of the change."""
    shard: int
    """The number of the key's shard."""
    revision: int
    """The log index at which the change took effect, or 0 if the change is tentative.

    For a transaction across shards, it is the index of the shard's vote.
    """
    txn_continues: bool
    """True if the same log entry has another change for this watch, as in a transaction."""
    transaction_id: str
    """The id of the transaction, if it spans several shards."""
    operation_id: str
    """The id of the write, if it was eventual."""
    reason: SupersededReason
    """The reason why a superseded write took no effect."""
    traceparent: str
    """The W3C Trace Context of the write, if it had one."""
    node: str
    """The name of the node that delivered this event."""
    delay: DeliveryLatency
    """The time that the change took to arrive."""

    @property
    def key(self) -> bytes:
        """The key that was written."""
        return self.kv.key

    @property
    def value(self) -> bytes:
        """The new value. It is empty for a delete, and if the watch has `keys_only=True`."""
        return self.kv.value

    @property
    def text(self) -> str:
        """The new value decoded as UTF-8. Raises `UnicodeDecodeError` for other bytes."""
        return self.kv.text

    @overload
    def json(self) -> Any: ...

    @overload
    def json[Model](self, model: type[Model]) -> Model: ...

    @overload
    def json(self, model: object) -> Any: ...

    def json(self, model: object = None) -> Any:
        """Decode the new value as JSON.

        Args:
            model: The type of the result, as for `Value.json`.

        Returns:
            The decoded document.

        Raises:
            InvalidJson: The change is a delete, or the value is not valid JSON or does not fit the model.
        """
        if self.kind is ChangeKind.DELETE:
            raise InvalidJson('a delete has no value; test `change.kind == "delete"` first', key=self.key)
        return self.kv.json(model)


@dataclass(frozen=True, slots=True, kw_only=True)
class Resync:
    """A notice that the watch has missed changes in a shard, because no replica had them any more.

    The keys that differ were delivered as puts just before this event. `is_gone` finds the deleted keys.
    """

    shard: int
    """The number of the shard."""
    shards: int
    """The number of shards in the cluster."""
    keys: frozenset[bytes] = field(repr=False)
    """All watched keys that exist in the shard."""
    namespace_prefix: bytes = field(default=b"", repr=False)
    """The prefix of the watch's namespace, which `keys` do not include."""

    def is_gone(self, key: StrOrBytes) -> bool:
        """Check whether a key was deleted while the watch missed changes.

        Args:
            key: A watched key that the application knows.

        Returns:
            True if the key belongs to this shard and does not exist.
        """
        raw = key_bytes(key)
        return shard_of(self.namespace_prefix + raw, self.shards) == self.shard and raw not in self.keys

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"a Resync has no {name!r}: the watch has missed changes. "
                "Handle `isinstance(change, kvclient.Resync)`, or use kv.mirror, which does that for you"
            )
