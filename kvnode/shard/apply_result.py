"""What applying an entry can answer."""

from __future__ import annotations

from typing import NamedTuple

from kvnode.errors import KvnodeError
from kvnode.shard.client_sessions import WriteResult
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


Sequenced = list[tuple[Origin, int]]
ApplyResult = (
    WriteResult
    | bytes
    | Vote
    | AlreadyResolved
    | Locked
    | Decision
    | MapChanged
    | KvnodeError
    | Sequenced
    | Origin
    | int
    | Expired
    | None
)
"""Of a strong write; of a transaction (a serialized `TxnResponse`); of a vote; of a decision; of a new map; of eventual writes:
those that got their place; the last life of a node that is retired; the id of a new lease; of
an expiry or a revocation."""
