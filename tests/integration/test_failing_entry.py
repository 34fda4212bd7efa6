"""Tests the recovery from a log entry that crashes every replica, as docs/backup.md describes it."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvclient import errors
from kvcommon.hashing import shard_of
from kvctl.playground.cluster import Playground, PlaygroundError
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster
from tests.support.restored import restore

pytestmark = pytest.mark.any_transport

SHARDS = 2
KEYS = {b"key/%d" % number: b"v" for number in range(20)}
LAUNCHER = """
import os, sys, xxhash
digest = xxhash.xxh3_64_intdigest
def digest_or_fail(data, *seed):
    if data[:5] == b"fatal" and b"secret" in data:
        {failure}
    return digest(data, *seed)
xxhash.xxh3_64_intdigest = digest_or_fail
import kvnode.__main__
sys.exit(kvnode.__main__.main())
"""
"""Runs a kvnode that fails when it adds one write to the state hash. This also works on compiled modules."""


def restart_and_find(cluster: Playground, event: str) -> str:
    """Restart the nodes that have died, as systemd does, until one has logged `event`. Return its entry."""
    for name in cluster.names:
        for line in (line for each in cluster.names for line in harness.log_lines(cluster, each)):
            if line["event"].startswith(event):
                return str(line["entry"])
        with suppress(PlaygroundError):
            cluster.start(name)
    return ""


@pytest.mark.parametrize(
    ("failure", "event"),
    [("raise RuntimeError('a bug')", "fatal error"), ("os.kill(os.getpid(), 9)", "an earlier run ended")],
    ids=["exception", "kill"],
)
def test_log_names_the_entry_and_a_salvage_recovers_all_acknowledged_writes(
    tmp_path: Path, failure: str, event: str
) -> None:
    kvnode = [sys.executable, "-c", LAUNCHER.format(failure=failure)]
    command = [*kvnode, "run", "--config", "{config}"]
    with start_cluster(directory=tmp_path, shards=SHARDS, command=command) as old:
        with harness.connect_sync(old) as kv:
            kv.put_many(KEYS)
            with pytest.raises(errors.KvError):
                kv.put("fatal", "secret", timeout=2)
        named = harness.until(lambda: restart_and_find(old, event), 90, "a log line that names the entry")
        old.kill_all(old.names)
    shard = shard_of(b"fatal", SHARDS)
    found = re.match(rf"entry (\d+) of shard {shard} \(term \d+, command put\)", named)
    assert found, named
    assert not any("secret" in node.log_path.read_text() for node in old.nodes)

    salvage = [*kvnode, "salvage", *(str(node.data_path) for node in old.nodes), "--yes", old.cluster_id]
    failed = subprocess.run(salvage, capture_output=True, timeout=90)
    assert (failed.returncode != 0, failed.stdout) == (True, b"")
    assert event != "fatal error" or found[0] in failed.stderr.decode()
    done = subprocess.run([*salvage, "--stop-before", f"{shard}:{found[1]}"], capture_output=True, timeout=90)
    assert f"The salvage stopped before {found[0]}" in done.stderr.decode()
    (tmp_path / "salvaged").write_bytes(done.stdout)
    new = create_cluster(tmp_path / "new", 1, SHARDS, None, command=command)
    restore(tmp_path / "salvaged", new)
    with new, harness.connect_sync(new) as kv:
        assert {item.key: item.value for item in kv.range(prefix="")} == KEYS
