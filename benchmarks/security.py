"""What mutual TLS and permissions cost: two clusters, loaded in turns; then a storm of handshakes beside a steady caller.

    python benchmarks/security.py [--rounds 21]

Callers make plain gRPC calls through kvwire, each to its key's leader, as a user who may write one prefix. They share the cores
with the nodes, so the nodes' processor time for an operation is told, too.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any

import uvloop
from measure import (
    cluster,
    end_cleanly,
    kvctl,
    machine,
    p99_ms,
    steady_puts,
    summary,
    tail_within,
    usage,
    verdict,
)
from systems import KEYS, SETTLED_S

import kvclient
from kvapi.v1 import kv_pb2
from kvclient._backend.channels import OPTIONS
from kvcommon.credentials import PLAIN, Credentials
from kvcommon.transport import async_channel
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground, free_base_port

CALLERS = 32
BURST_S = 0.7
STORM = 2_000
STORM_S = 300.0
RATE = 300


async def burst(playground: Playground, credentials: Credentials, method: str) -> tuple[float, float]:
    """Operations a second, and the nodes' microseconds for each."""
    async with AsyncExitStack() as stack:
        kv = await stack.enter_async_context(kvclient.connect(playground.uri, credentials=credentials))
        channels = {
            one: await stack.enter_async_context(async_channel("kvwire", one, (), credentials))
            for one in playground.endpoints
        }
        calls = [
            channels[(await kv.locate(key)).leader].unary_unary(f"/kvapi.v1.KV/{method}")
            for key in KEYS[:CALLERS]
        ]
        await asyncio.gather(
            *(one.channel_ready() for one in channels.values())
        )  # (Handshakes are the storm's subject.)
        count, before, until = 0, usage(playground), time.monotonic() + BURST_S

        async def caller(number: int) -> None:
            nonlocal count
            request = kv_pb2.PutRequest(
                key=KEYS[number], value=bytes(64 * (method == "Put"))
            ).SerializeToString()
            while time.monotonic() < until:
                await calls[number](request)
                count += 1

        await asyncio.gather(*map(caller, range(CALLERS)))
        return count / BURST_S, sum(usage(playground).cores_since(before).values()) * BURST_S / count * 1e6


def stand_aside() -> None:
    """This process stands for other hosts: it gets only the processor time that is left. (Linux shares that by sessions
    first.)"""
    os.setsid()
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text("19")
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    gc.disable()


def compute(seconds: float) -> None:
    """Takes the processor as the storm's clients do, and connects to nobody."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def storm(
    address: str, credentials: Credentials, clients: int, options: Sequence[tuple[str, Any]]
) -> tuple[int, float]:
    """So many clients begin at once, and make a call; how many were served, after how many seconds. Then they leave."""

    async def connect_all() -> tuple[int, float]:
        channels = [async_channel("kvwire", address, options, credentials) for _ in range(clients)]
        began = time.monotonic()
        calls = (
            one.unary_unary("/kvapi.v1.Access/WhoAmI")(b"", wait_for_ready=True, timeout=STORM_S)
            for one in channels
        )
        served = sum(isinstance(one, bytes) for one in await asyncio.gather(*calls, return_exceptions=True))
        seconds = time.monotonic() - began
        await asyncio.gather(*(one.close() for one in channels))
        return served, seconds

    return uvloop.run(connect_all())


async def measure(plain: Playground, secure: Playground, user: Credentials, rounds: int) -> dict[str, bool]:
    """Prints the figures; which bounds hold."""
    claims = {}
    for method in ("Put", "Get"):
        pairs = [
            (await burst(plain, PLAIN, method), await burst(secure, user, method)) for _ in range(rounds)
        ]
        for name, side in zip(("plain", "TLS"), zip(*pairs, strict=True), strict=True):
            print(
                f"strong {method}, {name}: {median(one[0] for one in side):,.0f}/s, {median(one[1] for one in side):.0f} µs"
            )
        ratios = [ours[0] / theirs[0] for theirs, ours in pairs]
        print(summary("  TLS / plain", ratios, ""), flush=True)
        claims[f"{method} with TLS has {median(ratios):.0%} of the throughput, at least 85 %"] = (
            median(ratios) >= 0.85
        )
    plain.down()
    return claims | await storms(secure, user)


async def storms(secure: Playground, user: Credentials) -> dict[str, bool]:
    """The clients take a core of this machine, which callers feel whatever the node does: so that is what quiet means here."""
    claims = {}
    async with kvclient.connect(secure.uri, credentials=user) as kv:
        with ProcessPoolExecutor(1, get_context("spawn"), stand_aside) as pool:
            aside = partial(asyncio.get_running_loop().run_in_executor, pool)
            await aside(storm, secure.endpoints[0], user, 1, ())
            for name, options in (("gRPC's", ()), ("the SDK's", OPTIONS)):
                await asyncio.sleep(SETTLED_S)
                alone = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(15)), RATE)
                print(f"with nothing beside them, the puts' p99 is {p99_ms(alone):.1f} ms")
                quiet = await steady_puts(kv, aside(compute, 20), RATE)
                stormy = await steady_puts(
                    kv, raging := aside(storm, secure.endpoints[0], user, STORM, options), RATE
                )
                await asyncio.sleep(SETTLED_S)
                quiet += await steady_puts(
                    kv, aside(compute, 20), RATE
                )  # Before and after: the machine's speed drifts.
                served, seconds = raging.result()
                claims[
                    f"{served:,} of {STORM:,} clients with {name} time-outs are in after {seconds:.0f} s"
                ] = served == STORM
                claims |= tail_within(f"in the storm with {name}", stormy[: int(seconds * RATE)], 2, quiet)
    return claims


def main() -> int:
    """Run it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=21)
    rounds = parser.parse_args().rounds
    end_cleanly()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(machine())
    with tempfile.TemporaryDirectory() as place, cluster() as plain:
        authority = CertificateAuthority.create(Path(place, "certificates"))
        secure = Playground.create(
            Path(place, "cluster"), 3, free_base_port(3), settings={"security.credentials": "tls"}
        )
        for node in secure.nodes:
            node.config_path.with_name("tls").symlink_to(authority.issue("node", node.name))
        os.environ["KVCLIENT_CREDENTIALS"] = str(authority.directory / "admin")
        with secure:
            kvctl(secure, "role", "set", "bench", "--write", "bench/")
            kvctl(secure, "user", "set", "bench", "bench")
            time.sleep(SETTLED_S)
            return verdict(
                uvloop.run(measure(plain, secure, Credentials.read(authority.issue("user", "bench")), rounds))
            )


if __name__ == "__main__":
    sys.exit(main())
