"""Runs every command in docs/operations/ and compares its output with the pages."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from kvnode.process.reload import RELOADABLE
from tests.support.doc_commands import Block, PageError, anchors, blocks, difference, inline_commands
from tests.support.source_files import ROOT
from tests.systemd.sandbox.machine import Machine
from tests.systemd.sandbox.network import Network
from tests.systemd.workstation import Host, Workstation

GUIDE = ROOT / "docs" / "operations"
INDEX = GUIDE / "index.md"
PAGES = [GUIDE / name for name in re.findall(r"^\| \[.*?\]\((.*?)\)", INDEX.read_text(), re.MULTILINE)]
"""The pages in the table of the index, which is the order in which their commands run."""
ALERTS = ROOT / "monitoring" / "prometheus" / "alerts.yml"
WORKSTATION = "workstation"
HOSTS = ("kv1", "kv2", "kv3", "kv4")
ADDED_HOSTS = tuple(f"kv{number}" for number in range(5, 11))
"""The hosts by which the cluster grows. Their commands all come from the workstation."""
BLOCKS = [(page, block) for page in PAGES for block in blocks(page.read_text())]
OWN_PROGRAMS = ("kvctl", "kvnode")
RETRY_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.1
QUICK = """
[Unit]
StartLimitBurst=3
[Service]
RestartSec=100ms
"""
"""A drop-in for all hosts that restarts a crashed node sooner and ends a crash loop sooner.

