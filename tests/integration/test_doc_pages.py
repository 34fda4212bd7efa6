"""Runs the commands of the pages in docs/ in a playground, and compares their output with the pages."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground, free_base_port
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster
from tests.support.doc_commands import Block, anchors, blocks, difference, inline_commands
from tests.support.etcd import etcd_program
from tests.support.programs import program
from tests.support.s3 import start_s3
from tests.support.source_files import ROOT

pytestmark = pytest.mark.any_transport

PAGES = pytest.mark.parametrize(
    "page",
    [ROOT / "docs" / f"{name}.md" for name in ("members", "security", "backup", "recovery")],
    ids=lambda page: page.stem,
)
PLAYGROUNDS = {"demo": 8, "again": 4}
"""The shard count of each playground, by directory name."""
NODES = 3
TIMEOUT_S = 120.0


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    """Provide the working directory for a page's commands, with playgrounds preconfigured on free ports."""
    clusters = [create_cluster(tmp_path / name, NODES, shards, None) for name, shards in PLAYGROUNDS.items()]
    try:
        yield tmp_path
    finally:
        with suppress(FileNotFoundError, ProcessLookupError):
            pid = int((tmp_path / "follow.pid").read_text())
            if Path(f"/proc/{pid}/cwd").resolve() == tmp_path.resolve():
                os.kill(pid, signal.SIGKILL)
        for cluster in clusters:
            if (cluster.directory / "cluster.json").exists():
                harness.print_logs(cluster)
                cluster.down(purge=True, timeout_s=5)


def run(commands: str, place: Path) -> tuple[int, str]:
    """Run commands in a shell that exits at the first failure, and return the exit code and all output."""
    own = {
        "HOME": str(place),
        "LC_ALL": "C.UTF-8",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    others = {name: value for name, value in os.environ.items() if not name.startswith(("KV", "XDG_"))}
    with subprocess.Popen(
        ["bash", "-ec", commands],
        cwd=place,
        env=others | own,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            printed, _ = shell.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(shell.pid, signal.SIGKILL)
            raise
    return shell.returncode, printed


def execute(block: Block, place: Path) -> None:
    """Run a block, and fail the test if its exit code or output differs from the page."""
    began = time.monotonic()
    exit_code, printed = run(block.commands, place)
    wrong = f"exit code {exit_code}, not {block.exit_code}" if exit_code != block.exit_code else ""
    if why := wrong or difference(block.expected, printed):
        pytest.fail(f"line {block.line}: {why}\n{block.commands}--- printed\n{printed}", pytrace=False)
    print(f"line {block.line}, {time.monotonic() - began:.1f} s")


@PAGES
def test_page_commands_produce_documented_output(page: Path, place: Path) -> None:
    for block in blocks(page.read_text()):
        assert not block.is_repeatable, "these pages must use `--wait` instead of `soon`"
        if block.place not in (*OTHER_STORES, "s3"):
            assert block.place == "playground"
            execute(block, place)


def test_object_store_commands_produce_documented_output(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program("age-keygen")
    with start_s3() as s3:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        for block in blocks((ROOT / "docs/backup.md").read_text()):
            if block.place == "s3":
                execute(block, place)


def test_etcd_page_commands_produce_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The page's first block starts a playground. Free ports replace the ones that the page shows."""
    program("curl")
    monkeypatch.setenv("PATH", f"{Path(etcd_program('etcdctl')).parent}:{os.environ['PATH']}")
    page = (ROOT / "docs/etcd.md").read_text().replace("port 7401", f"port {free_base_port(NODES)}")
    try:
        exit_code, printed = run(blocks(page)[0].commands, tmp_path)
        assert exit_code == 0, printed
        address = Playground(tmp_path / "play").etcd_endpoints[0]
        start, *others = blocks(page.replace("127.0.0.1:12401", address))
        assert not difference(start.expected, printed), printed
        for block in others:
            execute(block, tmp_path)
    finally:
        if (tmp_path / "play/cluster.json").exists():
            Playground(tmp_path / "play").down(purge=True, timeout_s=5)


OTHER_STORES = {
    "etcd": (
        "etcd --data-dir {place}/etcd --logger zap --log-level error --listen-peer-urls http://127.0.0.1:0 "
        "--listen-client-urls http://127.0.0.1:{port} --advertise-client-urls http://127.0.0.1:{port}",
        "export ETCDCTL_ENDPOINTS=127.0.0.1:{port}",
        "etcdctl put a 1; etcdctl put b ''; "
        "etcdctl put c 3 --lease $(etcdctl lease grant 500 | cut -d' ' -f2)",
    ),
    "redis": (
        "redis-server --bind 127.0.0.1 --port {port} --dir {place}",
        "export REDIS_URL=redis://127.0.0.1:{port}",
        'for words in "set a 1 ex 500" "set b \'\'" "lpush c 3"; '
        "do eval redis-cli -u $REDIS_URL $words; done",
    ),
}
"""For each store, the commands that start it, export its address, and fill it with keys."""


@pytest.mark.parametrize("store", OTHER_STORES)
def test_migration_recipe_imports_keys_from_other_store(
    store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test is skipped if the other store is not installed."""
    (block,) = (block for block in blocks((ROOT / "docs/backup.md").read_text()) if block.place == store)
    if store == "etcd":
        monkeypatch.setenv("PATH", f"{Path(etcd_program('etcd')).parent}:{os.environ['PATH']}")
    else:
        program("redis-server")
    with start_cluster(1) as cluster, harness.connect_sync(cluster) as kv:
        port = free_base_port(1)
        start, find, fill = (text.format(port=port, place=tmp_path) for text in OTHER_STORES[store])
        with harness.running(*start.split()):
            harness.until(lambda: run(f"{find}; {fill}", tmp_path)[0] == 0)
            execute(
                replace(block, commands=f"{find} KVCTL_ENDPOINTS={cluster.endpoints[0]}\n{block.commands}"),
                tmp_path,
            )
        found = [(item.key, item.value, item.ttl_remaining is not None) for item in kv.range(prefix="")]
    assert found == [(b"a", b"1", store == "redis"), (b"b", b"", False)]


@PAGES
def test_inline_commands_also_appear_in_executed_blocks(page: Path) -> None:
    """This ensures that commands mentioned in sentences and tables are tested too."""
    executed = " ".join(" ".join(block.commands.split()) for block in blocks(page.read_text()))
    for line, command in inline_commands(page.read_text(), ("kvctl", "kvnode")):
        assert command in executed, f"{page}:{line}: {command} is in the text but not in any executed block"


@PAGES
def test_page_links_point_to_existing_files_and_headings(page: Path) -> None:
    for target in re.findall(r"\]\((?!https://)([^)\s]+)\)", page.read_text()):
        path, _, anchor = target.partition("#")
        file = (page.parent / path) if path else page
        assert file.exists(), target
        assert not anchor or anchor in anchors(file.read_text()), target
