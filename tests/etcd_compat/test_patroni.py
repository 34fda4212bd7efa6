"""Runs Patroni with two PostgreSQL servers on a keyspace, through the JSON gateway."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground, free_base_port
from tests.etcd_compat.programs import TIMEOUT_S, background, disturb, install
from tests.support import harness


@pytest.fixture
def directory() -> Iterator[Path]:
    """Provide a directory for PostgreSQL, which refuses to run as root."""
    with tempfile.TemporaryDirectory(prefix="kvnode-patroni-") as name:
        if os.getuid() == 0:
            shutil.chown(name, "postgres")
        yield Path(name)


def configure(directory: Path, name: str, port: int, hosts: list[str], postgresql: Path) -> Path:
    """Write a member's configuration. PostgreSQL listens on `port`, and Patroni on the next one."""
    settings = {
        "scope": "test",
        "name": name,
        "restapi": dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{port + 1}"),
        "etcd3": {"hosts": hosts},
        "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 2}, "initdb": ["no-sync", {"auth": "trust"}]},
        "postgresql": {
            **dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{port}"),
            "data_dir": str(directory / name),
            "bin_dir": str(postgresql),
            "pgpass": str(directory / f"{name}.pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "copy"}},
            "parameters": {"unix_socket_directories": str(directory), "fsync": "off"},
            "basebackup": [{"checkpoint": "fast"}, "no-sync"],
        },
        "watchdog": {"mode": "off"},
    }
    (path := directory / f"{name}.yml").write_text(json.dumps(settings))
    return path


def test_patroni_keeps_its_primary_during_faults_and_then_fails_over(
    served: Playground, directory: Path
) -> None:
    postgresql = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if postgresql is None:
        pytest.skip("PostgreSQL is not installed: apt-get install postgresql")
    # The user postgres may be unable to read the interpreter that runs the tests.
    programs = install(directory / "venv", "patroni[etcd3,psycopg3]==4.1.5", python="/usr/bin/python3")
    user = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
    first = free_base_port(4)
    second = first + 2

    def sql(port: int, statement: str) -> str:
        command = [
            postgresql / "psql",
            "-h",
            "127.0.0.1",
            "-p",
            str(port),
            "-U",
            "postgres",
            "-Atc",
            statement,
        ]
        return subprocess.run(command, capture_output=True, text=True).stdout.strip()

    def insert() -> None:
        assert sql(first, "insert into t values (1); select pg_sleep(0.2)") == "INSERT 0 1"

    with ExitStack() as stack:
        members = []
        for name, port, is_replica in (("p1", first, "f"), ("p2", second, "t")):
            config = configure(directory, name, port, served.etcd_endpoints, postgresql)
            log = directory / f"{name}.log"
            stack.callback(lambda log=log: print(log.read_text()[-3_000:]))
            members.append(stack.enter_context(background(log, programs / "patroni", config, **user)))
            harness.until(lambda p=port, r=is_replica: sql(p, "select pg_is_in_recovery()") == r, TIMEOUT_S)
        sql(first, "create table t (n int)")
        disturb(served, directory, insert)
        rows = sql(first, "select count(*) from t")
        harness.until(lambda: sql(second, "select count(*) from t") == rows, TIMEOUT_S)
        assert "demot" not in (directory / "p1.log").read_text().lower()
        members[0].kill()
        os.kill(int((directory / "p1/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        harness.until(lambda: sql(second, "insert into t values (2)") == "INSERT 0 1", TIMEOUT_S)