Manual starts also count toward the limit. The output that the page shows is unaffected.
"""


def section_of(page: Path, block: Block) -> str:
    return f"{page.stem}: {block.section}" if block.section else page.stem


class Walkthrough:
    """Runs each block of the pages once, in order, on empty hosts at 10.0.0.1 to 10.0.0.10."""

    def __init__(self, places: dict[str, Host | Workstation]) -> None:
        self._places = places
        self._remaining = list(BLOCKS)
        self._failed = ""

    def run_through(self, section: str) -> None:
        """Run the remaining blocks up to the end of `section`, since each section depends on earlier ones."""
        if self._failed:
            pytest.fail(f"not reached: {self._failed} failed", pytrace=False)
        last = max(
            (number for number, step in enumerate(self._remaining) if section_of(*step) == section),
            default=-1,
        )
        steps = self._remaining[: last + 1]
        self._remaining = self._remaining[last + 1 :]
        for page, block in steps:
            self._failed = f"{page}:{block.line}"
            execute(page, block, self._places[block.place])
        self._failed = ""


@pytest.fixture(scope="session")
def walkthrough(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Walkthrough]:
    """Boot the hosts and the workstation, and yield a walkthrough that has not run any block yet."""
    with ExitStack() as stack:
        # A machine exits with the thread that started it, so the pool must outlive the machines.
        boots = stack.enter_context(ThreadPoolExecutor())
        network = stack.enter_context(Network())
        names = (*HOSTS, *ADDED_HOSTS)
        roots = [tmp_path_factory.mktemp(name) for name in names]
        found = boots.map(lambda root, name: Machine(None, root, name), roots, names)
        machines = {machine.name: stack.enter_context(machine) for machine in found}
        for number, machine in enumerate(machines.values(), 1):
            network.attach(machine, number)
            machine.add_drop_in("kvnode@.service", "quick", QUICK)
        workstation = Workstation(network, installed, tmp_path_factory.mktemp("workstation"), machines)
        yield Walkthrough(
            {WORKSTATION: workstation, **{name: Host(machine) for name, machine in machines.items()}}
        )


def execute(page: Path, block: Block, place: Host | Workstation) -> None:
    """Run a block and compare its output. Retry a repeatable block until it matches or times out."""
    began = time.monotonic()
    while why := mismatch(block, *(done := place.run(block.commands))):
        if not block.is_repeatable or time.monotonic() - began > RETRY_TIMEOUT_S:
            details = f"--- on {block.place}\n{block.commands}--- printed\n{done[1]}"
            pytest.fail(f"{page}:{block.line}: {why}\n{details}", pytrace=False)
        time.sleep(POLL_INTERVAL_S)
    print(f"{page.name}:{block.line} on {block.place}, {time.monotonic() - began:.1f} s")


def mismatch(block: Block, exit_code: int, printed: str) -> str:
    """Describe how the result differs from the page, or return "" if it matches."""
    if exit_code != block.exit_code:
        return f"exit code {exit_code}, not {block.exit_code}"
    return difference(block.expected, printed)


@pytest.mark.parametrize("section", list(dict.fromkeys(section_of(*step) for step in BLOCKS)))
def test_commands_behave_as_documented(walkthrough: Walkthrough, section: str) -> None:
    walkthrough.run_through(section)


# ---- static checks of the pages ----


def test_every_shell_block_is_executed() -> None:
    text = "".join(page.read_text() for page in GUIDE.glob("*.md"))
    assert len(BLOCKS) == len(re.findall(r"^\s*```+ *(?:sh|bash|console|shell)\b", text, re.MULTILINE)) > 30
    assert {block.place for _, block in BLOCKS} == {WORKSTATION, *HOSTS}


def test_host_of_every_block_is_named_above_it() -> None:
    for page, block in BLOCKS:
        above = "\n".join(page.read_text().splitlines()[: block.line - 1]).rsplit("```\n", 1)[-1]
        above = above.replace("the hosts kv1 to kv3", "")  # The pages introduce the cluster like this.
        assert block.place == WORKSTATION or block.place in above, (
            f"{page}:{block.line}: the text above the block must name the host {block.place}"
        )


def test_inline_commands_also_appear_in_an_executed_block() -> None:
    """This ensures that a `kvctl` or `kvnode` command in the running text has been tested."""
    executed = " ".join(" ".join(block.commands.split()) for _, block in BLOCKS)
    for page in PAGES:
        for line, command in inline_commands(page.read_text(), OWN_PROGRAMS):
            assert command in executed, f"{page}:{line}: {command} appears in the text but in no block"


@pytest.mark.smoke
def test_table_of_reloadable_settings_matches_the_code() -> None:
    table = anchors((GUIDE / "configure.md").read_text())["reload"]
    assert re.findall(r"^\| `([a-z_.]+)`", table, re.MULTILINE) == list(RELOADABLE)


@pytest.mark.smoke
def test_alerts_that_link_to_a_page_link_to_a_section_that_names_them() -> None:
    rules = [
        rule
        for group in yaml.safe_load(ALERTS.read_text())["groups"]
        for rule in group["rules"]
        if "alert" in rule
    ]
    linked = {rule["alert"]: rule["annotations"]["runbook"].partition("#") for rule in rules}
    sections = {
        alert: anchors((ROOT / page).read_text()).get(anchor, "")
        for alert, (page, _, anchor) in linked.items()
        if ROOT / page in PAGES
    }
    assert len(sections) > 10
    assert [alert for alert, section in sections.items() if f"`{alert}`" not in section] == []


@pytest.mark.parametrize("page", sorted(GUIDE.glob("*.md")), ids=lambda page: page.stem)
def test_links_and_anchors_resolve(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        path, _, anchor = target.partition("#")
        file = (GUIDE / path) if path else page
        assert file.exists(), target
        assert not anchor or anchor in anchors(file.read_text()), target


# ---- parsing the page ----


@pytest.mark.parametrize(
    "page",
    [
        "```sh\nls\n```\n",
        "```sh kv1 later\nls\n```\n",
        "```bash kv1\nls\n```\n",
        "```\nls\n```\n",
        "```sh kv1\nls\n",
        "```text\nfile\n```\n",
        "```sh kv1\nls\n```\n\n```text\nfile\n```\n",
    ],
)
def test_malformed_block_is_rejected(page: str) -> None:
    """A block without a host, language or closing fence, or output without a command, is never skipped."""
    with pytest.raises(PageError):
        blocks(page)


def test_output_may_differ_only_where_the_page_has_an_ellipsis() -> None:
    """An ellipsis matches part of a line or whole lines. The amount of whitespace is ignored."""
    printed = "NODE  UP\nn1    3.1 s\nn2    4.1 s\nhealthy\n"
    assert difference(["NODE UP", "n1 … s", "n2 … s", "healthy"], printed) == ""
    assert difference(["…", "healthy"], printed) == ""
    assert difference(["NODE UP", "…"], printed) == ""
    assert difference(["NODE UP", "n1 … s", "healthy"], printed) == "not printed, or not there: healthy"
    assert difference(["NODE UP", "n1 … ms", "…"], printed) == "not printed, or not there: n1 … ms"
    assert difference(["NODE UP"], printed) == "more was printed than is shown"
    assert difference(["NODE.UP", "…"], printed) != ""
