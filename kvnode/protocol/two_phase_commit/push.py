"""What a shard's leader asks to end a transaction whose coordinator does not. Pure; whoever drives it decides when it is time.

A generator yields one question, and is sent the answer; or several requests at once, and goes on when all are answered.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any

from kvapi.v1.two_phase_commit_pb2 import TransactionStatusRequest
from kvnode.protocol.two_phase_commit.messages import COMMITTED, ShardRequest, forget, id_of, resolve
from kvnode.types import Hlc, Shard, Txn

Steps = Generator[ShardRequest | list[ShardRequest], Any, bool]


def push(txn: Txn, anchor: Shard, shards: Iterable[Shard]) -> Steps:
    """For a shard that has voted. What does the anchor's log say? It must say something final now, which is ABORT where there
    is not a decision; then these shards are told. Answers whether it is committed."""
    end = yield ShardRequest(
        anchor, TransactionStatusRequest(transaction=id_of(txn), anchor=anchor, push=True)
    )
    committed: bool = end.state == COMMITTED
    yield [
        resolve(txn, shard, committed, end.succeeded, end.committed_at) for shard in shards if shard != anchor
    ]
    return committed


def spread(txn: Txn, anchor: Shard, shards: Iterable[Shard], succeeded: bool, committed_at: Hlc) -> Steps:
    """For an anchor that has decided to commit: these participants may not know, and are told again."""
    yield [resolve(txn, shard, True, succeeded, committed_at) for shard in shards]
    yield forget(txn, anchor)
    return True
