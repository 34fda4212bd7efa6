"""Lets operators list the transactions and locks on this node's replicas, and resolve a stuck transaction."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from kvapi.v1 import cluster_pb2, two_phase_commit_pb2
from kvnode.api.validation.kv import check_shard
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.messages import ABORTED, COMMITTED, STATES
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.transactions.pushes import Pushes
from kvnode.types import NodeName, Shard, Txn

COMMITTING = two_phase_commit_pb2.TRANSACTION_STATE_COMMITTING
LIMIT_DEFAULT = 100
KEYS_SHOWN_MAX = 256
KEYS_SHOWN_SIZE_BYTES_MAX = 2 * 1024 * 1024
"""The keys of all listed transactions. gRPC clients accept a response of 4 MiB by default."""
HOT_KEYS_SHOWN_MAX = 100


def parse_transaction_id(text: str) -> Txn:
    """Parse a transaction id of the form START.ID. Raise `InvalidRequest` if it is malformed."""
    start, _, name = text.partition(".")
    try:
        txn = Txn(int(start), bytes.fromhex(name))
    except ValueError:
        txn = Txn(0, b"")
    if str(txn) != text or not txn.id:
        raise InvalidRequest(
            "transaction_id", f"{text[:200]!r} is not a transaction id (START.ID); see kvctl txn list"
        )
    return txn


@dataclass(frozen=True, kw_only=True)
class TransactionAdmin:
    """Serves `Cluster.Transactions` and `Cluster.ResolveTransaction`."""

    me: NodeName
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    locks: LockWaitQueue
    contention: ContentionQueue
    pushes: Pushes

    async def list(self, request: cluster_pb2.TransactionsRequest) -> cluster_pb2.TransactionsResponse:
        """List the unresolved transactions, oldest first, then any requested finished ones, newest first."""
        check_shard(request.shard, self.shard_map)
        only = parse_transaction_id(request.transaction_id) if request.transaction_id else None
        replicas = [
            r for shard, r in self.replicas.items() if not request.HasField("shard") or shard == request.shard
        ]
        active = [info for replica in replicas for info in self._active(replica, only)]
        active.sort(key=lambda info: int(info.transaction_id.partition(".")[0]))
        size_bytes = 0
        for info in active:
            size_bytes += sum(map(len, (*info.write_keys, *info.read_keys, *info.read_prefixes)))
            if size_bytes > KEYS_SHOWN_SIZE_BYTES_MAX:
                del info.write_keys[:], info.read_keys[:], info.read_prefixes[:]
        if request.ended or only is not None:
            ended = [info for replica in replicas for info in self._ended(replica, only)]
            ended.sort(key=lambda info: -int(info.transaction_id.partition(".")[0]))
            active.extend(ended[: request.limit or LIMIT_DEFAULT])
        return cluster_pb2.TransactionsResponse(transactions=active, hot_keys=self._hot_keys(replicas))

    def _hot_keys(self, replicas: Sequence[Replica]) -> Sequence[cluster_pb2.HotKey]:
        found: dict[tuple[int, bytes], cluster_pb2.HotKey] = {}
        for replica in replicas:
            for key, count in self.locks.waited_for(replica.shard).items():
                found[replica.shard, key] = cluster_pb2.HotKey(shard=replica.shard, key=key, for_locks=count)
        shards = [replica.shard for replica in replicas]
        for shard, key, count, hold_time in self.contention.queues():
            if shard in shards and count:
                hot = found.setdefault((shard, key), cluster_pb2.HotKey(shard=shard, key=key))
                hot.in_line = count
                hot.turn_ms = int(hold_time * 1000)
        return sorted(found.values(), key=lambda hot: -(hot.in_line + hot.for_locks))[:HOT_KEYS_SHOWN_MAX]

    def _active(self, replica: Replica, only: Txn | None) -> Iterator[cluster_pb2.TransactionInfo]:
        transactions = replica.machine.transactions
        shard = replica.shard
        for txn, prepared in transactions.prepared.items():
            if only in (None, txn):
                locks = transactions.locks.held(txn)
                yield cluster_pb2.TransactionInfo(
                    transaction_id=str(txn),
                    shard=shard,
                    state=STATES[State.PREPARED],
                    anchor=prepared.command.anchor,
                    participants=prepared.command.participants,
                    age_ms=int(self.pushes.known_for(shard, txn) * 1000),
                    index=prepared.index,
                    write_keys=locks.writes[:KEYS_SHOWN_MAX],
                    read_keys=locks.reads[:KEYS_SHOWN_MAX],
                    read_prefixes=[interval.start for interval in locks.ranges[:KEYS_SHOWN_MAX]],
                    waiting_eventual=sum(
                        len(replica.machine.eventual.blocked.at_key(key))
                        for key in (*locks.writes, *locks.reads)
                    ),
                    leader=replica.is_leader,
                )
        for txn, outcome in transactions.unresolved_commits.items():
            if only in (None, txn):
                yield cluster_pb2.TransactionInfo(
                    transaction_id=str(txn),
                    shard=shard,
                    state=COMMITTING,
                    anchor=shard,
                    participants=sorted({shard, *outcome.unresolved}),
                    age_ms=int(self.pushes.known_for(shard, txn) * 1000),
                    unresolved=outcome.unresolved,
                    leader=replica.is_leader,
                )

    @staticmethod
    def _ended(replica: Replica, only: Txn | None) -> Iterator[cluster_pb2.TransactionInfo]:
        transactions = replica.machine.transactions
        for txn, outcome in chain(transactions.ended.items(), transactions.early_commits.items()):
            if only in (None, txn):
                yield cluster_pb2.TransactionInfo(
                    transaction_id=str(txn),
                    shard=replica.shard,
                    state=COMMITTED if outcome.committed else ABORTED,
                    leader=replica.is_leader,
                )

    async def resolve(
        self, request: cluster_pb2.ResolveTransactionRequest
    ) -> cluster_pb2.ResolveTransactionResponse:
        """Resolve a transaction that a local replica knows in all its shards, as its anchor decides."""
        txn = parse_transaction_id(request.transaction_id)
        states = [replica.machine.transactions.state_of(txn) for replica in self.replicas.values()]
        anchor = self._anchor_of(txn)
        if anchor is not None:
            committed = await self.pushes.resolve(txn, anchor)
        elif State.COMMITTED in states or any(
            txn in r.machine.transactions.ended for r in self.replicas.values()
        ):
            committed = State.COMMITTED in states
        else:
            raise InvalidRequest(
                "transaction_id", f"{self.me} has no record of transaction {txn}; ask another node"
            )
        return cluster_pb2.ResolveTransactionResponse(state=COMMITTED if committed else ABORTED)

    def _anchor_of(self, txn: Txn) -> int | None:
        for shard, replica in self.replicas.items():
            transactions = replica.machine.transactions
            if txn in transactions.prepared:
                return transactions.prepared[txn].command.anchor
            if txn in transactions.unresolved_commits:
                return shard
        return None
