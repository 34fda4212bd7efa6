"""Who tells whom of the cluster's map."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import members_pb2
from kvnode import cluster_version
from kvnode.membership import controller
from kvnode.membership.controller import ClusterMapController
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, found, successor
from tests.support.virtual_time import in_virtual_time

MAP = found(
    {name: InitialMember(f"{name}:1", f"uid-{name}") for name in ("n1", "n2", "n3")},
    1,
    2,
    7,
    cluster_version.MAX_SUPPORTED,
)


def without(name: str) -> ClusterMap:
    """The next map: that member has been removed."""
    following = successor(MAP)
    kept = [member for member in following.members if member.name != name]
    del following.members[:]
    following.members.extend(kept)
    return following


class Peers:
    """The other nodes, as a transport: each answers with the map that it knows."""

    def __init__(self) -> None:
        self.maps = dict.fromkeys(("n1", "n2"), MAP)

    async def call(
        self, to: str, request: members_pb2.IntroduceRequest, timeout: float
    ) -> members_pb2.IntroduceResponse:
        """An introduction."""
        response = members_pb2.IntroduceResponse(map=self.maps[to])
        response.message.from_node = to
        return response


def keeper_of_n3(peers: Peers, followed: list[int], refusing: Collection[str] = ()) -> ClusterMapController:
    """Of a node without a replica of shard 0; `followed`: the epochs that it has followed."""
    loop = asyncio.get_running_loop()
    driver = SimpleNamespace(loop=loop, fatal=None, write_node_record=lambda record: loop.create_future())
    envelopes = SimpleNamespace(me="n3", lives=SimpleNamespace(forget_others=lambda uids: None))
    stubs: dict[str, Any] = {
        "driver": driver,
        "local": SimpleNamespace(replicas={}),
        "headers": envelopes,
        "transport": peers,
    }
    unused: dict[str, Any] = dict.fromkeys(("proposer", "detector", "leaders", "wall_ms", "prepare_version"))
    return ClusterMapController(
        MAP,
        "",
        refusing=lambda: refusing,
        on_map=lambda known: followed.append(known.epoch),
        **stubs,
        **unused,
    )


@in_virtual_time
async def test_removed_member_asks_again_whoever_refuses_it_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """n1 knows already that n3 is no member, refuses it, and dies; n2 does not know it yet when it is asked first."""
    monkeypatch.setattr(controller, "TELL_PAUSE", 0.0)
    peers = Peers()
    followed = list[int]()
    refusing = ["n1"]
    keeper = keeper_of_n3(peers, followed, refusing)
    keeper.tick()
    await asyncio.sleep(0.01)
    peers.maps["n2"] = without("n3")
    refusing.append("n2")
    keeper.tick()
    await asyncio.sleep(0.01)
    await keeper.stop()
    assert followed == [MAP.epoch + 1]


async def test_node_that_was_taken_in_and_removed_at_once_does_not_wait_again() -> None:
    """Also where nobody has looked at those who wait in between."""
    keeper = keeper_of_n3(Peers(), [])
    await keeper.on_introduce(members_pb2.IntroduceRequest(message={"from_node": "n4", "from_uid": "uid-n4"}))
    assert list(keeper.waiting()) == ["n4"]
    taken_in = successor(MAP)
    taken_in.members.add(name="n4", uid="uid-n4")
    removed = successor(taken_in)
    del removed.members[-1]
    keeper.adopt(taken_in)
    keeper.adopt(removed)
    assert not keeper.waiting()
