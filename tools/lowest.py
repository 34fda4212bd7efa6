"""Runs tests with the lowest version of every dependency that the two pyproject.toml allow.

    python tools/lowest.py            # all unit, component and directed tests, and a served cluster
    python tools/lowest.py --quick    # of those, the tests of what touches dependencies: `make test-slow` runs them

Owns `.venv-lowest`. A lower bound that nobody tries is a guess: this is what makes it a promise. Needs the network once.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tools import wheels

ROOT = wheels.ROOT
ENVIRONMENT = ROOT / ".venv-lowest"
CONSTRAINTS = ROOT / "constraints-lowest.txt"
"""The versions of what comes along, `make upgrade` writes them: only a change here changes what is installed."""
TEST_TOOLS = (
    "anyio",
    "pytest",
    "pytest-asyncio",
    "pytest-timeout",
    "pytest-xdist",
    "hypothesis",
    "pyyaml",
    "ruff",
    "trustme",
)
SERVE, TXN, TRACE = (
    f"tests/integration/test_{name}.py" for name in ("serve", "transactions", "trace_commands")
)
ALL = ("tests/unit", "tests/component", "tests/sim/directed", SERVE, TXN, TRACE)
QUICK = (
    SERVE,  # all of it together, in processes with uvloop
    f"{TXN}::test_txn_over_shards_takes_the_branch_that_its_comparisons_say",
    f"{TRACE}::test_traces_of_all_operations_are_explained_by_their_stages",
    "tests/unit/config/test_settings.py",  # pydantic
    "tests/unit/api",  # grpcio, protobuf
    "tests/sim/directed/api",
    "tests/unit/security/test_certificates.py",  # cryptography
    "tests/unit/kvclient/test_hashing.py",
    *(
        f"tests/component/kvclient/test_{name}.py"
        for name in ("client", "failures", "package", "tracing", "transport")
    ),
    # psutil, typer, rich, prometheus-client
    *(f"tests/component/kvctl/test_{name}.py" for name in ("process", "stats", "usage_errors")),
    *(f"tests/unit/kvctl/bench/test_{name}.py" for name in ("results", "runner")),  # hdrhistogram
    "tests/component/kvctl/bench/test_worker.py",  # OpenTelemetry's SDK
    *(f"tests/unit/kvctl/traces/test_{name}.py" for name in ("store", "waterfall")),  # duckdb, rich
    *(f"tests/unit/observability/test_{name}.py" for name in ("logging", "recorder", "tracing")),
    "tests/sim/directed/observe/test_metrics.py",
    "tests/component/observability/test_metrics_server.py",
    "tests/component/runtime/test_grpc_transport.py",
    *(
        f"tests/unit/storage/test_{name}.py" for name in ("records", "snapshot", "store", "table")
    ),  # google-crc32c, lmdb
)
"""What is tested, and the dependencies that it is about."""


def main(arguments: list[str]) -> int:
    """Install, run, and return pytest's exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args(arguments)
    python = environment()
    tests = QUICK if options.quick else ALL
    path = os.pathsep.join(
        [os.environ["PATH"], str(Path(sys.executable).parent)]
    )  # `make setup` installs grpcurl there.
    command: list[str | Path] = [python, "-m", "pytest", "-q", "-n", "2", "--dist", "loadfile", *tests]
    return subprocess.run(command, cwd=ROOT, env=os.environ | {"PATH": path}).returncode


def environment() -> Path:
    """Its interpreter. The environment is made anew when a bound changed; who comes while another process does that waits."""
    wanted = pins()
    python = ENVIRONMENT / "bin" / "python"
    stamp = ENVIRONMENT / ".pins"
    content = "\n".join([*wanted, CONSTRAINTS.read_text()])
    (ROOT / "build").mkdir(exist_ok=True)
    with (ROOT / "build" / "lowest.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (stamp.exists() and stamp.read_text() == content):
            subprocess.run(
                [sys.executable, "-m", "venv", "--clear", "--without-pip", ENVIRONMENT], check=True
            )
            pip: list[str | Path] = [
                sys.executable,
                "-m",
                "pip",
                "--quiet",
                "--disable-pip-version-check",
                "--python",
                python,
            ]
            install = [*pip, "install", "--no-compile", "--constraint", CONSTRAINTS, *wanted]
            subprocess.run(install, env=wheels.ENVIRONMENT, check=True)
            next(ENVIRONMENT.glob("lib/*/site-packages")).joinpath("kvnode.pth").write_text(
                f"{ROOT}\n{ROOT / 'client'}\n"
            )
            stamp.write_text(content)
    return python


def pins() -> list[str]:
    """What runs in its lowest version, and what tests as pyproject.toml has it."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["dev"]
    needed = [tool for tool in tools if re.split(r"[<>=\[]", tool)[0] in TEST_TOOLS]
    return sorted({*map(lowest, wheels.requirements("kvnode", "kvnode-client[cli]")), *needed})


def lowest(requirement: str) -> str:
    """ "name>=bound,..." as "name==bound"."""
    match = re.match(r"([A-Za-z0-9-]+)>=([0-9.]+)", requirement)
    if match is None:
        sys.exit(f"lowest: {requirement} has no lower bound")
    return f"{match[1]}=={match[2]}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
