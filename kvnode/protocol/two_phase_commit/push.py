"""Recovery steps with which a shard's leader resolves a transaction that its coordinator has not resolved.

Each function is a generator, and the caller decides when to run it. It yields either one request and receives
the response, or a list of requests and resumes when all have been answered.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

from kvnode.codec.messages import TransactionStatusRequest
from kvnode.protocol.two_phase_commit.messages import COMMITTED, ShardRequest, forget, id_of, resolve
from kvnode.types import Hlc, Shard, Txn

Steps = Generator[ShardRequest | list[ShardRequest], Any, bool]


def push(txn: Txn, anchor: Shard, shards: Iterable[Shard]) -> Steps:
    """Get a final decision from the anchor and send it to `shards`. Return True if the transaction committed.

    The anchor aborts the transaction if it is still undecided.
    """
    end = yield ShardRequest(
        anchor, TransactionStatusRequest(transaction=id_of(txn), anchor=anchor, push=True)
    )
    committed: bool = end.state == COMMITTED
    yield [
        resolve(txn, shard, committed, end.succeeded, end.committed_at) for shard in shards if shard != anchor
    ]
    return committed


def resend_commit(
    txn: Txn, anchor: Shard, shards: Iterable[Shard], succeeded: bool, committed_at: Hlc
) -> Steps:
    """Resend the anchor's commit decision to the participants that may have missed it."""
    yield [resolve(txn, shard, True, succeeded, committed_at) for shard in shards]
    yield forget(txn, anchor)
    return True
