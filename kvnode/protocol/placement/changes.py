"""What operators ask for, and what nodes report: a map and a change -> the next map, or why not.

Pure. What is refused here is refused at once, in words that say what to do; nothing hangs on what can never come. Every change
may be repeated: the second time it says that it is so already.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from kvapi.v1 import cluster_pb2, members_pb2
from kvcommon.addresses import InvalidAddress, host_and_port
from kvnode import limits
from kvnode.errors import ChangeRefused, InvalidRequest
from kvnode.protocol.placement.allocator import copies
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    held_by,
    member_of,
    next_name,
    node_of,
    successor,
    take_name,
)
from kvnode.protocol.raft.quorum import majority
from kvnode.types import NodeName

HOLDS = cluster_pb2.MEMBER_PLAN_UNSPECIFIED
DRAIN = cluster_pb2.MEMBER_PLAN_DRAIN
SALVAGE = "start the nodes that hold the others, or restore them from their disks"


class JoinCandidate(NamedTuple):
    """A node with an empty data directory that waits to be taken in."""

    uid: str
    address: str
    zone: str = ""


class LivenessView(NamedTuple):
    """What the leader of shard 0 knows of the nodes."""

    heard: frozenset[NodeName]
    """Members that answer, this one too."""
    waiting: Mapping[str, JoinCandidate]
    """Nodes that wait, by their names."""
    level_max: int = 0
    """The latest level that all of them understand."""


class MapUpdate(NamedTuple):
    """The next map (the same one: nothing had to change), and what to say about it."""

    map: ClusterMap
    said: str
    warnings: tuple[str, ...] = ()


def decide(
    cluster_map: ClusterMap, request: cluster_pb2.ChangeMembersRequest, view: LivenessView
) -> MapUpdate:
    """An operator's wish. Raises `ChangeRefused`, `InvalidRequest`."""
    kind = request.WhichOneof("change")
    if kind == "add":
        return _add(cluster_map, request.add, view)
    if kind == "replace":
        return _replace(cluster_map, request.replace, view)
    if kind == "drain":
        return _let_go(cluster_map, request.drain.name, request.drain.copies, DRAIN, view)
    if kind == "remove":
        return _let_go(cluster_map, request.remove.name, request.remove.copies, REMOVE, view)
    if kind == "copies":
        return _keep_copies(cluster_map, request.copies)
    if kind == "finish_upgrade":
        return _finish_upgrade(cluster_map, view.level_max)
    raise InvalidRequest("change", "none is named: add, replace, drain, remove or copies")


def admitted(cluster_map: ClusterMap, come: members_pb2.Admission) -> ClusterMap:
    """An invited node has come: from now on this data directory is that member."""
    following = successor(cluster_map)
    member = next((one for one in following.members if one.name == come.name), None)
    if member is None or member.uid not in ("", come.uid):
        raise ChangeRefused(f"{come.name} is not invited any more")
    member.uid = come.uid
    member.zone = come.zone
    member.address = come.address or member.address
    return following


def readdressed(cluster_map: ClusterMap, new_address: members_pb2.Admission) -> ClusterMap:
    """Return the map with a member's new address; the same map if it has that address or does not have that member.

    Two members may have one address for a while, as when nodes swap addresses and report one after the other.
    """
    following = successor(cluster_map)
    for member in following.members:
        if (member.name, member.uid) == (
            new_address.name,
            new_address.uid,
        ) and member.address != new_address.address:
            member.address = new_address.address
            return following
    return cluster_map


def moved(cluster_map: ClusterMap, shard: int, replicas: members_pb2.Replicas) -> ClusterMap:
    """A shard's log says, committed, who holds it now."""
    following = successor(cluster_map)
    place = following.shards[shard]
    place.now.CopyFrom(replicas)
    if place.next == replicas:
        place.ClearField("next")
    return following


def abandoned(cluster_map: ClusterMap, shard: int, replicas: members_pb2.Replicas) -> ClusterMap:
    """The map without a shard's move to these; the same one if it does not move there."""
    if cluster_map.shards[shard].next != replicas:
        return cluster_map
    following = successor(cluster_map)
    following.shards[shard].ClearField("next")
    return following


def restored(cluster_map: ClusterMap) -> ClusterMap:
    """The map without `restoring`, once each shard has the voters that the members can give, the invited ones too."""
    holders = sum(one.plan == HOLDS for one in cluster_map.members)
    awaited = copies(holders, cluster_map.copies).voters
    if not cluster_map.restoring or any(len(shard.now.voters) < awaited for shard in cluster_map.shards):
        return cluster_map
    following = successor(cluster_map)
    following.restoring = False
    return following


