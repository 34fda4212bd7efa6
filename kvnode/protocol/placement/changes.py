"""Computes the next cluster map from an operator's request or a node's report.

The functions are pure. A change that cannot complete is rejected at once, with advice, instead of hanging.
Every change is idempotent: repeating it reports that it has already been made.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from kvapi.v1 import cluster_pb2, members_pb2
from kvapi.v1.backup_pb2 import RecordBackupRequest
from kvcommon.addresses import InvalidAddress, host_and_port
from kvcommon.member_names import node_of, with_node_names
from kvnode import limits
from kvnode.errors import ChangeRefused, InvalidRequest
from kvnode.protocol.placement import split
from kvnode.protocol.placement.allocator import effective_replication
from kvnode.protocol.placement.cluster_map import (
    HOLDS,
    REMOVE,
    ClusterMap,
    held_by,
    member_of,
    next_name,
    record_member_name,
    successor,
)
from kvnode.protocol.placement.zones import planned_zone_warnings
from kvnode.protocol.raft.quorum import majority
from kvnode.types import NodeName

DRAIN = cluster_pb2.MEMBER_PLAN_DRAIN
_DURING_SPLIT = ("cordon", "leader_zone", "cancel_split")
"""The changes that leave the members and their replicas as they are."""
SALVAGE = "start the nodes that hold the other replicas, or restore them from their disks"


class JoinCandidate(NamedTuple):
    """A node with an empty data directory that is waiting to join."""

    uid: str
    address: str
    zone: str = ""


class LivenessView(NamedTuple):
    """The nodes as seen by the leader of shard 0."""

    live: frozenset[NodeName]
    """The members that respond, including this one."""
    waiting: Mapping[str, JoinCandidate]
    """The nodes that are waiting to join, by name."""
    version_max: int = 0
    """The highest cluster version that all members support."""


class MapUpdate(NamedTuple):
    """The next map, which is the same one if nothing had to change, and a message for the operator."""

    map: ClusterMap
    message: str
    warnings: tuple[str, ...] = ()


def decide(
    cluster_map: ClusterMap, request: cluster_pb2.ChangeMembersRequest, view: LivenessView
) -> MapUpdate:
    """Apply an operator's request to the map. Raise `ChangeRefused` or `InvalidRequest` if it is rejected."""
    update = _decide(cluster_map, request, view)
    moves_replicas = request.WhichOneof("change") not in (*_DURING_SPLIT, "finish_upgrade", "shards")
    return MapUpdate(
        update.map,
        with_node_names(update.message, [member.name for member in update.map.members]),
        (*update.warnings, *(planned_zone_warnings(update.map) if moves_replicas else ())),
    )


def _decide(
    cluster_map: ClusterMap, request: cluster_pb2.ChangeMembersRequest, view: LivenessView
) -> MapUpdate:
    kind = request.WhichOneof("change")
    if kind == "shards":
        return _start_split(cluster_map, request.shards)
    if cluster_map.HasField("split") and kind not in _DURING_SPLIT:
        raise ChangeRefused(
            f"the members cannot change while the shards are being split: {split.CANCEL_ADVICE}"
        )
    if kind == "cancel_split":
        return _cancel_split(cluster_map)
    if kind == "cordon":
        return _cordon(cluster_map, request.cordon)
    if kind == "leader_zone":
        return _set_leader_zone(cluster_map, request.leader_zone)
    if kind == "add":
        return _add(cluster_map, request.add, view)
    if kind == "replace":
        return _replace(cluster_map, request.replace, view)
    if kind == "drain":
        return _drain_or_remove(cluster_map, request.drain.name, request.drain.copies, DRAIN, view)
    if kind == "remove":
        return _remove(cluster_map, request.remove, view)
    if kind == "copies":
        return _set_replication_factor(cluster_map, request.copies)
    if kind == "finish_upgrade":
        return _finish_upgrade(cluster_map, view.version_max)
    raise InvalidRequest(
        "change",
        "missing; set one of add, replace, drain, remove, cordon, leader_zone, copies, finish_upgrade, "
        "shards or cancel_split",
    )


def admitted(cluster_map: ClusterMap, admission: members_pb2.Admission) -> ClusterMap:
    """Return the map in which an invited member is bound to the data directory that has joined."""
    next_map = successor(cluster_map)
    member = next((other for other in next_map.members if other.name == admission.name), None)
    if member is None or member.uid not in ("", admission.uid):
        raise ChangeRefused(f"{admission.name} is no longer invited; add it again with `kvctl node add`")
    member.uid = admission.uid
    member.zone = admission.zone
    member.address = admission.address or member.address
    return next_map


