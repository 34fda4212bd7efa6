"""What a watch tells: changes, and now and then that some are lost. Times are in seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvclient._requests import key_bytes
from kvclient.types import StrOrBytes, KeyValue, SupersededReason, key_value_from, superseded_reason_from
from kvcommon.hashing import shard_of


class ChangeKind(StrEnum):
    """What happened to a key; equal to its name in lower case."""

    PUT = "put"
    DELETE = "delete"
    SUPERSEDED = "superseded"
    """An eventual write took no effect: nothing has changed."""


class ChangeCause(StrEnum):
    """What made a change; in the protocol's order."""

    SNAPSHOT = "snapshot"
    """It is a row of a snapshot or a resync: the key holds this, since whenever."""
    WRITE = "write"
    TRANSACTION = "transaction"
    EVENTUAL = "eventual"
    EXPIRED = "expired"
    """The key's time was over, or its lease's."""
    REVOKED = "revoked"


class DeliveryLatency(NamedTuple):
    """Where a change spent its time. Each part is measured on one clock; the ways over the network to and from clients are in
    none. Changes that came together have the parts of the first."""

    commit: float
    """From its way to the serving replica's disk until it was applied there; 0: not known."""
    commit_node: str
    """Whose disk completed the majority; empty where a follower serves the watch."""
    node: float
    """From then until the node sent it, as far as that was up to the node."""
    consumer: float
    """While the consumer did not read, on the node and in this process."""

    @property
    def total(self) -> float:
        """All together."""
        return self.commit + self.node + self.consumer


class Change(NamedTuple):
    """One write of one key."""

    kind: ChangeKind
    kv: KeyValue
    """The key with what it holds now; of a deletion: without a value; of a superseded write: what it would have held."""
    previous: KeyValue | None
    """With `previous=True`: what it held before, if it existed."""
    cause: ChangeCause
    shard: int
    revision: int
    """Log index of the entry that made it take effect; 0: it is tentative."""
    txn_continues: bool
    """The same entry has another change for this watch: a transaction's changes of one shard end with one that is false."""
    transaction_id: str
    """Of a transaction over several shards."""
    operation_id: str
    """Of an eventual write."""
    reason: SupersededReason
    traceparent: str
    """W3C Trace Context of the write, if it had any."""
    node: str
    """Who told it."""
    delay: DeliveryLatency

    @property
    def key(self) -> bytes:
        """Which one."""
        return self.kv.key

    @property
    def value(self) -> bytes:
        """Empty of a deletion, and with `keys_only`."""
        return self.kv.value

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `UnicodeDecodeError`."""
        return self.kv.text

    def json(self) -> Any:
        """What the value says as JSON. Raises `InvalidJson`."""
        return self.kv.json()


@dataclass(frozen=True, slots=True)
class Resync:
    """The watch was so far behind in a shard that no replica remembered its changes. What is different there has just come as
    puts; what was deleted meanwhile, `is_gone` tells."""

    shard: int
    shards: int
    """Of the cluster."""
    keys: frozenset[bytes] = field(repr=False)
    """All watched keys that exist in the shard."""

    def is_gone(self, key: StrOrBytes) -> bool:
        """Whether a watched key belongs to that shard and does not exist."""
        raw = key_bytes(key)
        return shard_of(raw, self.shards) == self.shard and raw not in self.keys

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"a Resync has no {name!r}: the watch has missed changes. Handle `isinstance(change, kvclient.Resync)`, or use "
                "kv.mirror, which does"
            )


_KINDS = dict(enumerate(ChangeKind, 1))
_CAUSES = dict(enumerate(ChangeCause))


def change_from(event: kv_pb2.WatchEvent, response: kv_pb2.WatchResponse, unread_s: float) -> Change:
    """Decode an event of a response that came so many seconds ago."""
    served = response.served
    blocked_s = response.blocked_us / 1e6
    return Change(
        _KINDS[event.kind],
        key_value_from(event.item),
        key_value_from(event.previous) if event.HasField("previous") else None,
        _CAUSES.get(event.cause, ChangeCause.WRITE),
        served.shard,
        event.place,
        event.more,
        event.transaction_id,
        event.operation_id,
        superseded_reason_from(event.reason),
        event.traceparent,
        served.node,
        DeliveryLatency(
            response.commit_us / 1e6,
            response.commit_node,
            response.waited_us / 1e6 - blocked_s,
            blocked_s + unread_s,
        ),
    )
