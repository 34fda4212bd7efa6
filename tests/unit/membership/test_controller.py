"""Tests of how `ClusterMapController` learns new cluster maps and tracks nodes that wait to join."""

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
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, initial_map, successor
from tests.support.virtual_time import in_virtual_time

MAP = initial_map(
    {name: InitialMember(f"{name}:1", f"uid-{name}") for name in ("n1", "n2", "n3")},
    1,
    2,
    7,
    cluster_version.MAX_SUPPORTED,
)


def without(name: str) -> ClusterMap:
    """Return the successor of `MAP` with member `name` removed."""
    next_map = successor(MAP)
    kept = [member for member in next_map.members if member.name != name]
    del next_map.members[:]
    next_map.members.extend(kept)
    return next_map


class Peers:
    """A fake transport whose peers respond to an introduction with their cluster map."""

    def __init__(self) -> None:
        self.maps = dict.fromkeys(("n1", "n2"), MAP)

    async def call(
        self, to: str, request: members_pb2.JoinRequest, timeout: float
    ) -> members_pb2.JoinResponse:
        response = members_pb2.JoinResponse(map=self.maps[to])
        response.message.from_node = to
        return response


def controller_of_n3(peers: Peers, epochs: list[int], refusing: Collection[str] = ()) -> ClusterMapController:
    """Return the controller of n3, which does not host shard 0. It appends adopted epochs to `epochs`."""
    loop = asyncio.get_running_loop()
    driver = SimpleNamespace(loop=loop, fatal=None, write_node_record=lambda record: loop.create_future())
    headers = SimpleNamespace(me="n3", incarnations=SimpleNamespace(forget_others=lambda uids: None))
    stubs: dict[str, Any] = {
        "driver": driver,
        "services": SimpleNamespace(local=SimpleNamespace(replicas={})),
        "headers": headers,
        "transport": peers,
    }
    unused: dict[str, Any] = dict.fromkeys(
        (
            "proposer",
            "detector",
            "leaders",
            "wall_ms",
            "prepare_version",
            "check_split",
            "on_later_map",
            "on_split",
        )
    )
    return ClusterMapController(
        MAP,
        "",
        refusing=lambda: refusing,
        on_map=lambda known: epochs.append(known.epoch),
        **stubs,
        **unused,
    )


@in_virtual_time
async def test_removed_member_asks_again_when_another_peer_rejects_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """n1 rejects n3 and dies. n2 learns of the removal only after n3 has first asked it for the map."""
    monkeypatch.setattr(controller, "RESEND_INTERVAL", 0.0)
    peers = Peers()
    epochs = list[int]()
    refusing = ["n1"]
    map_controller = controller_of_n3(peers, epochs, refusing)
    map_controller.tick()
    await asyncio.sleep(0.01)
    peers.maps["n2"] = without("n3")
    refusing.append("n2")
    map_controller.tick()
    await asyncio.sleep(0.01)
    await map_controller.stop()
    assert epochs == [MAP.epoch + 1]


async def test_node_that_joined_and_was_removed_is_no_longer_waiting() -> None:
    """The list of waiting nodes is not read between the two maps."""
    map_controller = controller_of_n3(Peers(), [])
    await map_controller.on_join(members_pb2.JoinRequest(message={"from_node": "n4", "from_uid": "uid-n4"}))
    assert list(map_controller.join_candidates()) == ["n4"]
    joined = successor(MAP)
    joined.members.add(name="n4", uid="uid-n4")
    removed = successor(joined)
    del removed.members[-1]
    map_controller.adopt(joined)
    map_controller.adopt(removed)
    assert not map_controller.join_candidates()


async def test_moves_are_planned_again_only_when_the_map_or_the_healthy_members_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    planned: list[tuple[int, list[str]]] = []
    monkeypatch.setattr(
        "kvnode.membership.controller.next_moves",
        lambda known, healthy: planned.append((known.epoch, healthy)),
    )
    controller = controller_of_n3(Peers(), [])
    healthy = ["n3"]
    monkeypatch.setattr(controller, "_healthy_members", healthy.copy)
    for change in (lambda: None, lambda: healthy.append("n1"), lambda: controller.adopt(successor(MAP))):
        change()
        controller._maybe_start_moves()
        controller._maybe_start_moves()
    assert planned == [(MAP.epoch, ["n3"]), (MAP.epoch, healthy), (MAP.epoch + 1, healthy)]
