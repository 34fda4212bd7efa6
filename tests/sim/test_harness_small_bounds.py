"""Tests the table of the limits that the simulator shrinks."""

from __future__ import annotations

import re

from kvnode import limits, rules
from tests.sim.bounds import COMPILED, EXEMPT, SMALL, SMALL_RESULTS, choose_bounds, small_bounds
from tests.sim.compiled import PACKAGES
from tools.compiled import ROOT

FILES = ("kvnode/limits.py", "kvnode/rules.py")
SOURCE = "".join((ROOT / name).read_text() for name in FILES)
SHRUNK = [bound.name for bound in SMALL if bound.module in (limits, rules)]


def fixed_in_compiled_code() -> set[str]:
    """Return the `Final` limits that a module of the compiled simulator uses."""
    modules = [module for module in PACKAGES["."] if module not in FILES]
    words = {word for module in modules for word in re.findall(r"\w+", (ROOT / module).read_text())}
    return words.intersection(re.findall(r"^(\w+): Final", SOURCE, re.MULTILINE))


def test_every_limit_is_either_shrunk_or_exempt_for_a_reason() -> None:
    exempt = [name for names in EXEMPT.values() for name in names]
    assert sorted(SHRUNK + exempt) == sorted(name for name in vars(limits) | vars(rules) if name.isupper())


def test_no_shrunk_limit_is_fixed_in_compiled_code() -> None:
    """Otherwise a seed would have another trace in the compiled simulator."""
    assert not fixed_in_compiled_code().intersection(SHRUNK)


def test_limits_that_are_exempt_as_compiled_constants_are_such() -> None:
    assert fixed_in_compiled_code().issuperset(EXEMPT[COMPILED])


def test_small_values_are_below_the_real_ones() -> None:
    assert not [bound for bound in SMALL if max(bound.values) >= getattr(bound.module, bound.name)]


def test_seeds_shrink_each_limit_and_related_limits_together() -> None:
    runs = [{bound for bound, _ in choose_bounds(str(seed))} for seed in range(100)]
    assert set().union(*runs) == set(SMALL)
    assert {len(run.intersection(SMALL_RESULTS)) for run in runs} == {0, len(SMALL_RESULTS)}


def test_limits_are_restored_after_a_run() -> None:
    before = dict(vars(limits))
    with small_bounds(choose_bounds("1", SMALL)):
        assert vars(limits) != before
    assert vars(limits) == before
