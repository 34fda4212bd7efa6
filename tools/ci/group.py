"""Defines a group of tests, and decides which optional groups a commit runs completely."""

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


@dataclass(frozen=True)
class Group:
    """A command that has one row in the summary.

    Attributes:
        lane: The groups of a lane run one after another, and different lanes run side by side.
        command: A shell command for the repository's root. It may write JUnit XML to the file `$JUNIT`.
        needs: The names of earlier groups that must pass first.
        variables: Additional environment variables.
        smoke: The shorter command that most commits run instead. A group that has one is optional.
        own_files: Patterns of the paths whose change makes an optional group run completely.
        scope: What the summary says about the choice between `command` and `smoke`.
    """

    name: str
    lane: str
    command: str
    needs: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict)
    smoke: str = ""
    own_files: Sequence[str] = ()
    scope: str = ""


def for_commit(
    groups: Sequence[Group], changed: Sequence[str] | None, turn: int
) -> tuple[list[Group], list[Group]]:
    """Return the groups that a commit must run, and those that it runs afterwards while there is time.

    The first list has the smoke test of each optional group. The second has the complete groups whose own
    files have changed, in the order of their turns, and then the one that has its turn. If `changed` is None,
    the changes are unknown and all groups must run completely.
    """
    if changed is None:
        scope = "complete, because git cannot list the changes"
        return [replace(group, scope=scope) if group.smoke else group for group in groups], []
    optional = [group for group in groups if group.smoke]
    first = turn % len(optional)
    reduced = {}
    complete = []
    for group in optional[first + 1 :] + optional[: first + 1]:
        own = [path for path in changed if any(fnmatch(path, pattern) for pattern in group.own_files)]
        reason = f"{own[0]} has changed" if own else "it has its turn" if group is optional[first] else ""
        scope = f"smoke test, although {reason}" if reason else "smoke test"
        reduced[group.name] = replace(group, command=group.smoke, scope=scope)
        if reason:
            complete.append(replace(group, scope=f"complete, because {reason}"))
    return [reduced.get(group.name, group) for group in groups], complete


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
    except (OSError, subprocess.CalledProcessError):
        return None
