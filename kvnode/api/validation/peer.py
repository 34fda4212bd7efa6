"""Validates the requests and responses that this node receives from its peers.

Peers are trusted not to lie, but their messages may be corrupt or built wrongly. Such a message must not
crash this node. It must also never reach a log, where it would halt every replica that applies it, again
after each restart. The checks reject only messages that no correct node sends, and cannot tell if a
well-formed message is true.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from kvapi.v1 import election_pb2, gossip_pb2, members_pb2, replication_pb2
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_INACTIVE, NODE_STATE_RECOVERING
from kvcommon.addresses import InvalidAddress, host_and_port
from kvcommon.member_names import SEPARATOR
from kvnode import limits, rules
from kvnode.api.validation import kv, lease, txn
from kvnode.codec.messages import (
    AppendRequest,
    AppendResponse,
    CollectRequest,
    DecideRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    PrepareRequest,
    ResolveRequest,
    TransactionId,
    TransactionPart,
    TransactionStatusRequest,
)
from kvnode.errors import InvalidRequest, StaleShardMap
from kvnode.peer.header import header_of
from kvnode.protocol.placement.cluster_map import validate_map
from kvnode.protocol.raft import validation
from kvnode.protocol.raft.validation import NUMBER_MAX
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Shard

_MEMBER_NAME: Final = re.compile(rf"{limits.NODE_NAME}({SEPARATOR}[0-9]{{1,16}})?")


class PeerValidator:
    """Checks peer messages against the shard map and the state of the local replicas."""

    def __init__(self, me: NodeName, shard_map: ShardMap, replicas: dict[Shard, Replica]) -> None:
        self._me = me
        self._map = shard_map
        self._replicas = replicas
        self._requests: dict[type, Callable[[Any], None]] = {
            HeartbeatRequest: self._heartbeat,
            election_pb2.RequestVoteRequest: self._vote,
            AppendRequest: self._append,
            replication_pb2.InstallSnapshotRequest: self._snapshot,
            replication_pb2.ReplicateEventualRequest: self._eventual,
            PrepareRequest: self._prepare,
            DecideRequest: self._decide,
            ResolveRequest: self._resolve,
            CollectRequest: self._collect,
            TransactionStatusRequest: lambda request: _check_start(request.transaction),
            members_pb2.JoinRequest: self._introduction,
            members_pb2.ChangeRequest: self._change,
            gossip_pb2.ExchangeRequest: _check_gossip,
        }
        self._responses: dict[type, Callable[[Any], None]] = {
            HeartbeatResponse: self._heartbeat_response,
            election_pb2.RequestVoteResponse: lambda response: self._check_term(
                "term", response.shard, response.term
            ),
            AppendResponse: self._append_response,
            replication_pb2.ReplicateEventualResponse: self._eventual_response,
            members_pb2.JoinResponse: self._introduction,
            gossip_pb2.ExchangeResponse: _check_gossip,
        }

    def check_request(self, request: Any) -> None:
        """Raise `InvalidRequest` for a request that no correct peer sends.

        Requests for shards that this node does not host are left to their handlers.
        """
        check = self._requests.get(type(request))
        if check is not None:
            check(request)

    def check_response(self, response: Any) -> None:
        """Raise `InvalidRequest` for a response that no correct peer sends."""
        check = self._responses.get(type(response))
        if check is not None:
            check(response)

    # ---- consensus -----------------------------------------------------------------------------------------

    def _check_term(self, field: str, shard: Shard, term: int) -> None:
        replica = self._replicas.get(shard)
        if replica is not None:
            _raise_if(field, validation.validate_term(replica.raft, term))

    def _vote(self, request: election_pb2.RequestVoteRequest) -> None:
        self._check_term("term", request.shard, request.term)
        if max(request.last_log_index, request.last_log_term) > NUMBER_MAX:
            raise InvalidRequest(
                "last_log_index",
                f"the last log index {request.last_log_index} or its term {request.last_log_term} is out of "
                "range",
            )

    def _heartbeat(self, request: HeartbeatRequest) -> None:
        sender = header_of(request).from_node
        if request.lives and request.address:
            _check_address("address", request.address)
        for number, lead in enumerate(request.leads):
            replica = self._replicas.get(lead.shard)
            if replica is not None and (
                problem := validation.validate_leader(replica.raft, sender, lead.term)
            ):
                raise InvalidRequest(f"leads[{number}].term", problem)

    def _append(self, request: AppendRequest) -> None:
        sender = header_of(request).from_node
        for number, append in enumerate(request.appends):
            replica = self._replicas.get(append.shard)
            if replica is None:
                self._check_shard(append.shard)
                continue
            if problem := validation.validate_leader(replica.raft, sender, append.term):
                raise InvalidRequest(f"appends[{number}].term", problem)
            if problem := validation.validate_append(replica.raft, append, replica.machine.decoded):
                raise InvalidRequest(f"appends[{number}].entries", problem)

    def _snapshot(self, request: replication_pb2.InstallSnapshotRequest) -> None:
        replica = self._replicas.get(request.shard)
        if replica is not None:
            _raise_if(
                "term", validation.validate_leader(replica.raft, request.message.from_node, request.term)
            )
        if not 0 < request.last_index <= NUMBER_MAX or not 0 < request.last_term <= request.term:
            raise InvalidRequest(
                "last_index",
                f"a snapshot sent in term {request.term} cannot end at index {request.last_index}, "
                f"term {request.last_term}",
            )

    def _heartbeat_response(self, response: HeartbeatResponse) -> None:
        if response.lives and response.address:
            _check_address("address", response.address)
        for number, ack in enumerate(response.acks):
            replica = self._replicas.get(ack.shard)
            if replica is not None and (problem := validation.validate_term(replica.raft, ack.term)):
                raise InvalidRequest(f"acks[{number}].term", problem)
        if response.map is not None:
            self._cluster_map(response.map)

    def _cluster_map(self, cluster_map: members_pb2.ClusterMap) -> None:
        if max(len(cluster_map.shards), cluster_map.split.shards) > limits.SHARDS_MAX:
            raise InvalidRequest("map", f"a cluster can have at most {limits.SHARDS_MAX} shards")
        if problem := validate_map(cluster_map, self._map.counts):
            raise InvalidRequest("map", problem)

    def _append_response(self, response: AppendResponse) -> None:
        for number, result in enumerate(response.results):
            replica = self._replicas.get(result.shard)
            if replica is None:
                self._check_response_shard(f"results[{number}]", result.shard)
                continue
            if problem := validation.validate_term(replica.raft, result.term):
                raise InvalidRequest(f"results[{number}].term", problem)
            if result.index > NUMBER_MAX:
                raise InvalidRequest(f"results[{number}].index", f"log index {result.index} is out of range")

    # ---- members -------------------------------------------------------------------------------------------

    def _introduction(self, message: members_pb2.JoinRequest | members_pb2.JoinResponse) -> None:
        if message.HasField("map"):
            self._cluster_map(message.map)
        elif max(len(message.message.from_node), len(message.zone)) > limits.MEMBER_NAME_SIZE_MAX:
            raise InvalidRequest(
                "message.from_node",
                f"the node name or zone is longer than {limits.MEMBER_NAME_SIZE_MAX} characters",
            )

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
                    "moved.shard",
                    f"shard {moved.shard} does not exist, or its list of voters is empty: "
                    f"{list(moved.replicas.voters)[:9]}",
                )

    # ---- eventual writes -----------------------------------------------------------------------------------

    def _eventual(self, request: replication_pb2.ReplicateEventualRequest) -> None:
        for number, batch in enumerate(request.batches):
            replica = self._replicas.get(batch.shard)
            if replica is None:
                self._check_shard(batch.shard)
                continue
            path = f"batches[{number}]"
            # Accept any other origin, because a former member's writes are handed off until they are in the
            # log. A removed replica also asks for the position of this node's own writes.
            is_query = not batch.writes and not batch.sequenced
            if not 0 < len(batch.node) <= limits.MEMBER_NAME_SIZE_MAX or (
                batch.node == self._me and not is_query
            ):
                raise InvalidRequest(
                    f"{path}.node",
                    f"{self._me} does not accept eventual writes with origin {batch.node[:64]!r} for shard "
                    f"{batch.shard}",
                )
            if max(batch.incarnation, batch.sequenced) > NUMBER_MAX:
                raise InvalidRequest(
                    f"{path}.sequenced",
                    f"sequence number {batch.sequenced} or incarnation {batch.incarnation} is out of range",
                )
            for position, write in enumerate(batch.writes):
                self._check_write(f"{path}.writes[{position}]", batch, write)

    def _check_write(
        self, path: str, batch: replication_pb2.EventualBatch, write: replication_pb2.EventualWrite
    ) -> None:
        if (write.node, write.incarnation) != (batch.node, batch.incarnation):
            raise InvalidRequest(
                f"{path}.node",
                f"the write is from {write.node[:64]!r}, incarnation {write.incarnation}, "
                f"but its batch is from {batch.node!r}, incarnation {batch.incarnation}",
            )
        if not write.sequence or max(write.sequence, write.hlc, write.base) > NUMBER_MAX:
            raise InvalidRequest(
                f"{path}.sequence",
                f"sequence number {write.sequence}, timestamp {write.hlc} or base {write.base} is out of "
                "range",
            )
        if (
            write.skipped >= write.sequence
            or max(write.replaced_by, write.kept_ttl_ms) > NUMBER_MAX
            or write.place
        ):
            raise InvalidRequest(
                f"{path}.skipped",
                f"pending write {write.sequence} cannot skip {write.skipped} writes for write "
                f"{write.replaced_by}, or have the log index {write.place}",
            )
        names = [len(latest.node) for latest in write.after]
        if len(names) > rules.SEEN_NODES_MAX or max(names, default=0) > limits.MEMBER_NAME_SIZE_MAX:
            raise InvalidRequest(f"{path}.after", f"its {len(names)} names are too many or too long")
        try:
            self._check_key(batch.shard, write.key)
            kv.check_value(write.value)
            lease.check_ttl(write.ttl_ms)
        except InvalidRequest as error:
            raise txn.within(path, error) from None

    def _eventual_response(self, response: replication_pb2.ReplicateEventualResponse) -> None:
        for number, held in enumerate(response.held):
            self._check_response_shard(f"held[{number}]", held.shard)

    def _check_response_shard(self, path: str, shard: Shard) -> None:
        # Accept any existing shard, because it may have moved away since this node sent the request.
        if shard >= (shards := self._map.shards):
            raise InvalidRequest(
                f"{path}.shard", f"there is no shard {shard}; the cluster has {shards} shards"
            )

    def _check_shard(self, shard: Shard) -> None:
        """Raise `StaleShardMap` if the shard does not exist.

        Any existing shard may be moving to or from this node.
        """
        if shard >= self._map.shards:
            raise StaleShardMap(
                f"there is no shard {shard}; the cluster has {self._map.shards} shards", shard=shard
            )

    def _check_key(self, shard: Shard, key: bytes) -> None:
        kv.check_key(key)
        if self._map.shard_of(key) != shard:
            raise InvalidRequest("key", f"belongs to shard {self._map.shard_of(key)}, not to shard {shard}")

    # ---- two-phase commit ----------------------------------------------------------------------------------

    def _prepare(self, request: PrepareRequest) -> None:
        _check_start(request.transaction)
        participants = dict.fromkeys(request.participants)
        if (
            len(participants) != len(request.participants)
            or not {request.shard, request.anchor} <= participants.keys()
        ):
            raise InvalidRequest(
                "participants",
                "must list each shard once, and must include the anchor and the receiving shard",
            )
        self._check_part(request.shard, request.part)
        kv.check_request_id(request.request)
        if request.request is not None and request.shard != request.anchor:
            raise InvalidRequest("request", "only the anchor receives the request id")
        layout = request.layout
        if (
            layout is not None
            and max(len(layout.then), len(layout.otherwise)) > limits.TRANSACTION_OPERATIONS_MAX
        ):
            raise InvalidRequest(
                "layout", f"a branch has more than {limits.TRANSACTION_OPERATIONS_MAX} results"
            )

    def _collect(self, request: CollectRequest) -> None:
        self._check_part(request.shard, request.part)

    def _check_part(self, shard: Shard, part: TransactionPart | None) -> None:
        try:
            if part is not None:
                txn.check_count(part)
                txn.check_operations(part, self._map, shard)
        except InvalidRequest as error:
            raise txn.within("part", error) from None

    @staticmethod
    def _decide(request: DecideRequest) -> None:
        _check_outcome(request.transaction, request.committed_at)
        kv.check_request_id(request.request)
        size = len(request.response)
        if size > rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX:
            raise InvalidRequest(
                "response",
                f"has {size} bytes, but the limit for a stored response is "
                f"{rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX}",
            )

    def _resolve(self, request: ResolveRequest) -> None:
        _check_outcome(request.transaction, request.committed_at)
        early = request.early
        if early is not None and (
            not request.commit
            or early.anchor >= self._map.shards
            or len(early.response) > limits.EARLY_COMMIT_RESPONSE_SIZE_BYTES_MAX
        ):
            raise InvalidRequest("early", "needs a commit, an existing anchor and a small response")


def _check_gossip(message: gossip_pb2.ExchangeRequest | gossip_pb2.ExchangeResponse) -> None:
    """Check the fields that spread to all nodes, and from there to operators' terminals."""
    for number, record in enumerate(message.records):
        path = f"records[{number}]"
        if record.state not in (NODE_STATE_ACTIVE, NODE_STATE_RECOVERING, NODE_STATE_INACTIVE):
            raise InvalidRequest(f"{path}.state", f"no member reports the state {record.state} for itself")
        # Only the form is checked, because this node's map may not have the suspecting member.
        if record.suspected_by and not _MEMBER_NAME.fullmatch(record.suspected_by):
            raise InvalidRequest(f"{path}.suspected_by", f"{record.suspected_by[:64]!r} is not a member name")
        # A member would not refute a suspicion that has the version of its own record.
        if bool(record.suspected_by) != (record.version % 2 == 1):
            raise InvalidRequest(
                f"{path}.version", f"is {record.version}, but must be odd for a suspicion and even otherwise"
            )


def _check_outcome(transaction: TransactionId | None, committed_at: int) -> None:
    _check_start(transaction)
    if committed_at > NUMBER_MAX:
        raise InvalidRequest("committed_at", f"timestamp {committed_at} is out of range")


def _raise_if(field: str, problem: str | None) -> None:
    if problem is not None:
        raise InvalidRequest(field, problem)


def _check_start(transaction: TransactionId | None) -> None:
    if transaction is not None and transaction.start > NUMBER_MAX:
        raise InvalidRequest("transaction.start", f"timestamp {transaction.start} is out of range")


def _check_address(field: str, address: str) -> None:
    try:
        host_and_port(address)
    except InvalidAddress as error:
        raise InvalidRequest(field, str(error)) from error