def may_be_forgotten(cluster_map: ClusterMap) -> list[NodeName]:
    """Members that shall go, and hold nothing any more. One that lives says so itself: it may have something to hand on."""
    return [
        one.name for one in cluster_map.members if one.plan == REMOVE and not held_by(cluster_map, one.name)
    ]


def departed(cluster_map: ClusterMap, name: NodeName) -> ClusterMap:
    """The map without a member that may be forgotten; the same one if it may not."""
    if name not in may_be_forgotten(cluster_map):
        return cluster_map
    following = successor(cluster_map)
    kept = [one for one in following.members if one.name != name]
    del following.members[:]
    following.members.extend(kept)
    return following


# ---- an operator's wishes ---------------------------------------------------------------------------------------------------


def _add(cluster_map: ClusterMap, add: cluster_pb2.AddNode, view: LivenessView) -> MapUpdate:
    member = member_of(cluster_map, add.name)
    if member is not None and member.plan != REMOVE:
        if add.address not in ("", member.address):
            raise ChangeRefused(
                f"{member.name} is a member at {member.address} already: to move it, restart it with the new node.advertise; "
                "to add another node, choose another name"
            )
        if member.plan == HOLDS:
            return MapUpdate(cluster_map, f"{member.name} is a member already")
        following = successor(cluster_map)
        next(one for one in following.members if one.name == member.name).plan = HOLDS
        return MapUpdate(following, f"{member.name} takes shards again")
    if not re.fullmatch(limits.NODE_NAME, add.name):
        raise InvalidRequest("add.name", f"{add.name[:64]!r} is no name that a node's configuration may have")
    waiting = view.waiting.get(add.name)
    address = add.address or (waiting.address if waiting else "")
    if not address:
        raise InvalidRequest("add.address", f'say where {add.name} will be reached: "host:port"')
    try:
        address = host_and_port(address)
    except InvalidAddress as error:
        raise InvalidRequest("add.address", str(error)) from error
    for one in cluster_map.members:
        if one.address == address and one.plan != REMOVE:
            raise ChangeRefused(f"{address} is {one.name} already")
    if len(cluster_map.members) >= limits.NODES_MAX:
        raise ChangeRefused(
            f"the cluster has {len(cluster_map.members)} members; the maximum is {limits.NODES_MAX}"
        )
    following, name = _invite(cluster_map, add.name, address, waiting)
    said = f"{name} joins" if waiting else f"{name} is invited: it joins when it starts"
    holders = sum(one.plan == HOLDS for one in following.members)
    shards = len(cluster_map.shards)
    few = (
        (f"{holders} nodes, {shards} shards: {holders - shards} will lead nothing",)
        if holders > shards
        else ()
    )
    return MapUpdate(following, said, few)


def _invite(
    cluster_map: ClusterMap, node: str, address: str, waiting: JoinCandidate | None
) -> tuple[ClusterMap, NodeName]:
    following = successor(cluster_map)
    name = next_name(following, node)
    take_name(following, name)
    newcomer = waiting or JoinCandidate("", address)
    following.members.add(name=name, address=address, uid=newcomer.uid, zone=newcomer.zone)
    return following, name


def _replace(cluster_map: ClusterMap, replace: cluster_pb2.ReplaceNode, view: LivenessView) -> MapUpdate:
    lost = _known(cluster_map, "replace.name", replace.name)
    former = [
        one for one in cluster_map.members if one.plan == REMOVE and node_of(one.name) == node_of(lost.name)
    ]
    if lost.name in view.heard and former:
        return MapUpdate(cluster_map, f"{former[-1].name} is being replaced already")
    if lost.name in view.heard:
        raise ChangeRefused(f"{lost.name} answers and has its data: drain it instead")
    if lost.plan == REMOVE:
        return MapUpdate(cluster_map, f"{lost.name} is being replaced already")
    by = "" if replace.by == node_of(lost.name) else replace.by
    # (Unless that one is lost, too, before it got anything: another directory waits then.)
    if (
        former
        and not held_by(cluster_map, lost.name)
        and not by
        and not (lost.uid and node_of(lost.name) in view.waiting)
    ):
        return MapUpdate(cluster_map, f"{former[-1].name} is being replaced already")
    _check_majorities(cluster_map, lost.name, view)
    if by and (taker := member_of(cluster_map, by)) is not None and taker.plan != REMOVE:
        following = successor(cluster_map)
        said = f"{taker.name} takes the place of {lost.name}"
        next(one for one in following.members if one.name == taker.name).plan = HOLDS
    else:
        node = by or node_of(lost.name)
        waiting = view.waiting.get(node)
        if waiting is None and by:
            raise ChangeRefused(
                f"{node} is no member, and does not wait to be one: start it, or add it first"
            )
        following, name = _invite(cluster_map, node, waiting.address if waiting else lost.address, waiting)
        said = f"{name} takes the place of {lost.name}"
        if waiting is None:
            said += f": start {node} with an empty data directory"
    next(one for one in following.members if one.name == lost.name).plan = REMOVE
    return MapUpdate(following, said)


