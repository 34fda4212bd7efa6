"""An empty node: who founds a cluster, and when, and what the others wait for. Virtual time, no processes."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvapi.v1 import members_pb2, message_pb2
from kvnode import cluster_version
from kvnode.config.settings import Cluster, Config, Security
from kvnode.config.settings import Node as NodeConfig
from kvnode.errors import KvnodeError, Unavailable, WrongCluster
from kvnode.membership.bootstrap import Bootstrapper
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.placement.cluster_map import ClusterMap, successor
from tests.sim.loop import SimulatedLoop, run
from tests.support.cluster_map import HISTORY, founded

MEMBERS = {name: f"10.0.0.{name[1]}:7401" for name in ("n1", "n2", "n3")}
LONG: float = 60.0
"""Virtual seconds, in which a node asks more than a hundred times."""


def make_config(name: str, shards: int = 4, cluster_id: str = "unit") -> Config:
    """One of three."""
    return Config(
        security=Security(allow_insecure=True),
        node=NodeConfig(name=name, listen=MEMBERS[name], data_dir="nowhere"),
        cluster=Cluster(id=cluster_id, shards=shards, replication_factor=3, members=MEMBERS),
    )


class Hosts:
    """Who answers at the members' addresses, and the empty nodes that ask them."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.answering: dict[str, Callable[[Any], Awaitable[Any]]] = {}
        """Nobody listens at the others' addresses."""
        self.founded = 0
        self.says: dict[str, asyncio.Queue[str]] = {name: asyncio.Queue() for name in MEMBERS}
        """What each one waits for, when that changes."""

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """See `Transport`; every message arrives as its bytes."""
        if to not in self.answering:
            raise PeerUnreachable(f"{to} refused", refused=True)
        answer = await self.answering[to](type(request).FromString(request.SerializeToString()))
        return type(answer).FromString(answer.SerializeToString())

    def _new_history(self) -> int:
        self.founded += 1
        return HISTORY

    def start(self, config: Config) -> asyncio.Task[ClusterMap]:
        """An empty node, which answers others while it asks; its first data directory, as `founded` names it."""
        name = config.node.name
        transport: Any = self
        newcomer = Bootstrapper(
            config, f"{name}-disk1", transport, self.loop, self._new_history, self.says[name].put_nowait
        )
        self.answering[name] = newcomer.handle
        return self.loop.create_task(newcomer.run(), name=name)

    def has(self, name: str, cluster_map: ClusterMap, cluster_id: str = "unit") -> None:
        """From now on that node is a member, and tells everybody this map."""

        async def tell(request: members_pb2.IntroduceRequest) -> members_pb2.IntroduceResponse:
            return members_pb2.IntroduceResponse(
                message=message_pb2.Message(cluster_id=cluster_id), map=cluster_map
            )

        self.answering[name] = tell


def on_hosts(test: Callable[[Hosts], Awaitable[None]]) -> Callable[[], None]:
    """A test in virtual time."""

    @functools.wraps(test)
    def in_virtual_time() -> None:
        async def main(loop: SimulatedLoop) -> None:
            await test(Hosts(loop))

        run(main, 1, until=600.0)

    del in_virtual_time.__wrapped__
    return in_virtual_time


def without(name: str, epoch: int = 5) -> ClusterMap:
    """The map of a cluster that never had that node."""
    cluster_map = founded(make_config("n1"), [one for one in MEMBERS if one != name])
    cluster_map.epoch = epoch
    return cluster_map


@on_hosts
async def test_empty_nodes_that_are_all_there_found_one_cluster(hosts: Hosts) -> None:
    """The first by name makes the map, once; the others get it from there."""
    starting = {name: hosts.start(make_config(name)) for name in ("n3", "n2", "n1")}
    first = await starting["n1"]
    assert first == founded(make_config("n1"))
    assert not starting["n2"].done()
    assert not starting["n3"].done()
    hosts.has("n1", first)
    assert [await starting["n2"], await starting["n3"]] == [first, first]
    assert hosts.founded == 1


@on_hosts
async def test_empty_nodes_wait_as_long_as_one_of_them_is_silent(hosts: Hosts) -> None:
    """It may be the one that has the data. Its name and its start are what the others say."""
    starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
    why = await hosts.says["n1"].get()
    assert (
        "n3 does not respond (n3: connection refused). Start n3. If the cluster is not new, start the nodes"
        in why
    )
    await asyncio.sleep(LONG)
    assert not any(one.done() for one in starting)
    assert hosts.says["n1"].empty(), "it is said once"
    hosts.start(make_config("n3"))
    assert await starting[0] == founded(make_config("n1"))


