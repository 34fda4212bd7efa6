"""Tests that the README's commands work as written, and that a new cluster starts with balanced leaders."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path

import pytest

from kvctl.playground.cluster import free_base_port
from kvctl.remote.probe import ClusterProbe
from tests.integration.test_doc_pages import run
from tests.integration.test_doctor import HOST_CHECKS
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.source_files import ROOT

pytestmark = pytest.mark.any_transport


def readme_commands(first_block: str, last_block: str) -> str:
    """Return the README's shell blocks, from the one containing `first_block` to the one with `last_block`.

    The ports 7401 to 7403 are replaced by free ones.
    """
    found = re.findall(r"^```(\w*)\n(.*?)^```$", (ROOT / "README.md").read_text(), re.DOTALL | re.MULTILINE)
    blocks = [text for language, text in found if not language]
    first, last = (
        next(i for i, text in enumerate(blocks) if words in text) for words in (first_block, last_block)
    )
    base_port = free_base_port(3)
    return re.sub(
        r"\b740([123])\b", lambda port: str(base_port + int(port[1]) - 1), "".join(blocks[first : last + 1])
    )


def test_readme_playground_commands_work_in_their_order(tmp_path: Path, grpcurl: Path) -> None:
    """The kvctl and grpcurl commands succeed in order. The test's own environment replaces `make setup`."""
    commands = readme_commands("kvctl cluster up", "grpcurl -plaintext").partition(
        "source .venv/bin/activate\n"
    )[2]
    try:
        exit_code, printed = run(commands, tmp_path)
    finally:
        run("kvctl cluster down --dir play", tmp_path)
    assert exit_code == 0, printed
    assert "kvapi.v1.KV" in printed


def test_readme_cluster_with_certificates_runs_from_the_generated_files(tmp_path: Path) -> None:
    """The nodes start from the files that `kvctl cert new` wrote, without root or any copying."""
    commands = readme_commands("kvctl cert new", "kvnode run --config orders/n1.toml")
    # The doctor also exits with 1 for a problem of the host, such as slow fsyncs caused by other tests.
    commands = re.sub(r"(?m)^kvnode doctor [^#\n]*", r"\g<0> -o json > doctor.json || [ $? = 1 ] ", commands)
    stop_nodes = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT"
    exit_code, printed = run(f"{stop_nodes}\n{commands}kvctl cert list orders", tmp_path)
    assert exit_code == 0, printed
    findings = json.loads((tmp_path / "doctor.json").read_text())["findings"]
    assert [
        finding
        for finding in findings
        if finding["severity"] == "problem" and finding["name"] not in HOST_CHECKS
    ] == []
    assert (tmp_path / "orders/data/n1/FORMAT").exists()


@pytest.mark.smoke
def test_new_cluster_starts_with_balanced_leaders() -> None:
    """The first elections spread the leaders. Rebalancing is off, so it cannot repair the result."""
    with start_cluster(settings=STABLE_LEADERS) as cluster:
        with ClusterProbe({node.name: node.address for node in cluster.nodes}) as probe:
            shards = probe.topology(["n1"], harness.REQUEST_TIMEOUT_S)["n1"].shards
        assert sorted(Counter(shard.leader for shard in shards).values()) == [2, 3, 3]
