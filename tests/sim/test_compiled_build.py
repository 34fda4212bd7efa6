"""Tests that the compiled simulator makes the same checks as the interpreted one.

The build takes minutes, so the comparisons run only with KVNODE_SIM_COMPILED=1.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.sim.compiled import HOOKED, build, environment, with_hooks
from tests.support.source_files import ROOT

RUNS = (("transactions", "42"), ("watches", "1"), ("keyspaces", "1"), ("lost-acks", "busy-1"))

needs_build = pytest.mark.skipif(
    os.environ.get("KVNODE_SIM_COMPILED") != "1", reason="set KVNODE_SIM_COMPILED=1 to compile the simulator"
)


def observe(root: Path, *arguments: str) -> Any:
    command = [sys.executable, "-P", "-m", "tests.sim.observations", *arguments]
    observed = json.loads(subprocess.check_output(command, env=environment(root)))
    assert observed.pop("is_compiled") == (root != ROOT)
    return observed


@pytest.mark.parametrize("module", HOOKED)
def test_hooks_change_one_line_for_each_method_and_one_in_the_constructor(module: str) -> None:
    source = (ROOT / module).read_text()
    class_name, methods = HOOKED[module]
    hooked = with_hooks(source, class_name, methods)
    compile(hooked, module, "exec")
    lines = zip(source.splitlines(), hooked.splitlines(), strict=False)
    assert sum(before != after for before, after in lines) == len(methods) + 1


@needs_build
@pytest.mark.slow
@pytest.mark.timeout(3_000)
def test_every_hook_and_check_observes_the_same_in_both_builds() -> None:
    called: set[str] = set()
    for run in RUNS:
        compiled = observe(build(), *run)
        assert compiled == observe(ROOT, *run), run
        assert not compiled["violations"], run
        called.update(compiled["calls"])
    assert called == {f"{kind}.{name}" for kind, names in HOOKED.values() for name in names}


@needs_build
@pytest.mark.slow
@pytest.mark.timeout(3_000)
def test_both_builds_detect_a_disk_that_ignores_syncs() -> None:
    run = ("crashes", "3", "--without-syncs")
    compiled = observe(build(), *run)
    assert compiled["violations"]
    assert compiled["violations"] == observe(ROOT, *run)["violations"]
