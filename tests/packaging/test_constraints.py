"""Tests that constraints.txt pins every dependency and contains nothing specific to one machine."""

from __future__ import annotations

import importlib.metadata
import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools import wheels


def _needed(*names: str) -> dict[str, str]:
    """Return the installed versions of the direct and transitive dependencies of `names`."""
    found: dict[str, str] = {}
    waiting = [Requirement(name) for name in names]
    seen = set()
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        if (name, *requirement.extras) in seen:
            continue
        seen.add((name, *requirement.extras))
        distribution = importlib.metadata.distribution(name)
        found[name] = distribution.version
        for needed in map(Requirement, distribution.requires or ()):
            if needed.marker is None or any(
                needed.marker.evaluate({"extra": extra}) for extra in ("", *requirement.extras)
            ):
                waiting.append(needed)
    return {name: version for name, version in found.items() if name not in wheels.PROJECTS}


@pytest.mark.smoke
def test_every_installed_dependency_matches_its_pinned_version() -> None:
    """This includes the transitive and the development dependencies."""
    pinned = dict(re.findall(r"^([\w-]+)==(\S+)", wheels.CONSTRAINTS.read_text(), re.MULTILINE))
    installed = _needed("kvnode[dev]", "setuptools")
    assert {"grpcio", "cryptography", "cffi"} <= installed.keys()
    assert {name: pinned.get(name) for name in installed} == installed


@pytest.mark.smoke
def test_constraints_contain_only_versions_and_markers() -> None:
    """The file must not contain index URLs, platform-specific hashes or paths."""
    lines = [line for line in wheels.CONSTRAINTS.read_text().splitlines() if not line.startswith("#")]
    assert len(lines) > 20
    invalid = [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[\w.]+( ; [\w .'<>=!()]+)?", line)]
    assert invalid == []
