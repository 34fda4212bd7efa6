"""Wrappers for two load generators written in C: our grpcload, built on first use, and nghttp2's h2load.

grpcload counts only calls with grpc-status 0, but does not support streams. h2load supports them, but checks
only the HTTP status.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple


class Failed(Exception):
    """A measurement could not be completed."""


HERE = Path(__file__).resolve().parent
BINARY = HERE.parent / "build" / "grpcload"
WARM_UP_S = 0.3


def build_grpcload() -> Path:
    """Return the path of grpcload, compiling it if it is out of date. Exit with a hint if that fails."""
    source = HERE / "grpcload.c"
    if BINARY.exists() and BINARY.stat().st_mtime >= source.stat().st_mtime:
        return BINARY
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise SystemExit(
            "Cannot build the load generator: no C compiler found. "
            "On Debian, run apt-get install gcc libnghttp2-dev libssl-dev."
        )
    BINARY.parent.mkdir(exist_ok=True)
    completed = subprocess.run(
        [compiler, "-O2", "-o", BINARY, source, "-lnghttp2", "-lssl", "-lcrypto"],
        stderr=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        text=True,
    )
    if completed.returncode:
        hint = "On Debian, the load generator needs: apt-get install libnghttp2-dev libssl-dev\n"
        raise SystemExit(f"{hint}{source.name} does not compile:\n{completed.stderr}")
    return BINARY


def find_h2load() -> str:
    """Return the path of h2load, or exit with a hint on how to install it."""
    found = shutil.which("h2load")
    if found is None:
        raise SystemExit(
            "The tls and watch scenarios need h2load. "
            "On Debian, run apt-get install nghttp2-client, or skip them with --only."
        )
    return found


def grpcload(target: str, path: str, connections: int, in_flight: int, seconds: float) -> dict[str, Any]:
    """Run a closed loop of unary calls and return grpcload's report. Raise `Failed` if a call fails."""
    with tempfile.NamedTemporaryFile("w", suffix=".keys") as keys:
        keys.write("".join(f"0 bench/key-{number:08}\n" for number in range(1_000)))
        keys.flush()
        command: Sequence[Any] = [
            build_grpcload(),
            "-t",
            target,
            "-p",
            path,
            "-k",
            keys.name,
            "-c",
            connections,
            "-m",
            in_flight,
        ]
        output = _run([*command, "-s", seconds, "-w", WARM_UP_S], seconds)
    found: dict[str, Any] = json.loads(output)
    if found["bad"] or found["transport_errors"] or not found["good"]:
        raise Failed(f"calls of {path} failed: {output}")
    return found


def replay(options: Sequence[Any], seconds: float, seed: int) -> dict[str, Any]:
    """Run grpcload on a file of whole requests and return its report. Raise `Failed` if no call succeeds."""
    output = _run([build_grpcload(), "-b", *options, "-s", seconds, "-w", WARM_UP_S, "-r", seed], seconds)
    found: dict[str, Any] = json.loads(output)
    if not found["good"]:
        raise Failed(f"no call succeeded within {seconds} s: {output}")
    return found


class RequestCount(NamedTuple):
    """The number and rate of successful requests."""

    total: int
    per_second: float


def h2load(
    url: str, connections: int, in_flight: int, *, seconds: float | None = None, calls: int = 0
) -> RequestCount:
    """Send requests for `seconds`, or else `calls` requests. Raise `Failed` if a request fails."""
    with tempfile.NamedTemporaryFile(suffix=".body") as body:
        body.write(b"\0\0\0\0\x14" + b"k" * 20)  # one message of 20 bytes, not compressed
        body.flush()
        command: Sequence[Any] = [find_h2load(), "-c", connections, "-m", in_flight, "-d", body.name]
        amount = ["-D", f"{round(seconds * 1000)}ms"] if seconds else ["-n", calls]
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        output = _run([*command, *amount, *headers, url], seconds or 30)
    rate = re.search(r"finished in .*?, ([\d.]+) req/s", output)
    counted = re.search(r"(\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout", output)
    if rate is None or counted is None or counted[1] == "0" or any(int(counted[i]) for i in (2, 3, 4)):
        raise Failed(f"h2load {url}:\n{output}")
    return RequestCount(int(counted[1]), float(rate[1]))


def _run(command: Sequence[Any], seconds: float) -> str:
    """Run a load generator and return its output. Kill it if it runs 30 s longer than `seconds`."""
    argv = [str(argument) for argument in command]
    try:
        return subprocess.run(
            argv, stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + 30
        ).stdout
    except subprocess.TimeoutExpired:
        raise Failed(f"{' '.join(argv)} did not finish within {seconds + 30:.0f} s") from None
    except subprocess.CalledProcessError as error:
        raise Failed(str(error)) from None
