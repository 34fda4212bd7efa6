"""Tests that the README and the quick start work as written, and that new clusters have balanced leaders."""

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

README = (ROOT / "README.md").read_text()
PLAYGROUND, WITH_TLS = (ROOT / "docs/quickstart.md").read_text().split("## Run nodes with TLS")


def script_of(text: str) -> str:
    """Return the shell and Python blocks of a page as one shell script, with free ports for 7401 to 7403.

    The block that installs kvnode is left out, because tests/packaging runs it.
    """
    found = re.findall(r"^```(sh|python)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    script = "".join(
        code if language == "sh" else f"python - <<'END'\n{code}END\n"
        for language, code in found
        if "pip install" not in code
    )
    base_port = free_base_port(3)
    return re.sub(r"\b740([123])\b", lambda port: str(base_port + int(port[1]) - 1), script)


def run_in_playground(text: str, place: Path) -> str:
    """Run the blocks of a page that starts the playground `play`, and return their output."""
    try:
        exit_code, printed = run(script_of(text), place)
    finally:
        run("kvctl cluster down --dir play", place)
    assert exit_code == 0, printed
    return printed


def statements_of(explanation: str) -> set[str]:
    """Return the parts of an explanation without the trace id, the times and the nodes, which all vary."""
    words = re.sub(r"^\w+ +| \(usually .*?\)|[\d.,]+ (of [\d.,]+ )?m?s | on n\d", "", explanation)
    return {part.strip() for part in re.split(r"[:,;.]", words)}


def test_readme_examples_print_what_it_shows(tmp_path: Path, grpcurl: Path) -> None:
    response, explained = re.findall(r"^```text\n(.*?)^```$", README, re.DOTALL | re.MULTILINE)
    printed = run_in_playground(README, tmp_path)
    assert "\nsold\nThis process holds the lock" in printed
    assert f"\n{response}" in printed
    explanation = " ".join(printed.rpartition("ok  revision")[2].splitlines()[1:])
    assert statements_of(explained.splitlines()[-1]) <= statements_of(explanation), explanation
    assert re.search(r"waiting for fsync on n[23]", explanation)


def test_quick_start_works_in_its_order(tmp_path: Path, grpcurl: Path) -> None:
    printed = run_in_playground(PLAYGROUND, tmp_path)
    assert "\nsold\n" in printed
    assert "kvapi.v1.KV" in printed


def test_quick_start_cluster_with_certificates_runs_from_the_generated_files(tmp_path: Path) -> None:
    """The nodes start from the files that `kvctl cert new` wrote, without root or any copying."""
    commands = script_of(WITH_TLS)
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
