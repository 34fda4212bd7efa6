"""Validates peers' requests, as `convert` and `check_txn` check clients'.

Peers are trusted not to lie, but not to be well-formed: a damaged or misbuilt message must neither reach a log, where it would
halt every replica at its apply and again at each start, nor halt this node. What is refused here, no correct node of this
release sends. Never: decides whether what is well-formed is true.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvapi.v1 import election_pb2, failure_detection_pb2, members_pb2, replication_pb2, two_phase_commit_pb2
from kvcommon.addresses import InvalidAddress, host_and_port
from kvnode import limits
from kvnode.api.validation import kv, lease, txn
from kvnode.errors import InvalidRequest, StaleShardMap
from kvnode.protocol.placement.cluster_map import validate_map
from kvnode.protocol.raft import validation
from kvnode.protocol.raft.validation import NUMBER_MAX
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Shard

NAME_SIZE_MAX: Final = 80
"""Characters of a member's name: a node's, and the number of its data directory."""


class PeerValidator:
    """Of one node: what its shards and their replicas make of a request."""

    def __init__(self, me: NodeName, shard_map: ShardMap, replicas: dict[Shard, Replica]) -> None:
        self._me = me
        self._map = shard_map
        self._replicas = replicas
        self._requests: dict[type, Callable[[Any], None]] = {
            failure_detection_pb2.HeartbeatRequest: self._heartbeat,
            election_pb2.RequestVoteRequest: self._vote,
            replication_pb2.AppendRequest: self._append,
            replication_pb2.InstallSnapshotRequest: self._snapshot,
            replication_pb2.ReplicateEventualRequest: self._eventual,
            two_phase_commit_pb2.PrepareRequest: self._prepare,
            two_phase_commit_pb2.DecideRequest: self._decide,
            two_phase_commit_pb2.ResolveRequest: self._resolve,
            two_phase_commit_pb2.CollectRequest: self._collect,
            two_phase_commit_pb2.TransactionStatusRequest: lambda request: _check_start(request.transaction),
            members_pb2.IntroduceRequest: self._introduction,
            members_pb2.ChangeRequest: self._change,
        }
        self._answers: dict[type, Callable[[Any], None]] = {
            failure_detection_pb2.HeartbeatResponse: self._acks,
            election_pb2.RequestVoteResponse: lambda answer: self._check_term(
                "term", answer.shard, answer.term
            ),
            replication_pb2.AppendResponse: self._appended,
            replication_pb2.ReplicateEventualResponse: self._held,
            members_pb2.IntroduceResponse: self._introduction,
        }

    def request(self, request: Any) -> None:
        """Raises `InvalidRequest` for a request that no correct peer sends. Of other nodes' shards the handler speaks."""
        check = self._requests.get(type(request))
        if check is not None:
            check(request)

    def answer(self, answer: Any) -> None:
        """The same for an answer."""
        check = self._answers.get(type(answer))
        if check is not None:
            check(answer)

    # ---- consensus --------------------------------------------------------------------------------------------------

    def _check_term(self, field: str, shard: Shard, term: int) -> None:
        replica = self._replicas.get(shard)
        if replica is not None:
            _refuse(field, validation.validate_term(replica.raft, term))

    def _vote(self, request: election_pb2.RequestVoteRequest) -> None:
        self._check_term("term", request.shard, request.term)
        if max(request.last_log_index, request.last_log_term) > NUMBER_MAX:
            raise InvalidRequest(
                "last_log_index",
                f"a log cannot end at {request.last_log_index}, term {request.last_log_term}",
            )

    def _heartbeat(self, request: failure_detection_pb2.HeartbeatRequest) -> None:
        sender = request.message.from_node
        if request.lives and request.address:
            _check_address("address", request.address)
        for number, lead in enumerate(request.leads[:]):
            replica = self._replicas.get(lead.shard)
            if replica is not None and (why := validation.validate_leader(replica.raft, sender, lead.term)):
                raise InvalidRequest(f"leads[{number}].term", why)

    def _append(self, request: replication_pb2.AppendRequest) -> None:
        sender = request.message.from_node
        for number, append in enumerate(request.appends[:]):
            replica = self._replicas.get(append.shard)
            if replica is None:
                self._check_shard(append.shard)
                continue
            if why := validation.validate_leader(replica.raft, sender, append.term):
                raise InvalidRequest(f"appends[{number}].term", why)
            if why := validation.validate_append(replica.raft, append):
                raise InvalidRequest(f"appends[{number}].entries", why)

    def _snapshot(self, request: replication_pb2.InstallSnapshotRequest) -> None:
        replica = self._replicas.get(request.shard)
        if replica is not None:
            _refuse("term", validation.validate_leader(replica.raft, request.message.from_node, request.term))
        if not 0 < request.last_index <= NUMBER_MAX or not 0 < request.last_term <= request.term:
            raise InvalidRequest(
                "last_index",
                f"no snapshot of term {request.term} ends at {request.last_index}, term {request.last_term}",
            )

    def _acks(self, answer: failure_detection_pb2.HeartbeatResponse) -> None:
        if answer.lives and answer.address:
            _check_address("address", answer.address)
        for number, ack in enumerate(answer.acks[:]):
            replica = self._replicas.get(ack.shard)
            if replica is not None and (why := validation.validate_term(replica.raft, ack.term)):
                raise InvalidRequest(f"acks[{number}].term", why)
        if answer.HasField("map") and (why := validate_map(answer.map, self._map.shards)):
            raise InvalidRequest("map", why)

    def _appended(self, answer: replication_pb2.AppendResponse) -> None:
        for number, result in enumerate(answer.results[:]):
            replica = self._replicas.get(result.shard)
            if replica is None:
                self._check_answered(f"results[{number}]", result.shard)
                continue
            if why := validation.validate_term(replica.raft, result.term):
                raise InvalidRequest(f"results[{number}].term", why)
            if result.index > NUMBER_MAX:
                raise InvalidRequest(f"results[{number}].index", f"a log cannot have an entry {result.index}")

    # ---- members ----------------------------------------------------------------------------------------------------

    def _introduction(self, message: members_pb2.IntroduceRequest | members_pb2.IntroduceResponse) -> None:
        if message.HasField("map"):
            if why := validate_map(message.map, self._map.shards):
                raise InvalidRequest("map", why)
        elif max(len(message.message.from_node), len(message.zone)) > NAME_SIZE_MAX:
            raise InvalidRequest("message.from_node", "no node has such a name")

    def _change(self, request: members_pb2.ChangeRequest) -> None:
        if request.HasField("new_address"):
            if request.new_address.name != request.message.from_node:
                raise InvalidRequest(
                    "new_address.name", f"{request.message.from_node} may only change its own address"
                )
            _check_address("new_address.address", request.new_address.address)
        if request.HasField("moved"):
            moved = request.moved
            if moved.shard >= self._map.shards or not moved.replicas.voters:
                raise InvalidRequest(
                    "moved.shard", f"no shard {moved.shard} can be held by {list(moved.replicas.voters)[:9]}"
                )

    # ---- eventual writes --------------------------------------------------------------------------------------------

    def _eventual(self, request: replication_pb2.ReplicateEventualRequest) -> None:
        for number, batch in enumerate(request.batches):
            replica = self._replicas.get(batch.shard)
            if replica is None:
                self._check_shard(batch.shard)
                continue
            path = f"batches[{number}]"
            # (Of any other node: a former member's writes are passed on until they have their places.)
            if not 0 < len(batch.node) <= NAME_SIZE_MAX or batch.node == self._me:
                raise InvalidRequest(
                    f"{path}.node",
                    f"{self._me} takes no eventual writes of {batch.node[:64]!r} for shard {batch.shard}",
                )
            if max(batch.incarnation, batch.sequenced) > NUMBER_MAX:
                raise InvalidRequest(f"{path}.sequenced", f"there cannot be {batch.sequenced} writes")
            for position, write in enumerate(batch.writes):
                self._check_write(f"{path}.writes[{position}]", batch, write)

    def _check_write(
        self, path: str, batch: replication_pb2.EventualBatch, write: replication_pb2.EventualWrite
    ) -> None:
        if (write.node, write.incarnation) != (batch.node, batch.incarnation):
            raise InvalidRequest(
                f"{path}.node", f"the write is of {write.node[:64]!r}, its batch of {batch.node!r}"
            )
        if not write.sequence or max(write.sequence, write.hlc, write.base) > NUMBER_MAX:
            raise InvalidRequest(
                f"{path}.sequence",
                f"no write can have number {write.sequence}, clock {write.hlc}, base {write.base}",
            )
        with txn.field_path(path):
            self._check_key(batch.shard, write.key)
            kv.check_value(write.value)
            lease.check_ttl(write.ttl_ms)

    def _held(self, answer: replication_pb2.ReplicateEventualResponse) -> None:
        for number, held in enumerate(answer.held):
            self._check_answered(f"held[{number}]", held.shard)

    def _check_answered(self, path: str, shard: Shard) -> None:
        # (This node may have given the shard up since it asked.)
        if shard >= self._map.shards:
            raise InvalidRequest(
                f"{path}.shard", f"there is no shard {shard}, the cluster has {self._map.shards}"
            )

    def _check_shard(self, shard: Shard) -> None:
        """Raises `StaleShardMap` for a shard that there is not; others may be on their way here, or have left."""
        if shard >= self._map.shards:
            raise StaleShardMap(f"there is no shard {shard}, the cluster has {self._map.shards}", shard=shard)

    def _check_key(self, shard: Shard, key: bytes) -> None:
        kv.check_key(key)
        if self._map.shard_of(key) != shard:
            raise InvalidRequest("key", f"it belongs to shard {self._map.shard_of(key)}, not to {shard}")

    # ---- two-phase commit -------------------------------------------------------------------------------------------

    def _prepare(self, request: two_phase_commit_pb2.PrepareRequest) -> None:
        _check_start(request.transaction)
        participants = dict.fromkeys(request.participants)
        if (
            len(participants) != len(request.participants)
            or not {request.shard, request.anchor} <= participants.keys()
        ):
            raise InvalidRequest(
                "participants", "each shard is listed once, the anchor and the shard asked among them"
            )
        self._check_part(request.shard, request.part)

    def _collect(self, request: two_phase_commit_pb2.CollectRequest) -> None:
        self._check_part(request.shard, request.part)

    def _check_part(self, shard: Shard, part: two_phase_commit_pb2.TransactionPart) -> None:
        with txn.field_path("part"):
            count = len(part.compare) + len(part.then) + len(part.otherwise)
            if count > limits.TRANSACTION_OPERATIONS_MAX:
                raise InvalidRequest(
                    "then",
                    f"{count} operations, a transaction has at most {limits.TRANSACTION_OPERATIONS_MAX}",
                )
            for path, key in txn.check_operations(part.compare, part.then, part.otherwise):
                if self._map.shard_of(key) != shard:
                    raise InvalidRequest(
                        path, f"key {key!r} belongs to shard {self._map.shard_of(key)}, not to {shard}"
                    )
            lease.check_txn(part, self._map)

    @staticmethod
    def _decide(request: two_phase_commit_pb2.DecideRequest) -> None:
        _check_start(request.transaction)
        kv.check_request_id(request, "request")
        size = request.response.ByteSize()
        if size > limits.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX:
            raise InvalidRequest(
                "response",
                f"{size} bytes, at most {limits.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX} are remembered",
            )

    @staticmethod
    def _resolve(request: two_phase_commit_pb2.ResolveRequest) -> None:
        _check_start(request.transaction)
        if request.committed_at > NUMBER_MAX:
            raise InvalidRequest(
                "committed_at", f"{request.committed_at} is not a time that a clock of this cluster can show"
            )


def _refuse(field: str, why: str | None) -> None:
    if why is not None:
        raise InvalidRequest(field, why)


def _check_start(transaction: two_phase_commit_pb2.TransactionId) -> None:
    if transaction.start > NUMBER_MAX:
        raise InvalidRequest(
            "transaction.start", f"{transaction.start} is not a time that a clock of this cluster can show"
        )


def _check_address(field: str, address: str) -> None:
    try:
        host_and_port(address)
    except InvalidAddress as error:
        raise InvalidRequest(field, str(error)) from error
