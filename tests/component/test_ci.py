"""Tests that the test runner hides no failure, and that it chooses the groups that a commit needs."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.support import harness
from tests.support.source_files import ROOT
from tools.ci.__main__ import GROUPS, omissions
from tools.ci.group import Group, changed_files, for_turn, turns_of, with_needs
from tools.ci.results import Results
from tools.ci.runner import Runner

OPTIONAL = [
    Group("a", "lane", "all of a", smoke="smoke"),
    Group("b", "lane", "all of b", smoke="smoke", parts=["b1", "b2"], keeps_lane=True),
]


def report(cases: str) -> str:
    """Return a command that writes JUnit XML with the given test cases."""
    return f"echo '<testsuites><testsuite>{cases}</testsuite></testsuites>' > $JUNIT"


async def summary_of(directory: Path, *groups: Group, timeout_s: float = 60) -> str:
    results = Results(directory)
    await Runner(directory, results, timeout_s).run(groups)
    return results.summary(groups, [])


async def test_failure_stops_only_the_groups_that_need_the_failed_one(tmp_path: Path) -> None:
    failing = report('<testcase/><testcase classname="m" name="t"><failure message="why"/></testcase>')
    summary = await summary_of(
        tmp_path,
        Group("first", "one", f"{failing}; exit 1"),
        Group("later", "one", "true"),
        Group("dependent", "two", "true", needs=["first"]),
    )
    assert summary.splitlines()[-3:] == [
        "FAILED in first: m::t: why",
        "FAILED in dependent: dependent::command: it needs first, which failed",
        "2 passed, 2 failed, 0 skipped",
    ]


@pytest.mark.parametrize("command", [f"{report('<testcase/>')}; exit 3", "echo '<test' > $JUNIT; kill -9 $$"])
async def test_command_that_fails_without_a_failed_test_is_a_failure(tmp_path: Path, command: str) -> None:
    assert (await summary_of(tmp_path, Group("group", "lane", command))).endswith(" 1 failed, 0 skipped")


async def test_group_that_hangs_is_stopped(tmp_path: Path) -> None:
    assert "did not end" in await summary_of(tmp_path, Group("group", "lane", "sleep 600"), timeout_s=0.2)


async def test_lanes_run_side_by_side(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    summary = await summary_of(tmp_path, Group("r", "one", "cat pipe"), Group("w", "two", "echo > pipe"))
    assert summary.endswith("2 passed, 0 failed, 0 skipped")


async def test_interrupted_group_cleans_up_and_counts_as_failed(tmp_path: Path) -> None:
    await summary_of(tmp_path, Group("group", "lane", "true"))
    script = "trap 'touch cleaned; exit' INT; touch began; for _ in {1..600}; do sleep 0.1; done"
    passed = report("<testcase/>")
    group = Group("group", "lane", f'{passed}; env --default-signal=INT bash -c "{script}"')
    running = asyncio.create_task(summary_of(tmp_path, group))
    await harness.eventually((tmp_path / "began").exists, "the start of the command")
    running.cancel()
    await asyncio.wait([running])
    assert (tmp_path / "cleaned").exists()
    assert Results(tmp_path).outcomes(group) == {"failed": 1}


@pytest.mark.parametrize(
    ("turn", "commands"), [(3, ["all of a", "smoke"]), (4, ["smoke", "b1"]), (5, ["smoke", "b2"])]
)
def test_group_or_its_part_replaces_the_smoke_test_in_its_turn(turn: int, commands: list[str]) -> None:
    assert [group.command for group in for_turn(OPTIONAL, turn)] == commands


async def test_group_in_its_turn_does_not_wait_for_its_lane(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    groups = [Group("r", "lane", "cat pipe"), Group("w", "lane", "echo > pipe", smoke="false")]
    assert (await summary_of(tmp_path, *for_turn(groups, 0))).endswith("2 passed, 0 failed, 0 skipped")
    assert [group.lane for group in for_turn(OPTIONAL, 1)] == ["lane", "lane"]


def test_every_turn_comes_even_if_each_push_has_several_commits() -> None:
    count = len(turns_of(GROUPS))
    for commits in range(1, count):
        reached = {push * commits % count for push in range(count)}
        assert len(reached) == count, "divide a long group so that the number of turns is prime"


def test_both_halves_come_even_if_each_push_has_two_commits() -> None:
    runs = [for_turn(GROUPS, turn) for turn in range(0, 2 * len(turns_of(GROUPS)), 2)]
    commands = {group.command.split()[-1] for run in runs for group in run if group.name == "integration"}
    assert commands == {"--half=1", "--half=2"}
    assert "integration" in omissions(runs[0], [])[0]


@pytest.mark.slow
def test_each_test_is_in_exactly_one_half() -> None:
    def collect(*options: str) -> list[str]:
        paths = (
            "tests/integration/test_serve.py",
            "tests/integration/test_watch.py",
            "tests/sim/test_costs.py",
        )
        command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *options, *paths]
        output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
        return [line for line in output.splitlines() if "::" in line]

    first, second = collect("--half=1"), collect("--half=2")
    assert sorted(first + second) == sorted(collect())
    assert {test.partition("::")[0] for test in first} & {test.partition("::")[0] for test in second} == {
        "tests/sim/test_costs.py"
    }


@pytest.mark.parametrize("group", [group for group in GROUPS if group.parts], ids=lambda group: group.name)
def test_parts_of_a_group_cover_all_its_files(group: Group) -> None:
    files = {file.name for file in (ROOT / group.command.split()[-1]).rglob("test_*.py")}
    assert set(re.findall(r"test_\w+\.py", " ".join(group.parts))) == files


def test_summary_names_the_incomplete_groups_and_the_command_for_the_changed_ones() -> None:
    first = "frameworks"
    others = [group.name for group in GROUPS if (group.smoke or group.is_halved) and group.name != first]
    groups = for_turn(GROUPS, [group.name for group in turns_of(GROUPS)].index(first))
    notes = omissions(groups, [f"tests/{first}/file", "mkdocs.yml"])
    assert f": {', '.join(others)}." in notes[0]
    assert 'ONLY="site"' in notes[1]
    assert f'ONLY="{" ".join(others)}"' in omissions(groups, None)[1]
    assert first in omissions(with_needs(GROUPS, ["style"]), [])[0]


def test_changes_include_all_recent_commits_and_the_working_tree(tmp_path: Path) -> None:
    def commit(name: str, **variables: str) -> None:
        script = f"touch {name}; git add .; git -c user.name=test -c user.email=test@invalid commit -m {name}"
        environment = {"PATH": os.environ["PATH"], **variables}
        subprocess.run(f"git init -q; {script}", shell=True, cwd=tmp_path, env=environment, check=True)

    commit("oldest", GIT_COMMITTER_DATE="2020-01-01T00:00:00Z")
    assert changed_files(tmp_path, None) is None
    commit("old", GIT_COMMITTER_DATE="2020-01-02T00:00:00Z")
    assert changed_files(tmp_path, None) == ["old"]
    commit("new", GIT_COMMITTER_DATE="2020-01-03T00:00:00Z")
    commit("newest", GIT_COMMITTER_DATE="2020-01-03T03:00:00Z")
    (tmp_path / "untracked").touch()
    assert changed_files(tmp_path, None) == ["new", "newest", "untracked"]
    assert changed_files(tmp_path, "HEAD~") == ["newest", "untracked"]
    assert changed_files(tmp_path, "0" * 40) is None
    (tmp_path / "constraints.txt").write_text("kept==1\nraised==1\n")
    commit("pins")
    (tmp_path / "constraints.txt").write_text("kept==1\nraised==2\n")
    assert changed_files(tmp_path, "HEAD") == ["constraints.txt", "constraints.txt:raised"]


def test_groups_need_only_earlier_groups() -> None:
    """Otherwise a group could hold a lane while it waits for a group behind it."""
    names = [group.name for group in GROUPS]
    assert len(set(names)) == len(names)
    assert [group.name for i, group in enumerate(GROUPS) if not set(group.needs) <= set(names[:i])] == []


def test_own_files_of_each_group_exist() -> None:
    patterns = [pattern.partition(":")[0] for group in GROUPS for pattern in group.own_files]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


def test_files_that_the_groups_name_exist() -> None:
    """A group that most commits reduce to its smoke test would otherwise fail a later commit."""
    commands = [command for group in GROUPS for command in (group.command, group.smoke)]
    words = [word.partition("::")[0] for word in " ".join(commands).split() if word.startswith("tests/")]
    subprocess.run(
        ["bash", "-c", f"ls -d {' '.join(words)}"], cwd=ROOT, stdout=subprocess.DEVNULL, check=True
    )


def test_every_test_file_belongs_to_a_group() -> None:
    """`make etcd-compat` runs the only directory that the groups do not cover."""
    paths = {word for group in GROUPS for word in group.command.split() if word.startswith("tests/")}
    files = [str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py")]
    uncovered = [file for file in files if not any(fnmatch(f"{file}/", f"{path}/*") for path in paths)]
    assert {Path(file).parent.name for file in uncovered} == {"etcd_compat"}
