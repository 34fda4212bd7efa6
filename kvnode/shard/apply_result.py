"""What applying an entry can answer."""

from __future__ import annotations

from typing import NamedTuple

from kvnode.errors import KvnodeError
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.placement import MapChanged
from kvnode.shard.transaction_table import AlreadyResolved, Locked, TxnOutcome, Vote
from kvnode.types import Origin


class Decision(NamedTuple):
    """What the anchor's log says of a transaction."""

    end: TxnOutcome
    executed: bytes | None = None
    """Aborted because the client's request was executed before: its answer then, a `TxnResponse`."""
    refused: KvnodeError | None = None
    """Aborted because nobody can know whether the client's request was executed before, or it was not a transaction."""
    forgotten: bool = False
    """It is too old: how it ended, nobody knows any more."""


class Expired(NamedTuple):
    """What an entry that ends things has done."""

    unknown: frozenset[int]
    """Leases that it was to renew or revoke, and that had ended."""
    is_full: bool
    """It has deleted as many keys as one entry may: more may be due."""


class Granted(NamedTuple):
    """The result of granting a lease."""

    lease: int


class Sequenced:
    """The result of an entry with eventual writes."""

    def __init__(self, watermarks: dict[Origin, int]) -> None:
        self.watermarks = watermarks
        """The highest sequence number of each origin in the entry."""


class Retired(NamedTuple):
    """The result of retiring the incarnations of a node up to and including `last`."""

    last: Origin


ApplyResult = (
    WriteResult
    | TxnResult
    | Vote
    | AlreadyResolved
    | Locked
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