def readdressed(cluster_map: ClusterMap, new_address: members_pb2.Admission) -> ClusterMap:
    """Return the map with a member's new address and zone, or the same map if that changes nothing.

    Two members may share an address for a while, as when nodes swap addresses and report one after the other.
    """
    next_map = successor(cluster_map)
    for member in next_map.members:
        is_same = member.name == new_address.name and member.uid == new_address.uid
        if is_same and (member.address, member.zone) != (new_address.address, new_address.zone):
            member.address = new_address.address
            member.zone = new_address.zone
            return next_map
    return cluster_map


def reported(cluster_map: ClusterMap, report: members_pb2.Moved) -> ClusterMap:
    """Return the map after the end of a move, or the same map if the report is about an older map.

    A late report could take a shard from the nodes that it has moved to since. Reports are repeated.
    """
    if report.epoch != cluster_map.epoch:
        return cluster_map
    return (abandoned if report.abandoned else moved)(cluster_map, report.shard, report.replicas)


def moved(cluster_map: ClusterMap, shard: int, replicas: members_pb2.Replicas) -> ClusterMap:
    """Return the map with the replicas that a shard has committed in its log."""
    next_map = successor(cluster_map)
    placement = next_map.shards[shard]
    placement.now.CopyFrom(replicas)
    if placement.next == replicas:
        placement.ClearField("next")
    return next_map


def abandoned(cluster_map: ClusterMap, shard: int, replicas: members_pb2.Replicas) -> ClusterMap:
    """Return the map without the shard's move to `replicas`, or the same map if there is no such move."""
    if cluster_map.shards[shard].next != replicas:
        return cluster_map
    next_map = successor(cluster_map)
    next_map.shards[shard].ClearField("next")
    return next_map