def _let_go(
    cluster_map: ClusterMap, name: str, wanted: int, plan: cluster_pb2.MemberPlan, view: LivenessView
) -> MapUpdate:
    member = _known(cluster_map, "name", name)
    if member.plan in (plan, REMOVE):
        what = "removed" if member.plan == REMOVE else "drained"
        return MapUpdate(
            cluster_map,
            f"{member.name} is being {what} already"
            if held_by(cluster_map, member.name)
            else f"{member.name} is {what}",
        )
    if wanted > limits.ACKS_MAX:
        raise InvalidRequest("copies", f"{wanted}; a shard has 1 to {limits.ACKS_MAX}")
    following = successor(cluster_map)
    following.copies = wanted or cluster_map.copies
    holders = [one.name for one in cluster_map.members if one.plan == HOLDS and one.uid]
    left = [one for one in holders if one != member.name]
    before = copies(len(holders), cluster_map.copies)
    after = copies(len(left), following.copies)
    if not left:
        raise ChangeRefused(f"{member.name} is the last node that holds data: add another one first")
    if not wanted and after.voters < before.voters:
        raise ChangeRefused(
            f"{before.voters} copies need {before.voters} nodes and {len(left)} would be left: add one first, or say "
            f"--replication-factor {after.voters}"
        )
    _check_majorities(cluster_map, member.name, view)
    changed = next(one for one in following.members if one.name == member.name)
    changed.plan = plan
    verb = "is removed" if plan == REMOVE else "is empty, and stays a member,"
    return MapUpdate(following, f"{member.name} {verb} as soon as its shards have moved")


def _keep_copies(cluster_map: ClusterMap, wanted: int) -> MapUpdate:
    if not 1 <= wanted <= limits.ACKS_MAX:
        raise InvalidRequest("copies", f"{wanted}; a shard has 1 to {limits.ACKS_MAX}")
    if wanted == cluster_map.copies:
        return MapUpdate(
            cluster_map, f"each shard has {wanted} copies already, or as many as there are nodes for"
        )
    following = successor(cluster_map)
    following.copies = wanted
    holders = sum(one.plan == HOLDS and bool(one.uid) for one in following.members)
    few = (f"there are {holders} nodes: more copies come with more nodes",) if holders < wanted else ()
    return MapUpdate(following, f"each shard gets {wanted} {'copies' if wanted > 1 else 'copy'}", few)


def _finish_upgrade(cluster_map: ClusterMap, level_max: int) -> MapUpdate:
    if cluster_map.level >= level_max:
        return MapUpdate(cluster_map, f"there is no upgrade to finish: all is of level {cluster_map.level}")
    following = successor(cluster_map)
    following.level += 1
    return MapUpdate(
        following,
        f"the cluster is of level {following.level} now: nodes with the release before cannot join any more",
    )


def _known(cluster_map: ClusterMap, field: str, name: str) -> members_pb2.MapMember:
    member = member_of(cluster_map, name)
    if member is None:
        names = ", ".join(one.name for one in cluster_map.members)
        raise InvalidRequest(field, f"{name[:64]!r} is not a member; the members are {names}")
    return member


def _check_majorities(cluster_map: ClusterMap, without: NodeName, view: LivenessView) -> None:
    """A shard decides by itself who leaves it: it needs its majority for that, and one afterwards."""
    stuck = []
    missing = dict[NodeName, None]()
    for number in held_by(cluster_map, without):
        voters = cluster_map.shards[number].now.voters
        answering = [name for name in voters if name in view.heard]
        if without not in voters or len(voters) == 1:
            if without in voters and without not in view.heard:
                raise ChangeRefused(
                    f"shard {number} has no copy but that of {without}, which does not answer: {SALVAGE}"
                )
            continue
        if len(answering) < majority(len(voters)):
            left = f"shard {number} has {len(answering)} of {len(voters)} copies left, and nobody can decide"
            raise ChangeRefused(f"{left}: {SALVAGE}")
        others = [name for name in answering if name != without]
        if len(others) < majority(len(voters)) and len(others) < len(voters) - 1:
            stuck.append(str(number))
            missing.update(
                dict.fromkeys(name for name in voters if name != without and name not in view.heard)
            )
    if stuck:
        names = " and ".join(missing)
        raise ChangeRefused(
            f"{names} {'are' if len(missing) > 1 else 'is'} down: without {without}, shards {', '.join(stuck)} would have no "
            f"majority. Start {names}, or replace {'them' if len(missing) > 1 else 'it'}"
        )
