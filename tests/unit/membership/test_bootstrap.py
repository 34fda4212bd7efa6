"""Tests of how empty nodes bootstrap a new cluster or wait to join one, in virtual time."""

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
from tests.support.cluster_map import GENERATION, bootstrap_map

MEMBERS = {name: f"10.0.0.{name[1]}:7401" for name in ("n1", "n2", "n3")}
LONG: float = 60.0
"""Virtual seconds in which a node polls its peers more than a hundred times."""


def make_config(name: str, shards: int = 4, cluster_id: str = "unit") -> Config:
    """Return the configuration of one node of a three-node cluster."""
    return Config(
        security=Security(allow_insecure=True),
        node=NodeConfig(name=name, listen=MEMBERS[name], data_dir="nowhere"),
        cluster=Cluster(id=cluster_id, shards=shards, replication_factor=3, members=MEMBERS),
    )


class Hosts:
    """A fake network of empty nodes and established members, which also serves as their transport."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {}
        """The request handler of each running node. Calls to other nodes are refused."""
        self.founded = 0
        self.wait_reasons: dict[str, asyncio.Queue[str]] = {name: asyncio.Queue() for name in MEMBERS}
        """The messages in which each node reports what it is waiting for."""

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        """Deliver a serialized copy of the request and return a copy of the response."""
        if to not in self.handlers:
            raise PeerUnreachable(f"{to} refused", refused=True)
        answer = await self.handlers[to](type(request).FromString(request.SerializeToString()))
        return type(answer).FromString(answer.SerializeToString())

    def _new_generation(self) -> int:
        self.founded += 1
        return GENERATION

    def start(self, config: Config) -> asyncio.Task[ClusterMap]:
        """Start an empty node with the directory uid that `bootstrap_map` expects."""
        name = config.node.name
        transport: Any = self
        bootstrapper = Bootstrapper(
            config,
            f"{name}-disk1",
            transport,
            self.loop,
            self._new_generation,
            self.wait_reasons[name].put_nowait,
        )
        self.handlers[name] = bootstrapper.handle
        return self.loop.create_task(bootstrapper.run(), name=name)

    def set_member(self, name: str, cluster_map: ClusterMap, cluster_id: str = "unit") -> None:
        """Make `name` an established member that responds with `cluster_map`."""

        async def respond(request: members_pb2.JoinRequest) -> members_pb2.JoinResponse:
            return members_pb2.JoinResponse(
                message=message_pb2.Message(cluster_id=cluster_id), map=cluster_map
            )

        self.handlers[name] = respond


def on_hosts(test: Callable[[Hosts], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time with a new `Hosts`."""

    @functools.wraps(test)
    def in_virtual_time() -> None:
        async def main(loop: SimulatedLoop) -> None:
            await test(Hosts(loop))

        run(main, 1, until=600.0)

    del in_virtual_time.__wrapped__
    return in_virtual_time


def without(name: str, epoch: int = 5) -> ClusterMap:
    """Return the map of a cluster that never had member `name`."""
    cluster_map = bootstrap_map(make_config("n1"), [each for each in MEMBERS if each != name])
    cluster_map.epoch = epoch
    return cluster_map


@on_hosts
async def test_empty_nodes_bootstrap_exactly_one_cluster(hosts: Hosts) -> None:
    """The node with the lowest name creates the map, and the others fetch it from that node."""
    starting = {name: hosts.start(make_config(name)) for name in ("n3", "n2", "n1")}
    first = await starting["n1"]
    assert first == bootstrap_map(make_config("n1"))
    assert not starting["n2"].done()
    assert not starting["n3"].done()
    hosts.set_member("n1", first)
    assert [await starting["n2"], await starting["n3"]] == [first, first]
    assert hosts.founded == 1


@on_hosts
async def test_empty_nodes_wait_while_a_peer_is_unreachable(hosts: Hosts) -> None:
    """The unreachable peer might have the data of an existing cluster."""
    starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
    reason = await hosts.wait_reasons["n1"].get()
    assert (
        "n3 does not respond (n3: connection refused). Start n3. If the cluster is not new, start the nodes"
        in reason
    )
    await asyncio.sleep(LONG)
    assert not any(each.done() for each in starting)
    assert hosts.wait_reasons["n1"].empty(), "the reason must be reported only once"
    hosts.start(make_config("n3"))
    assert await starting[0] == bootstrap_map(make_config("n1"))