def backed_up(current: ClusterMap, backup: RecordBackupRequest, now_ms: int) -> ClusterMap:
    """Return the map with the time of a verified backup.

    The time never lies in the future, where it would silence the alert.
    """
    if backup.generation != current.history:
        raise ChangeRefused("the backup is of another cluster or generation: take a new one")
    taken_s = backup.taken_ms // 1000
    last_backup_s = min(max(taken_s, current.last_backup_s), now_ms // 1000)
    last_cut_s = min(max(taken_s if backup.continuous else 0, current.last_cut_s), now_ms // 1000)
    if (last_backup_s, last_cut_s) == (current.last_backup_s, current.last_cut_s):
        return current
    next_map = successor(current)
    next_map.last_backup_s = last_backup_s
    next_map.last_cut_s = last_cut_s
    return next_map


def restored(cluster_map: ClusterMap) -> ClusterMap:
    """Return the map with `restoring` cleared once every shard has all its voters. Invited members count."""
    holders = sum(other.plan == HOLDS for other in cluster_map.members)
    awaited = effective_replication(holders, cluster_map.copies).voters
    if not cluster_map.restoring or any(len(shard.now.voters) < awaited for shard in cluster_map.shards):
        return cluster_map
    next_map = successor(cluster_map)
    next_map.restoring = False
    return next_map


def removable_members(cluster_map: ClusterMap) -> list[NodeName]:
    """Return the members that are being removed and have no replicas left.

    A live member reports its own departure, because it may still have pending writes to hand off.
    """
    return [
        other.name
        for other in cluster_map.members
        if other.plan == REMOVE and not held_by(cluster_map, other.name)
    ]


def awaits_handoff(member: members_pb2.MapMember) -> bool:
    """Return True if the member's removal needs its own report, even while it is down.

    The removal of a running member cordons it. As during maintenance, the cluster expects it to return.
    """
    return member.plan == REMOVE and member.cordoned


def departed(cluster_map: ClusterMap, name: NodeName) -> ClusterMap:
    """Return the map without a removable member, or the same map if the member is not removable."""
    if name not in removable_members(cluster_map):
        return cluster_map
    next_map = successor(cluster_map)
    next_map.members.remove(next(other for other in next_map.members if other.name == name))
    return next_map


# ---- operator requests -------------------------------------------------------------------------------------


def _add(cluster_map: ClusterMap, add: cluster_pb2.AddNode, view: LivenessView) -> MapUpdate:
    member = member_of(cluster_map, add.name)
    if member is not None and member.plan != REMOVE:
        if add.address not in ("", member.address):
            raise ChangeRefused(
                f"{member.name} is already a member at {member.address}: to move it, restart it with "
                "the new node.advertise; to add another node, choose another name"
            )
        if member.plan == HOLDS:
            return MapUpdate(cluster_map, f"{member.name} is already a member")
        next_map = successor(cluster_map)
        _set_plan(next_map, member.name, HOLDS)
        return MapUpdate(next_map, f"{member.name} takes shards again")
    if not re.fullmatch(limits.NODE_NAME, add.name):
        raise InvalidRequest("add.name", f"{add.name[:64]!r} is not a valid node name")
    waiting = view.waiting.get(add.name)
    address = add.address or (waiting.address if waiting else "")
    if not address:
        raise InvalidRequest(
            "add.address",
            f"{add.name} is not waiting to join, so give its address: kvctl node add {add.name}=HOST:PORT",
        )
    try:
        address = host_and_port(address)
    except InvalidAddress as error:
        raise InvalidRequest("add.address", str(error)) from error
    for other in cluster_map.members:
        if other.address == address and other.plan != REMOVE:
            raise ChangeRefused(f"{address} is already the address of {other.name}")
    if len(cluster_map.members) >= limits.NODES_MAX:
        raise ChangeRefused(
            f"the cluster has {len(cluster_map.members)} members; the maximum is {limits.NODES_MAX}"
        )
    next_map, name = _invite(cluster_map, add.name, address, waiting)
    message = f"{name} joins" if waiting else f"{name} is invited: it joins when it starts"
    holders = sum(other.plan == HOLDS for other in next_map.members)
    shards = len(cluster_map.shards)
    warning = (
        f"{holders} nodes, {shards} shard{'s' * (shards > 1)}: {holders - shards} will not lead any shard"
    )
    is_short = holders > max(shards, cluster_map.copies)
    return MapUpdate(next_map, message, (warning,) if is_short else ())


def _invite(
    cluster_map: ClusterMap, node: str, address: str, waiting: JoinCandidate | None
) -> tuple[ClusterMap, NodeName]:
    next_map = successor(cluster_map)
    name = next_name(next_map, node)
    record_member_name(next_map, name)
    candidate = waiting or JoinCandidate("", address)
    next_map.members.add(name=name, address=address, uid=candidate.uid, zone=candidate.zone)
    return next_map, name


def _replace(cluster_map: ClusterMap, replace: cluster_pb2.ReplaceNode, view: LivenessView) -> MapUpdate:
    lost = _require_member(cluster_map, "replace.name", replace.name)
    leaving = _leaving_member(cluster_map, replace.name) or lost
    if leaving.name != lost.name and leaving.name not in view.live and awaits_handoff(leaving):
        return _abandon_handoff(cluster_map, leaving.name)  # Its replacement is already a member.
    former = [
        other
        for other in cluster_map.members
        if other.plan == REMOVE and not awaits_handoff(other) and node_of(other.name) == node_of(lost.name)
    ]
    if lost.name in view.live and former:
        return MapUpdate(cluster_map, f"{former[-1].name} is already being replaced")
    if lost.name in view.live:
        raise ChangeRefused(f"{lost.name} is running and has its data: drain it instead")
    if lost in former:
        return MapUpdate(cluster_map, f"{lost.name} is already being replaced")
    by = "" if replace.by == node_of(lost.name) else replace.by
    # The exception is a replacement that was itself lost before it received any shard, in which case another
    # empty data directory is waiting.
    is_lost_again = awaits_handoff(lost) or (lost.uid and node_of(lost.name) in view.waiting)
    if former and not held_by(cluster_map, lost.name) and not by and not is_lost_again:
        return MapUpdate(cluster_map, f"{former[-1].name} is already being replaced")
    _check_majorities(cluster_map, lost.name, view)
    if by and (replacement := member_of(cluster_map, by)) is not None and replacement.plan != REMOVE:
        next_map = successor(cluster_map)
        message = f"{replacement.name} replaces {lost.name}"
        _set_plan(next_map, replacement.name, HOLDS)
    else:
        node = by or node_of(lost.name)
        waiting = view.waiting.get(node)
        if waiting is None and by:
            raise ChangeRefused(
                f"{node} is not a member and is not waiting to join: start it, or add it first"
            )
        next_map, name = _invite(cluster_map, node, waiting.address if waiting else lost.address, waiting)
        next_map.members[-1].cordoned = lost.cordoned and lost.plan != REMOVE and not by
        message = f"{name} replaces {lost.name}"
        if waiting is None:
            message += f": start {node} with an empty data directory"
    _set_plan(next_map, lost.name, REMOVE)
    return MapUpdate(next_map, message)


def _remove(cluster_map: ClusterMap, remove: cluster_pb2.RemoveNode, view: LivenessView) -> MapUpdate:
    """Plan a removal. Only an operator may discard a member's pending eventual writes (invariant 11)."""
    member = _require_member(cluster_map, "name", remove.name)
    if remove.lost:
        if (leaving := _leaving_member(cluster_map, remove.name)) is not None:
            return _abandon_handoff(cluster_map, leaving.name)
        if member.name != remove.name:
            raise ChangeRefused(f"{member.name} is not being removed: to remove it, omit --lost")
    update = _drain_or_remove(cluster_map, remove.name, remove.copies, REMOVE, view)
    if member.plan == REMOVE or not member.uid:
        return update
    if member.name in view.live:
        _set_plan(update.map, member.name, REMOVE, is_awaited=not remove.lost)
        return update
    warning = f"{node_of(member.name)} does not answer: any eventual writes that only it has are lost"
    return update._replace(warnings=(warning,))


def _leaving_member(cluster_map: ClusterMap, name: str) -> members_pb2.MapMember | None:
    """Return the named member that is being removed, even if its node has been added again since."""
    named = [other for other in cluster_map.members if name in (other.name, node_of(other.name))]
    return max((other for other in named if other.plan == REMOVE), key=awaits_handoff, default=None)


def _abandon_handoff(cluster_map: ClusterMap, name: NodeName) -> MapUpdate:
    next_map = successor(cluster_map)
    _set_plan(next_map, name, REMOVE)
    return MapUpdate(next_map, f"{name} will be removed, even if it has not handed off its eventual writes")


def _drain_or_remove(
    cluster_map: ClusterMap, name: str, wanted: int, plan: cluster_pb2.MemberPlan, view: LivenessView
) -> MapUpdate:
    member = _require_member(cluster_map, "name", name)
    if member.plan in (plan, REMOVE):
        what = "removed" if member.plan == REMOVE else "drained"
        is_unfinished = held_by(cluster_map, member.name) or awaits_handoff(member)
        state = f"already being {what}" if is_unfinished else what
        return MapUpdate(cluster_map, f"{member.name} is {state}")
    if wanted > limits.ACKS_MAX:
        raise InvalidRequest("copies", f"{wanted}; the replication factor must be 1 to {limits.ACKS_MAX}")
    next_map = successor(cluster_map)
    next_map.copies = wanted or cluster_map.copies
    holders = [other.name for other in cluster_map.members if other.plan == HOLDS and other.uid]
    left = [other for other in holders if other != member.name]
    before = effective_replication(len(holders), cluster_map.copies)
    after = effective_replication(len(left), next_map.copies)
    if not left:
        raise ChangeRefused(f"{member.name} is the last node that holds data: add another one first")
    if not wanted and after.voters < before.voters:
        cordon = f". To move only the leaders off the node, run kvctl node cordon {name}"
        raise ChangeRefused(
            f"{before.voters} replicas need {before.voters} nodes, but only {len(left)} would be left: "
            f"add a node first, or run kvctl node replication-factor {after.voters}"
            f"{cordon if plan == DRAIN else ''}"
        )
    _check_majorities(cluster_map, member.name, view)
    _set_plan(next_map, member.name, plan)
    verb = "will be removed" if plan == REMOVE else "will be empty, but still a member,"
    return MapUpdate(next_map, f"{member.name} {verb} as soon as its shards have moved")


def _cordon(cluster_map: ClusterMap, cordon: cluster_pb2.CordonNode) -> MapUpdate:
    member = _require_member(cluster_map, "cordon.name", cordon.name)
    if member.plan == REMOVE:
        return MapUpdate(cluster_map, f"{member.name} is being removed")
    if member.cordoned == cordon.cordoned:
        return MapUpdate(cluster_map, f"{member.name} is {'already' if cordon.cordoned else 'not'} cordoned")
    next_map = successor(cluster_map)
    next(other for other in next_map.members if other.name == member.name).cordoned = cordon.cordoned
    if not cordon.cordoned:
        return MapUpdate(next_map, f"{member.name} may lead shards again")
    cordoned = [other.name for other in next_map.members if other.cordoned]
    stuck = sum(all(name in cordoned for name in shard.now.voters) for shard in next_map.shards)
    warning = (
        f"all voters of {stuck} of {len(next_map.shards)} shards are cordoned, so one of them still leads"
    )
    return MapUpdate(
        next_map, f"{member.name} is cordoned and gives up its leaderships", (warning,) if stuck else ()
    )


def _set_leader_zone(cluster_map: ClusterMap, zone: str) -> MapUpdate:
    zones = sorted(dict.fromkeys(member.zone for member in cluster_map.members if member.zone))
    if zone and zone not in zones:
        known = f"the zones are {', '.join(zones)}" if zones else "set node.zone on the nodes first"
        raise InvalidRequest("leader_zone", f"no member is in the zone {zone[:64]!r}; {known}")
    message = (
        f"the nodes of zone {zone} lead whenever they can" if zone else "no zone is preferred for leaders"
    )
    if zone == cluster_map.leader_zone:
        return MapUpdate(cluster_map, message)
    next_map = successor(cluster_map)
    next_map.leader_zone = zone
    return MapUpdate(next_map, message)


def _set_replication_factor(cluster_map: ClusterMap, wanted: int) -> MapUpdate:
    if not 1 <= wanted <= limits.ACKS_MAX:
        raise InvalidRequest("copies", f"{wanted}; the replication factor must be 1 to {limits.ACKS_MAX}")
    if wanted == cluster_map.copies:
        return MapUpdate(cluster_map, f"the replication factor is already {wanted}")
    next_map = successor(cluster_map)
    next_map.copies = wanted
    holders = sum(other.plan == HOLDS and bool(other.uid) for other in next_map.members)
    message = f"each shard gets {wanted} {'replicas' if wanted > 1 else 'replica'}"
    warning = f"there are only {holders} nodes: add nodes to get more replicas"
    return MapUpdate(next_map, message, (warning,) if holders < wanted else ())


def _start_split(cluster_map: ClusterMap, shards: int) -> MapUpdate:
    is_repeated = cluster_map.HasField("split") and cluster_map.split.shards == shards
    next_map = cluster_map if is_repeated else split.started(cluster_map, shards)
    return MapUpdate(
        next_map, f"the cluster is splitting its shards from {len(cluster_map.shards)} to {shards}"
    )


def _cancel_split(cluster_map: ClusterMap) -> MapUpdate:
    count = len(cluster_map.shards)
    if not cluster_map.HasField("split"):
        raise ChangeRefused(f"no split is in progress: the number of shards is {count}")
    return MapUpdate(
        split.cancelled(cluster_map), f"the split is cancelled: the number of shards stays {count}"
    )


def _finish_upgrade(cluster_map: ClusterMap, version_max: int) -> MapUpdate:
    if cluster_map.level >= version_max:
        return MapUpdate(
            cluster_map, f"there is no upgrade to finish: the cluster version is {cluster_map.level}"
        )
    next_map = successor(cluster_map)
    next_map.level += 1
    return MapUpdate(
        next_map,
        f"the cluster version is now {next_map.level}: nodes with the previous release can no longer join",
    )


def _set_plan(
    next_map: ClusterMap, name: NodeName, plan: cluster_pb2.MemberPlan, *, is_awaited: bool = False
) -> None:
    member = next(other for other in next_map.members if other.name == name)
    member.plan = plan
    if plan == REMOVE:
        member.cordoned = is_awaited


def _require_member(cluster_map: ClusterMap, field: str, name: str) -> members_pb2.MapMember:
    member = member_of(cluster_map, name)
    if member is None:
        names = ", ".join(dict.fromkeys(node_of(other.name) for other in cluster_map.members))
        raise InvalidRequest(field, f"{name[:64]!r} is not a member; the members are {names}")
    return member


def _check_majorities(cluster_map: ClusterMap, without: NodeName, view: LivenessView) -> None:
    """Raise `ChangeRefused` unless each shard of `without` has a live majority, both now and without it.

    A shard commits its own configuration changes, so it needs a majority to remove a replica.
    """
    stuck = []
    missing = dict[NodeName, None]()
    for number in held_by(cluster_map, without):
        voters = cluster_map.shards[number].now.voters
        answering = [name for name in voters if name in view.live]
        if without not in voters or len(voters) == 1:
            if without in voters and without not in view.live:
                raise ChangeRefused(
                    f"the only voting replica of shard {number} is on {without}, "
                    f"which does not answer: {SALVAGE}"
                )
            continue
        if len(answering) < majority(len(voters)):
            left = f"shard {number} has no majority, with {len(answering)} of {len(voters)} replicas left"
            raise ChangeRefused(f"{left}: {SALVAGE}")
        others = [name for name in answering if name != without]
        if len(others) < majority(len(voters)) and len(others) < len(voters) - 1:
            stuck.append(str(number))
            missing.update(
                dict.fromkeys(name for name in voters if name != without and name not in view.live)
            )
    if stuck:
        names = " and ".join(missing)
        raise ChangeRefused(
            f"{names} {'are' if len(missing) > 1 else 'is'} down: without {without}, "
            f"shards {', '.join(stuck)} would have no majority. "
            f"Start {names}, or replace {'them' if len(missing) > 1 else 'it'}"
        )
