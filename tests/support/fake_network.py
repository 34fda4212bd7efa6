"""Runs SDK tests against a `FakeCluster` on the simulator's network and event loop, without sockets.

The SDK uses the virtual clock, so its timeouts are exact and cost no real time. A test that needs whole
nodes uses `on_simulated_cluster` instead.
"""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvclient import AsyncClient, parse_uri
from kvclient._backend import async_ as backend
from tests.sim.loop import SimulatedLoop, run
from tests.sim.network import LinkQuality, Network
from tests.sim.sdk_client import simulated_sdk
from tests.sim.wire import SimulatedChannel, SimulatedServer
from tests.support.fake_cluster import ConstantRandom, FakeCluster, FakeNode


def run_on_fake_network[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run `coroutine` as `asyncio.run` does, but in virtual time."""

    async def main(loop: SimulatedLoop) -> Result:
        network = Network(
            loop, loop.random("network"), quality=LinkQuality(spike_probability=0, reset_probability=1)
        )
        ports = itertools.count(7401)

        async def start(node: Any) -> None:
            node.port = node.port or next(ports)
            node.server = SimulatedServer(network)
            node.register(node.server)
            network.addresses[node.name] = node.address
            network.register(node.name, _no_peer_messages, server=node.server)

        async def stop(node: Any) -> None:
            if node.server is not None:
                server = node.server
                node.server = None
                network.unregister(node.name)
                await server.stop(0)

        def open_channel(address: str, *_: object) -> SimulatedChannel:
            return SimulatedChannel(network, network.endpoint("client"), "", address)

        world: Any = SimpleNamespace(loop=loop, network=network)
        with (
            simulated_sdk(world),
            patch.object(backend, "open_channel", open_channel),
            patch.multiple(FakeNode, start=start, stop=stop),
        ):
            return await coroutine

    return run(main, "virtual time")


def on_fake_network(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Make a coroutine function a test that runs in virtual time.

    A parameter `cluster` receives a running `FakeCluster`, and `kv` a client of it. Other parameters are
    pytest fixtures.
    """
    parameters = inspect.signature(test).parameters

    async def with_cluster(arguments: dict[str, Any]) -> None:
        async with AsyncExitStack() as stack:
            if "cluster" in parameters:
                arguments["cluster"] = await stack.enter_async_context(FakeCluster())
            if "kv" in parameters:
                client = AsyncClient(parse_uri(arguments["cluster"].uri), rng=ConstantRandom())
                arguments["kv"] = await stack.enter_async_context(client)
            await test(**arguments)

    @functools.wraps(test)
    def wrapper(**fixtures: Any) -> None:
        run_on_fake_network(with_cluster(fixtures))

    remaining = [parameter for name, parameter in parameters.items() if name not in ("cluster", "kv")]
    wrapper.__signature__ = inspect.Signature(remaining)  # type: ignore[attr-defined]
    return wrapper


async def _no_peer_messages(message: object) -> None:
    raise AssertionError(f"a fake node has no peers, but received {message!r}")
