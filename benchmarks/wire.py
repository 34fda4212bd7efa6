"""Compare kvwire with grpcio as a server, as a client, and with large messages.

Every server and client is a separate process of `--python` on uvloop, and grpcload drives the servers. The
transports alternate. Trust the ratios of the medians, because everything shares one machine. The exit code is
1 if a ratio misses its target.

Example:
    python -m benchmarks wire --rounds 2 --seconds 0.5
"""

from __future__ import annotations

import argparse
import json
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from statistics import median
from typing import Any, NamedTuple

from benchmarks import wire_peer
from benchmarks.loaders import Failed, grpcload
from benchmarks.measure import machine, verdict

DEFAULTS = {"rounds": 5, "seconds": 1.2}
TRANSPORTS = ("grpcio", "kvwire")
LEVELS = ((1, 1), (4, 8), (8, 128))
"""The number of connections, and the calls in flight on each."""
ECHOES = (("64 KB", 64 << 10, 8), ("1 MB", 1 << 20, 4))
"""The label, the message size in bytes, and the calls in flight."""
RATIOS_MIN = {
    "server, 32 in flight: calls/s": 8,
    "server, 1,024 in flight: calls/s": 8,
    "echo of 64 KB: MB/s": 1,
    "echo of 1 MB: MB/s": 1,
}
RATIOS_MAX = {"server, 1 in flight: p50 µs": 0.5, "client, 64 in flight: CPU µs": 0.2}


class Server(NamedTuple):
    """A running server process."""

    address: str
    pid: int

    def cpu_s(self) -> float:
        """Return the CPU time of all threads of the process, from the clock of clock_getcpuclockid(3)."""
        return time.clock_gettime(~self.pid << 3 | 2)


@contextmanager
def serving(python: Sequence[str], transport: str) -> Iterator[Server]:
    """Run a server for the duration of the block."""
    command = [*python, wire_peer.__file__, "serve", json.dumps({"transport": transport})]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not (address := process.stdout.readline().strip()):
                raise Failed(f"the {transport} server exited with code {process.wait()}")
            yield Server(address, process.pid)
        finally:
            process.kill()


def measure(
    python: Sequence[str], transport: str, servers: Mapping[str, Server], seconds: float
) -> Iterator[tuple[str, float]]:
    """Yield the name and the value of each figure of one round."""

    def call(server: Server, **settings: Any) -> dict[str, float]:
        settings |= {"transport": transport, "address": server.address, "seconds": seconds}
        command = [*python, wire_peer.__file__, "call", json.dumps(settings)]
        return json.loads(subprocess.check_output(command, timeout=seconds + 60))

    server = servers[transport]
    for connections, in_flight in LEVELS:
        before = server.cpu_s()
        found = grpcload(server.address, f"/{wire_peer.SERVICE}/Get", connections, in_flight, seconds)
        cpu_us = (server.cpu_s() - before) * 1e6 / found["total"]
        name = f"server, {connections * in_flight:,} in flight"
        yield f"{name}: calls/s", found["per_second"]
        yield f"{name}: p50 µs", found["p50_us"]
        yield f"{name}: CPU µs", cpu_us
    for in_flight in (1, 64):
        # Both clients call the faster server, so that the server does not limit them.
        found = call(servers["kvwire"], method="Get", size=20, in_flight=in_flight)
        yield f"client, {in_flight} in flight: p50 µs", found["p50_us"]
        yield f"client, {in_flight} in flight: CPU µs", found["cpu_us"]
    for label, size, in_flight in ECHOES:
        found = call(server, method="Echo", size=size, in_flight=in_flight)
        yield f"echo of {label}: MB/s", found["per_second"] * size / 1e6


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    print(f"{machine()}; grpcio {version('grpcio')}", flush=True)
    figures: dict[str, dict[str, list[float]]] = {}
    with serving(options.python, "grpcio") as grpcio, serving(options.python, "kvwire") as kvwire:
        servers = {"grpcio": grpcio, "kvwire": kvwire}
        for number in range(options.rounds):
            order = TRANSPORTS[:: -1 if number % 2 else 1]
            runs = [measure(options.python, transport, servers, options.seconds) for transport in order]
            # The two generators advance in turns, so both sides of a ratio are measured close together.
            for pair in zip(*runs, strict=True):
                for transport, (name, value) in zip(order, pair, strict=True):
                    figures.setdefault(name, {}).setdefault(transport, []).append(value)
    print("| Benchmark | grpcio | kvwire | Range of kvwire | Ratio |\n|---|---|---|---|---|")
    ratios = {}
    for name, values in figures.items():
        theirs, ours = (median(values[transport]) for transport in TRANSPORTS)
        ratios[name] = ours / theirs
        spread = f"{min(values['kvwire']):,.1f}–{max(values['kvwire']):,.1f}"
        print(f"| {name} | {theirs:,.1f} | {ours:,.1f} | {spread} | {ratios[name]:.2f} |")
    return verdict(
        {f"{name} is at least ×{bound}": ratios[name] >= bound for name, bound in RATIOS_MIN.items()}
        | {f"{name} is at most ×{bound}": ratios[name] <= bound for name, bound in RATIOS_MAX.items()}
    )
