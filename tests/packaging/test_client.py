"""Tests the client wheel in a virtual environment that does not contain the server."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.packaging.stage import pure_wheel
from tests.support import harness
from tools import wheels

ABSENT = (
    "kvnode",
    "duckdb",
    "hdrhistogram",
    "jinja2",
    "lmdb",
    "markupsafe",
    "opentelemetry-sdk",
    "prometheus-client",
    "psutil",
    "pydantic",
    "starlette",
    "structlog",
    "uvicorn",
    "uvloop",
)
"""The distributions that only the server and kvctl need."""

ASYNCIO = """
import asyncio, sys
import kvclient

async def main():
    async with kvclient.connect(sys.argv[1]) as kv:
        await kv.put("greeting", "hello")
        txn = kv.txn().if_(kvclient.Key("greeting").value == "hello")
        sold = await txn.then(kvclient.Put("sold", "yes")).commit()
        await kv.put("clicks", "1", consistency="eventual")
        found = [item.key async for item in kv.range(prefix="", consistency="strong")]
        print((await kv.get("greeting")).text, sold.succeeded, b"sold" in found)

asyncio.run(main())
"""
THREADS = """
import sys
from concurrent.futures import ThreadPoolExecutor
import kvclient

with kvclient.connect_sync(sys.argv[1]) as kv, ThreadPoolExecutor(4) as threads:
    list(threads.map(lambda number: kv.put(f"threads/{number}", str(number)), range(20)))
    print(sum(int(item.value) for item in kv.range(prefix="threads/")))
"""
ALL_MODULES = """
import importlib, json, pkgutil, sys
import kvapi, kvclient, kvcommon, kvwire

failed = {}
for package in (kvapi, kvclient, kvcommon, kvwire):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        try:
            importlib.import_module(module.name)
        except ImportError as error:
            failed[module.name] = error.name
print(json.dumps(failed))
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the interpreter of a new environment with only the client wheel and its dependencies."""
    directory = tmp_path_factory.mktemp("client")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    python = directory / "venv" / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", python]
    subprocess.run(
        [*pip, "install", "--no-compile", "--constraint", wheels.CONSTRAINTS, pure_wheel("kvnode-client")],
        env=wheels.ENVIRONMENT,
        check=True,
    )
    return python


@pytest.mark.smoke
def test_client_environment_lacks_the_server_and_its_dependencies(python: Path) -> None:
    """The client needs little more than grpcio and protobuf."""
    script = (
        "import importlib.metadata as m, json; "
        "print(json.dumps([d.metadata['Name'] for d in m.distributions()]))"
    )
    found = {name.lower().replace("_", "-") for name in json.loads(_run(python, script))}
    assert "kvnode-client" in found
    assert not found.intersection(ABSENT)
    assert len(found) <= 12, sorted(found)


@pytest.mark.smoke
def test_client_modules_without_extras_can_all_be_imported(python: Path) -> None:
    """The exceptions are the adapters, typed values, the exporter of spans, and two modules for nodes."""
    failed = json.loads(_run(python, ALL_MODULES))
    assert {name: failed[name] for name in failed if not re.match(r"kvclient\.contrib\.[a-z]", name)} == {
        "kvcommon.otlp_json": "opentelemetry.sdk",
        "kvcommon.otel_sdk": "opentelemetry.sdk",
        "kvcommon.certificates": "cryptography",
        "kvclient._models": "pydantic",
    }


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
def test_client_with_asyncio_reads_what_it_wrote(python: Path, node: Playground, transport: str) -> None:
    """The script runs a put, a get, a transaction, an eventual write and a range."""
    assert _run(python, ASYNCIO, harness.uri(node, transport=transport)) == "hello True True\n"


def test_client_with_threads_reads_what_they_wrote(python: Path, node: Playground) -> None:
    """The threads share one client."""
    assert _run(python, THREADS, harness.uri(node)) == f"{sum(range(20))}\n"


@pytest.mark.parametrize("arguments", [(), ("get", "greeting"), ("--help",)])
def test_kvctl_without_cli_extra_prints_install_command(python: Path, arguments: tuple[str, ...]) -> None:
    """The wheel includes kvctl but not its dependencies, so kvctl prints one line instead of a traceback."""
    done = subprocess.run(
        [python.with_name("kvctl"), *arguments], env=_environment(), capture_output=True, text=True
    )
    assert done.returncode == 2
    advice = 'in a clone of the kvnode repository, run: pip install "./client[cli]"'
    assert done.stderr == f"error: kvctl needs typer, which is not installed; {advice}\n"
    assert done.stdout == ""


def _environment() -> dict[str, str]:
    """Return the environment without PYTHON variables, since PYTHONPATH would expose the checkout."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}


def _run(python: Path, script: str, *arguments: str) -> str:
    done = subprocess.run(
        [python, "-I", "-c", script, *arguments], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