@on_hosts
async def test_empty_nodes_do_not_bootstrap_if_a_peer_knows_the_cluster(hosts: Hosts) -> None:
    """Two nodes that lost their disks form a majority, but must not decide anything (invariant 51)."""
    before = bootstrap_map(make_config("n1"))
    for member in before.members[:2]:
        member.uid = "lost"
    hosts.set_member("n3", before)
    starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
    for name in ("n1", "n2"):
        assert (await hosts.wait_reasons[name].get()).endswith(
            f"If the old directory is lost, run: kvctl node replace {name}"
        )
    await asyncio.sleep(LONG)
    assert not any(each.done() for each in starting)
    assert hosts.founded == 0


def with_seed(name: str) -> Config:
    """Return a configuration in which n1 and n2 bootstrap the cluster, and n3 is added later."""
    members = {each: MEMBERS[each] for each in ("n1", "n2")}
    return Config(
        security=Security(allow_insecure=True),
        node=NodeConfig(name=name, listen=MEMBERS[name], data_dir="nowhere"),
        cluster=Cluster(id="unit", shards=4, members=members, seeds={"n3": MEMBERS["n3"]}),
    )


@on_hosts
async def test_bootstrap_waits_for_a_seed_but_does_not_make_it_a_member(hosts: Hosts) -> None:
    starting = [hosts.start(with_seed(name)) for name in ("n1", "n2")]
    assert "n3 does not respond" in await hosts.wait_reasons["n1"].get()
    seed = hosts.start(with_seed("n3"))
    first = await starting[0]
    assert [member.name for member in first.members] == ["n1", "n2"]
    hosts.set_member("n1", first)
    await asyncio.sleep(LONG)
    assert not seed.done()
    assert hosts.founded == 1


@on_hosts
async def test_empty_node_cannot_answer_for_another_one(hosts: Hosts) -> None:
    """With a stale DNS record, the address of the node that has the data can lead to an empty node."""
    for name in ("n1", "n2"):
        hosts.start(with_seed(name))
    hosts.handlers["n3"] = hosts.handlers["n2"]
    await asyncio.sleep(LONG)
    assert hosts.founded == 0
    assert "n2 responds at its address" in await hosts.wait_reasons["n1"].get()


@on_hosts
async def test_seed_prevents_a_bootstrap_even_if_the_first_member_does_not_list_it(hosts: Hosts) -> None:
    first = with_seed("n1")
    hosts.start(first.model_copy(update={"cluster": first.cluster.model_copy(update={"seeds": {}})}))
    hosts.start(with_seed("n2"))
    await asyncio.sleep(LONG)
    assert hosts.founded == 0
    assert "n2 has different cluster settings" in await hosts.wait_reasons["n1"].get()


@on_hosts
async def test_members_that_all_lost_their_disks_do_not_bootstrap_if_a_seed_has_data(hosts: Hosts) -> None:
    before = bootstrap_map(make_config("n1"))
    for member in before.members[:2]:
        member.uid = "lost"
    hosts.set_member("n3", before)
    for name in ("n1", "n2"):
        hosts.start(with_seed(name))
    await asyncio.sleep(LONG)
    assert hosts.founded == 0


@on_hosts
async def test_unknown_node_waits_to_be_added(hosts: Hosts) -> None:
    """The node prints the command that adds it, and joins as soon as one member has the newer map."""
    hosts.set_member("n1", without("n3"))
    starting = hosts.start(make_config("n3"))
    assert (await hosts.wait_reasons["n3"].get()).endswith("kvctl node add n3=10.0.0.3:7401")
    assert not starting.done()
    added = successor(without("n3"))
    added.members.add(name="n3", address=MEMBERS["n3"], uid="n3-disk1")
    hosts.set_member("n2", added)
    assert await starting == added


@on_hosts
async def test_invited_node_waits_until_it_is_admitted(hosts: Hosts) -> None:
    """The cluster expects the node but does not know its uid yet, so no replacement is suggested."""
    invited = without("n3")
    invited.members.add(name="n3", address=MEMBERS["n3"])
    hosts.set_member("n1", invited)
    starting = hosts.start(make_config("n3"))
    assert "replace" not in await hosts.wait_reasons["n3"].get()
    admitted = successor(invited)
    admitted.members[-1].uid = "n3-disk1"
    hosts.set_member("n1", admitted)
    assert await starting == admitted


