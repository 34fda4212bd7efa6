"""Removes the Byzantine claims from a forged peer message: those that no validation can detect.

Peers are trusted to follow the protocol once they present the right cluster id, name and data directory. A
member that claims to lead a new term is indistinguishable from its real leader, so the receiver must adopt
its entries and commit index. The same holds for a peer's eventual writes. `without_byzantine_fields` removes
only such claims. It keeps everything that validation must handle: malformed, contradictory, out-of-range,
stale, duplicated and unsorted fields.

The following are removed or clamped:
- in an append that is not from an old term, entries and a commit index beyond this node's commit index;
- in a heartbeat, a commit index beyond this node's;
- eventual writes from a node's current incarnation, and watermarks above those applied on this node;
- a cluster map's epoch above this node's, and the change in a membership change request.
"""

from __future__ import annotations

from typing import Any

from kvapi.v1 import failure_detection_pb2, members_pb2, replication_pb2
from kvnode.node import Node
from kvnode.types import Origin


def without_byzantine_fields(node: Node, request: Any) -> Any:
    """Remove the claims that `node` would have to believe from `request`, in place, and return it."""
    if isinstance(request, replication_pb2.AppendRequest):
        for append in request.appends:
            _sanitize_append(node, append)
    elif isinstance(request, failure_detection_pb2.HeartbeatRequest):
        for lead in request.leads:
            replica = node.replicas.get(lead.shard)
            if replica is not None:
                lead.commit = min(lead.commit, replica.raft.commit)
    elif isinstance(request, replication_pb2.ReplicateEventualRequest):
        for batch in request.batches:
            _sanitize_batch(node, batch)
    elif isinstance(request, members_pb2.JoinRequest):
        if request.map.history == node.map.history:
            request.map.epoch = min(request.map.epoch, node.map.epoch)
    elif isinstance(request, members_pb2.ChangeRequest):
        request.ClearField("change")  # The node would carry out any valid change.
    return request


def _sanitize_append(node: Node, append: replication_pb2.ShardAppend) -> None:
    replica = node.replicas.get(append.shard)
    if replica is None or append.term < replica.raft.term:
        return
    raft = replica.raft
    append.commit = min(append.commit, raft.commit)
    # Keep only entries at committed indexes. They either match the log or must be rejected.
    first = append.previous_index + 1
    known = sum(1 for at, _ in enumerate(append.entries) if first + at <= raft.commit)
    del append.entries[known:]


def _sanitize_batch(node: Node, batch: replication_pb2.EventualBatch) -> None:
    replica = node.replicas.get(batch.shard)
    if replica is None:
        return
    origin = Origin(batch.node, batch.incarnation)
    batch.sequenced = min(batch.sequenced, replica.machine.eventual.sequenced[origin])
    if batch.incarnation == 1:
        del batch.writes[:]