@on_hosts
async def test_empty_nodes_beside_one_that_knows_the_cluster_found_none(hosts: Hosts) -> None:
    """Invariant 22: two that lost their disks are a majority, and decide nothing."""
    before = founded(make_config("n1"))
    for member in before.members[:2]:
        member.uid = "lost"
    hosts.has("n3", before)
    starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
    for name in ("n1", "n2"):
        assert (await hosts.says[name].get()).endswith(
            f"If the old directory is lost, run: kvctl node replace {name}"
        )
    await asyncio.sleep(LONG)
    assert not any(one.done() for one in starting)
    assert hosts.founded == 0


@on_hosts
async def test_stranger_waits_to_be_added_and_then_starts(hosts: Hosts) -> None:
    """It says the command, with its address. One member that knows of it is enough, if it knows more than the others."""
    hosts.has("n1", without("n3"))
    starting = hosts.start(make_config("n3"))
    assert (await hosts.says["n3"].get()).endswith("kvctl node add n3=10.0.0.3:7401")
    assert not starting.done()
    added = successor(without("n3"))
    added.members.add(name="n3", address=MEMBERS["n3"], uid="n3-disk1")
    hosts.has("n2", added)
    assert await starting == added


@on_hosts
async def test_invited_node_waits_until_it_is_admitted(hosts: Hosts) -> None:
    """The cluster expects it, and does not know its data directory yet: nobody has to be told to replace anything."""
    invited = without("n3")
    invited.members.add(name="n3", address=MEMBERS["n3"])
    hosts.has("n1", invited)
    starting = hosts.start(make_config("n3"))
    assert "replace" not in await hosts.says["n3"].get()
    admitted = successor(invited)
    admitted.members[-1].uid = "n3-disk1"
    hosts.has("n1", admitted)
    assert await starting == admitted


@on_hosts
async def test_nodes_with_different_plans_found_nothing(hosts: Hosts) -> None:
    """Each says what the other one has."""
    starting = [hosts.start(make_config(name, shards)) for name, shards in (("n1", 4), ("n2", 4), ("n3", 16))]
    for name, other, theirs, ours in (("n1", "n3", 16, 4), ("n3", "n1", 4, 16)):
        why = await hosts.says[name].get()
        assert why.startswith(f"{other} has different cluster settings")
        assert why.index(f"{theirs} shards") < why.index(f"{ours} shards")
    await asyncio.sleep(LONG)
    assert not any(one.done() for one in starting)


@pytest.mark.parametrize("has_data", [False, True])
def test_node_of_another_cluster_counts_as_one_that_does_not_answer(has_data: bool) -> None:
    """Empty or not: it is never founded with, nor joined."""

    @on_hosts
    async def test(hosts: Hosts) -> None:
        starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
        if has_data:
            hosts.has("n3", founded(make_config("n1")), "play")
        else:
            hosts.start(make_config("n3", cluster_id="play"))
        assert "n3 does not respond (n3: " in (why := await hosts.says["n1"].get())
        assert "cluster play" in why
        assert not any(one.done() for one in starting)

    test()


@on_hosts
async def test_peer_that_refuses_is_quoted(hosts: Hosts) -> None:
    """As a node that is starting does."""

    async def refuse(request: Any) -> Any:
        raise Unavailable("this node is starting")

    hosts.answering["n2"] = refuse
    hosts.start(make_config("n1"))
    assert "n2, n3 do not respond (n2: this node is starting)" in await hosts.says["n1"].get()


@pytest.mark.parametrize(
    ("shards", "cluster_level", "words"),
    [
        (4, cluster_version.MAX_SUPPORTED + 1, "install the release that the other nodes run"),
        (4, cluster_version.MIN_SUPPORTED - 1, "install the release that the other nodes run"),
        (
            16,
            cluster_version.MAX_SUPPORTED,
            "the cluster has 4 shards, but n3 is configured for 16: set cluster.shards = 4",
        ),
    ],
)
def test_node_that_does_not_fit_into_its_cluster_ends(shards: int, cluster_level: int, words: str) -> None:
    """Waiting would not help."""

    @on_hosts
    async def test(hosts: Hosts) -> None:
        known = founded(make_config("n1"))
        known.level = cluster_level
        hosts.has("n1", known)
        with pytest.raises(WrongCluster) as refused:
            await hosts.start(make_config("n3", shards))
        assert words in refused.value.message

    test()


@on_hosts
async def test_empty_node_refuses_who_asks_for_another_cluster(hosts: Hosts) -> None:
    """So that it is not taken for one of theirs."""
    hosts.start(make_config("n1"))
    request = members_pb2.IntroduceRequest(message=message_pb2.Message(cluster_id="play", from_node="n2"))
    with pytest.raises(KvnodeError, match="n1 is configured for cluster unit, but .* for cluster play"):
        await hosts.answering["n1"](request)