@on_hosts
async def test_nodes_with_different_settings_do_not_bootstrap(hosts: Hosts) -> None:
    """Each node reports the other's settings and its own."""
    starting = [hosts.start(make_config(name, shards)) for name, shards in (("n1", 4), ("n2", 4), ("n3", 16))]
    for name, other, theirs, ours in (("n1", "n3", 16, 4), ("n3", "n1", 4, 16)):
        reason = await hosts.wait_reasons[name].get()
        assert reason.startswith(f"{other} has different cluster settings")
        assert reason.index(f"{theirs} shards") < reason.index(f"{ours} shards")
    await asyncio.sleep(LONG)
    assert not any(each.done() for each in starting)


@pytest.mark.parametrize("has_data", [False, True])
def test_node_of_another_cluster_counts_as_unreachable(has_data: bool) -> None:

    @on_hosts
    async def test(hosts: Hosts) -> None:
        starting = [hosts.start(make_config(name)) for name in ("n1", "n2")]
        if has_data:
            hosts.set_member("n3", bootstrap_map(make_config("n1")), "play")
        else:
            hosts.start(make_config("n3", cluster_id="play"))
        assert "n3 does not respond (n3: " in (reason := await hosts.wait_reasons["n1"].get())
        assert "cluster play" in reason
        assert not any(each.done() for each in starting)

    test()


@on_hosts
async def test_wait_reason_quotes_the_peers_error(hosts: Hosts) -> None:

    async def refuse(request: Any) -> Any:
        raise Unavailable("this node is starting")

    hosts.handlers["n2"] = refuse
    hosts.start(make_config("n1"))
    assert "n2, n3 do not respond (n2: this node is starting)" in await hosts.wait_reasons["n1"].get()


@pytest.mark.parametrize(
    ("version", "words"),
    [
        (cluster_version.MAX_SUPPORTED + 1, "install the release that the other nodes run"),
        (cluster_version.MIN_SUPPORTED - 1, "the other nodes run, and empty this node's data directory"),
    ],
)
def test_node_that_is_incompatible_with_the_cluster_fails_instead_of_waiting(
    version: int, words: str
) -> None:

    @on_hosts
    async def test(hosts: Hosts) -> None:
        known = bootstrap_map(make_config("n1"))
        known.level = version
        hosts.set_member("n1", known)
        with pytest.raises(WrongCluster) as refused:
            await hosts.start(make_config("n3"))
        assert words in refused.value.message

    test()


@on_hosts
async def test_joining_node_takes_the_number_of_shards_from_the_cluster(hosts: Hosts) -> None:
    hosts.set_member("n1", bootstrap_map(make_config("n1", shards=4)))
    assert len((await hosts.start(make_config("n3", shards=16))).shards) == 4


@on_hosts
async def test_nodes_must_agree_on_the_resulting_number_of_shards(hosts: Hosts) -> None:
    """The automatic number agrees with the same number when it is set explicitly."""
    first = hosts.start(make_config("n1", shards=0))
    hosts.start(make_config("n2", shards=1))
    hosts.start(make_config("n3", shards=8))
    assert "n3 has different cluster settings" in await hosts.wait_reasons["n1"].get()
    hosts.start(make_config("n3", shards=0))
    assert len((await first).shards) == 1


@on_hosts
async def test_empty_node_rejects_introduction_from_another_cluster(hosts: Hosts) -> None:
    hosts.start(make_config("n1"))
    request = members_pb2.JoinRequest(message=message_pb2.Message(cluster_id="play", from_node="n2"))
    with pytest.raises(KvnodeError, match=r"n1 is configured for cluster unit, but .* for cluster play"):
        await hosts.handlers["n1"](request)


@on_hosts
async def test_empty_nodes_of_incompatible_builds_do_not_bootstrap(hosts: Hosts) -> None:
    for name in ("n1", "n2", "n3"):
        hosts.start(make_config(name))
    respond = hosts.handlers["n3"]

    async def respond_as_another_build(request: members_pb2.JoinRequest) -> Any:
        response = await respond(request)
        response.message.rules_digest += 1
        return response

    hosts.handlers["n3"] = respond_as_another_build
    assert "n3 and n1 run different builds" in await hosts.wait_reasons["n1"].get()
    assert hosts.founded == 0
