"""Defines a group of tests, and decides which optional group a commit runs completely."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatch
from pathlib import Path

RECENT_S = 4 * 3600
"""Without a base commit, the commits this long before the last one count as changes too, because a push may
hold several.
"""
TURN_LANE = "turn"


@dataclass(frozen=True)
class Group:
    """A command that has one row in the summary.

    Attributes:
        lane: The groups of a lane run one after another, and different lanes run side by side.
        command: A shell command for the repository's root. It may write JUnit XML to the file `$JUNIT`.
        needs: The names of earlier groups that must pass first.
        variables: Additional environment variables.
        smoke: The shorter command that most commits run instead. A group that has one is optional.
        own_files: Patterns of the paths after whose change the summary asks for the complete group.
        parts: The commands that divide a group that is too long for one turn. Each includes the smoke test.
        keeps_lane: True if the group must not run beside the others of its lane, even in its turn.
        is_halved: True if a commit runs only half of this pytest command, unless the group has its turn.
        scope: What the summary says about the choice between `command` and `smoke`.
    """

    name: str
    lane: str
    command: str
    needs: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    smoke: str = ""
    own_files: Sequence[str] = ()
    parts: Sequence[str] = ()
    keeps_lane: bool = False
    is_halved: bool = False
    scope: str = ""


def turns_of(groups: Sequence[Group]) -> list[Group]:
    """Return what each turn runs in place of a smoke test: an optional group, or one of its parts.

    It gets a lane of its own, so it starts as soon as the groups that it needs have passed.
    """
    turns = []
    for group in groups:
        if group.smoke:
            lane = group.lane if group.keeps_lane else TURN_LANE
            for number, command in enumerate(group.parts or [group.command], 1):
                extent = f"part {number} of {len(group.parts)}" if group.parts else "complete"
                turns.append(replace(group, lane=lane, command=command, scope=f"{extent}, in its turn"))
    return turns


def for_turn(groups: Sequence[Group], turn: int) -> list[Group]:
    """Return the groups of a run. Each optional group is reduced to its smoke test unless it has its turn."""
    turns = turns_of(groups)
    chosen = turns[turn % len(turns)]
    reduced = [
        replace(group, command=group.smoke, scope="smoke test") if group.smoke else group for group in groups
    ]
    # The parity of `turn` itself would never change if each push had two commits.
    half = turn % len(turns) % 2 + 1
    return [chosen if group.name == chosen.name else _halved(group, half) for group in reduced]


def _halved(group: Group, half: int) -> Group:
    if not group.is_halved:
        return group
    scope = ", ".join(filter(None, (group.scope, f"half {half} of 2")))
    return replace(group, command=f"{group.command} --half={half}", scope=scope)


def is_affected(group: Group, changed: Sequence[str] | None) -> bool:
    """Return True if one of the group's own files has changed, or if the changes are unknown."""
    return changed is None or any(fnmatch(path, pattern) for path in changed for pattern in group.own_files)


def with_needs(groups: Sequence[Group], names: Sequence[str]) -> list[Group]:
    """Return the named groups and all that they need, in their original order."""
    wanted = set(names)
    for group in reversed(groups):
        if group.name in wanted:
            wanted.update(group.needs)
    return [group for group in groups if group.name in wanted]


def changed_files(root: Path, base: str | None) -> list[str] | None:
    """Return the paths that differ from the commit `base`, or None if git does not have that commit.

    By default, the changes are those of the last commit, of all recent commits, and of the working tree. Each
    changed pin is listed as well, in the form "constraints.txt:grpcio".
    """
    since = int(_git(root, "log", "-1", "--format=%ct") or 0) - RECENT_S
    base = base or _git(root, "rev-list", "-1", "--first-parent", f"--before=@{since}", "HEAD~")
    tracked = _git(root, "diff", "--name-only", "--no-renames", "-z", base, "--") if base else None
    if base is None or tracked is None:
        return None
    pins = re.findall(
        r"^[+-]([\w.-]+)==", _git(root, "diff", base, "--", "constraints.txt") or "", re.MULTILINE
    )
    untracked = _git(root, "ls-files", "--others", "--exclude-standard", "-z") or ""
    return f"{tracked}{untracked}".split("\0")[:-1] + [
        f"constraints.txt:{name}" for name in sorted(set(pins))
    ]


def turn_of(root: Path) -> int:
    """Return a number that grows by one with each commit."""
    return int(_git(root, "rev-list", "--count", "HEAD") or 0)


def _git(root: Path, *arguments: str) -> str | None:
    try:
        return subprocess.run(
            ["git", *arguments], cwd=root, capture_output=True, text=True, check=True
        ).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return None
