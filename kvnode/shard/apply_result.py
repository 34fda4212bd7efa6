"""The result types of applying a log entry to the state machine."""

from __future__ import annotations

from typing import NamedTuple

from kvnode.errors import KvnodeError
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.placement import MapChanged
from kvnode.shard.transaction_table import AlreadyResolved, Locked, TxnOutcome, Vote
from kvnode.types import Origin, Value


class Decision(Value):
    """The outcome of a transaction as recorded in the shard's log."""

    __slots__ = ("forgotten", "outcome")

    def __init__(self, outcome: TxnOutcome, forgotten: bool = False) -> None:
        self.outcome = outcome
        self.forgotten = forgotten
        """True if the transaction is so old that the shard no longer knows its outcome."""

    def _fields(self) -> tuple[object, ...]:
        return self.outcome, self.forgotten


class BatchApplied(Value):
    """The result of a `BatchCommand`."""

    __slots__ = ("results",)

    def __init__(self, results: list[WriteResult | None]) -> None:
        self.results = results
        """The results of the first writes. A write with None or without a result has had no effect."""

    def _fields(self) -> tuple[object, ...]:
        return tuple(self.results)


class Expired(NamedTuple):
    """The result of an entry that renews, expires or revokes leases and deletes expired keys."""

    unknown: frozenset[int]
    """The leases named in the entry that had already ended."""
    is_full: bool
    """True if the entry deleted the maximum number of keys, so more keys may be due."""
    resume_at: bytes = b""
    """The `ExpireCommand.resume_at` for the next entry."""


class Unfinished(NamedTuple):
    """The result of a request that has begun a deletion in steps. A retry gets the response afterwards."""

    keyspace: str


class Granted(NamedTuple):
    """The result of granting a lease."""

    lease: int


class Sequenced(Value):
    """The result of an entry with eventual writes."""

    def __init__(self, watermarks: dict[Origin, int]) -> None:
        self.watermarks = watermarks
        """The highest sequence number of each origin in the entry."""

    def _fields(self) -> tuple[object, ...]:
        return tuple(self.watermarks.items())


class Retired(NamedTuple):
    """The result of retiring the incarnations of a node up to and including `last`."""

    last: Origin


ApplyResult = (
    WriteResult
    | BatchApplied
    | TxnResult
    | Vote
    | AlreadyResolved
    | Locked
    | Unfinished
    | Decision
    | Granted
    | Expired
    | Sequenced
    | Retired
    | MapChanged
    | KvnodeError
    | None
)
"""The result of any entry. A `KvnodeError` means that the command was rejected. Commands without a result
return None."""
