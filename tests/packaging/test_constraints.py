"""The versions that everything is tested with: all of them are written down, and nothing about the machine that found them."""

from __future__ import annotations

import importlib.metadata
import re

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools import wheels


def _needed(*names: str) -> dict[str, str]:
    """What is installed here because these need it, directly or not, and its versions."""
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


def test_setup_installs_every_package_in_the_version_that_is_written_down() -> None:
    """Nothing that kvnode or its development needs, however indirectly, is free to be another one tomorrow."""
    written = dict(re.findall(r"^([\w-]+)==(\S+)", wheels.CONSTRAINTS.read_text(), re.MULTILINE))
    installed = _needed("kvnode[dev]", "kvnode-client[cli]", "setuptools")
    assert {"grpcio", "cryptography", "cffi"} <= installed.keys()
    assert {name: written.get(name) for name in installed} == installed


def test_constraints_hold_versions_and_conditions_alone() -> None:
    """No registry's address, no hash of one platform's files, no path."""
    lines = [line for line in wheels.CONSTRAINTS.read_text().splitlines() if not line.startswith("#")]
    assert len(lines) > 20
    strange = [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[\w.]+( ; [\w .'<>=!()]+)?", line)]
    assert strange == []
