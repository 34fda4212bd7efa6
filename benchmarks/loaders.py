"""Builds and runs grpcload, a load generator in C that counts the unary calls with grpc-status 0."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any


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


def replay(options: Sequence[Any], seconds: float, seed: int, *, is_whole: bool = True) -> dict[str, Any]:
    """Run grpcload on a file of whole requests, or else of keys. Raise `Failed` if no call succeeds."""
    options = ["-b", *options] if is_whole else options
    output = _run([build_grpcload(), *options, "-s", seconds, "-w", WARM_UP_S, "-r", seed], seconds)
    found: dict[str, Any] = json.loads(output)
    if not found["good"]:
        raise Failed(f"no call succeeded within {seconds} s: {output}")
    return found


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
