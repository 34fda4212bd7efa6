"""Summarizes a node for its supervisor: the line that `systemctl status` shows, and the readiness probe."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvapi.v1 import message_pb2
from kvcommon.member_names import node_of
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

STALENESS_REPORTED_MIN: Seconds = 2.0
"""A replica is reported as stale only if its staleness exceeds this."""
SHARDS_NAMED_MAX = 8


def status_line(
    state: message_pb2.NodeState, out_of_space: bool, replicas: Mapping[Shard, Replica], now: Seconds
) -> str:
    """Return a line such as "ACTIVE: leads 3 of 8 shards, term 12, lag 0 entries".

    The term is the highest of all shards. The lag is the total number of entries that are committed but not
    yet applied here. Any problems follow: a full disk, shards without a known leader, and stale replicas.
    """
    leads = sum(replica.is_leader for replica in replicas.values())
    term = max((replica.raft.term for replica in replicas.values()), default=0)
    lag = sum(replica.raft.commit - replica.applied for replica in replicas.values())
    parts = [f"leads {leads} of {len(replicas)} shards", f"term {term}", f"lag {lag:,} entries"]
    if out_of_space:
        parts.append("disk full: writes are refused")
    parts += _stale_replicas(replicas, now)
    return f"{_name(state)}: {', '.join(parts)}"


def why_not_ready(
    me: NodeName,
    state: message_pb2.NodeState,
    replicas: Mapping[Shard, Replica],
    cluster_map: ClusterMap,
    now: Seconds,
    *,
    is_out_of_space_everywhere: bool,
) -> str:
    """Return why the node is not ready, or "" if it is.

    A ready node counts toward the majority of each of its shards, so a rolling update may stop the next node.
    An election does not end readiness unless it lasts for `STALENESS_REPORTED_MIN`. A shard that moves to the
    node matters only if the node replaces its own lost replica.

    If no node has disk space, each may have missed some entries and cannot catch up. So that a load balancer
    still has nodes, any node is then ready that can forward reads to a leader.
    """
    voters = {shard: replica for shard, replica in replicas.items() if me in replica.raft.voters}
    is_current = all(_is_recent(replica.staleness(now)) for replica in voters.values())
    is_last_resort = is_out_of_space_everywhere and any(
        _has_leader(replica, now) for replica in replicas.values()
    )
    if (state != message_pb2.NODE_STATE_ACTIVE or not is_current) and not is_last_resort:
        return "; ".join([f"the node is {_name(state)}", *_stale_replicas(voters, now)])
    lost = [
        number
        for number, shard in enumerate(cluster_map.shards)
        if any(name != me and node_of(name) == node_of(me) for name in shard.now.voters)
    ]
    return f"the node has not yet replaced its lost replica of {_shards(lost)}" if lost else ""


def _name(state: message_pb2.NodeState) -> str:
    return message_pb2.NodeState.Name(state).removeprefix("NODE_STATE_")


def _is_recent(age: Seconds | None) -> bool:
    return age is not None and age <= STALENESS_REPORTED_MIN


def _has_leader(replica: Replica, now: Seconds) -> bool:
    # A follower without disk space does not campaign, so it remembers a leader that is long gone.
    raft = replica.raft
    return replica.is_leader or (bool(raft.leader) and _is_recent(now - raft.leader_heard_at))


def _stale_replicas(replicas: Mapping[Shard, Replica], now: Seconds) -> list[str]:
    parts = []
    if leaderless := [shard for shard, replica in replicas.items() if not replica.raft.leader]:
        parts.append(f"no leader of {_shards(leaderless)}")
    ages = {shard: replica.staleness(now) for shard, replica in replicas.items() if replica.raft.leader}
    if stale := [shard for shard, age in ages.items() if not _is_recent(age)]:
        oldest = max((age for age in ages.values() if age is not None), default=0.0)
        parts.append(f"{_shards(stale)} not up to date" + (f" for {oldest:.0f} s" if oldest >= 1 else ""))
    return parts


def _shards(shards: Iterable[Shard]) -> str:
    numbers = [str(shard) for shard in shards]
    more = f" and {len(numbers) - SHARDS_NAMED_MAX} more" if len(numbers) > SHARDS_NAMED_MAX else ""
    return f"shard{'s' if len(numbers) > 1 else ''} {', '.join(numbers[:SHARDS_NAMED_MAX])}{more}"
