"""Tests the SDK and kvctl's remote commands in processes that lack what Windows lacks.

The workflow also runs this file on Windows itself, with KVTESTING_URL and without the conftest.py files. It
must therefore import neither the server nor the harness.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import kvclient
from tests.support.other_systems import environment_like

pytestmark = pytest.mark.any_transport
Kvctl = Callable[..., str]

APPLICATION = """
import asyncio, sys, kvclient

with kvclient.connect_sync() as kv, kv.lock("job"), kv.watch("key") as changes:
    kv.put("key", "blocking")
    assert changes.next(wait_timeout=60).key == b"key"

async def main():
    async with kvclient.connect() as kv, kv.lock("job"):
        print((await kv.get("key")).text)

asyncio.run(main())
"""
EVERY_MODULE = """
import importlib, pkgutil

for package in map(importlib.import_module, ("kvclient", "kvcommon", "kvctl", "kvtesting", "kvwire")):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.startswith(("kvclient.contrib.", "kvctl.locking.")):
            importlib.import_module(module.name)
"""


def python(*arguments: str, code: int = 0, **variables: str) -> str:
    """Run Python without POSIX, check its exit code, and return its output, or its errors if it fails."""
    environment = environment_like("windows") | variables
    done = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, timeout=120)
    assert done.returncode == code, done.stderr.decode(errors="replace")
    return (done.stderr if code else done.stdout).decode(errors="replace")


@pytest.fixture
def kvctl(kvnode_url: str) -> Kvctl:
    endpoints = ",".join(kvclient.parse_uri(kvnode_url).endpoints)
    return lambda *words, code=0: python("-m", "kvctl", "-e", endpoints, "-t", "60", *words, code=code)


def test_every_module_can_be_imported() -> None:
    python("-c", EVERY_MODULE)


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
def test_both_clients_work(kvnode_url: str, transport: str) -> None:
    url = f"{kvnode_url}?timeout=60&transport={transport}"
    assert python("-c", APPLICATION, KVCLIENT_URL=url).strip() == "blocking"


def test_keys_are_written_and_watched(kvctl: Kvctl, kv: kvclient.Client) -> None:
    key = f"{kv.prefix.decode()}greeting"
    kvctl("put", key, "hello")
    assert "hello" in kvctl("watch", key, "--snapshot", "--count", "1")


def test_failure_keeps_its_exit_code(kvctl: Kvctl, tmp_path: Path) -> None:
    assert "no such file" in kvctl("import", str(tmp_path / "missing"), code=2)


def test_export_replaces_a_file(kvctl: Kvctl, kv: kvclient.Client, tmp_path: Path) -> None:
    kv.put("key", "value")
    file = tmp_path / "keys.jsonl"
    file.write_text("old")
    kvctl("export", kv.prefix.decode(), str(file))
    assert list(tmp_path.iterdir()) == [file]
    assert "value" in file.read_text()


def test_backup_is_kept_in_a_directory(kvctl: Kvctl, tmp_path: Path) -> None:
    kvctl("backup", str(tmp_path), "--keep", "1")
    assert len(list(tmp_path.glob("*.kvb"))) == 1


def test_certificates_are_issued_and_renewed(tmp_path: Path) -> None:
    python("-m", "kvctl", "cert", "new", str(tmp_path / "orders"), "n1=127.0.0.1:7401")
    before = kvclient.Credentials.read(tmp_path / "orders" / "n1")
    python("-m", "kvctl", "cert", "renew", str(tmp_path / "orders"), "n1")
    assert kvclient.Credentials.read(tmp_path / "orders" / "n1") != before


def test_benchmark_runs_its_workers(kvctl: Kvctl, kv: kvclient.Client) -> None:
    load = "--operations 20 --keys 5 --warmup 0 --processes 1 --prefix"
    kvctl("bench", *load.split(), kv.prefix.decode())
    assert len(list(kv.range())) == 5


@pytest.mark.parametrize("words", ["lock job -- python", "cluster up", "demo"])
def test_command_that_controls_local_processes_names_the_alternative(tmp_path: Path, words: str) -> None:
    assert "WSL" in python("-m", "kvctl", "--dir", str(tmp_path), *words.split(), code=2)
    assert not list(tmp_path.iterdir())
