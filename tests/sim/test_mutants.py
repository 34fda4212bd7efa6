"""Tests that the mutants apply to the product, that kills are genuine, and that a few canaries are killed."""

from __future__ import annotations

import asyncio
import functools
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.sim.faults import SCENARIOS
from tests.sim.mutants import directed, search, turn, verdict
from tests.sim.mutants import seeds as mutants_seeds
from tests.sim.mutants.catalog import MUTANTS, find
from tests.sim.mutants.mutant import ROOT, Change, ImportHook, Mutant, path_of
from tests.sim.mutants.runner import UNCHANGED, MutantRun, MutantRunner, RunSeed, Workers, worker_process
from tests.support.source_files import PRODUCT, python_files

pytestmark = pytest.mark.interpreted

CANARIES = ("requests-not-remembered", "reads-pass-locks", "log-not-synced")
INVARIANT_CANARIES = [
    (
        "callers-cached-across-changes",
        mutants_seeds.Seed("access", "9"),
        "no response under revoked permissions",
        " sent a ",
    ),
    ("waiter-trusts-its-wakeup", mutants_seeds.Seed("expiry", "1"), "no two lock holders", " hold it"),
    ("increments-share-a-revision", mutants_seeds.Seed("counters", "1"), "one value per revision", " again"),
    (
        "verify-ignores-the-trailer",
        mutants_seeds.Seed("backup", "3"),
        "a verified backup restores",
        " keys differ",
    ),
]
"""A mutant, a seed, the rule that must kill it, and part of the message, since a rule may have several
checks.
"""
SEEDS_MAX = 6
"""The seeds to try per canary. The saved seed may stop working when the simulator's random choices change."""
CLOCK = "kvnode.protocol.clock"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_each_module_compiles_and_differs(mutant: Mutant) -> None:
    """Each replaced text occurs exactly once, and the replacement uses only names that the product has.

    A mutant that uses a removed name would crash at once instead of behaving like a bug.
    """
    assert mutant.changes
    assert mutant.scenarios
    assert mutant.description
    assert all(scenario in SCENARIOS for scenario in mutant.scenarios)
    for module in mutant.modules():
        original = path_of(module).read_text()
        assert mutant.source(module, original) != original
        assert mutant.code(module).co_filename == str(path_of(module))
    used = {word for change in mutant.changes for word in re.findall(r"\.(\w+)", change.new)}
    assert used <= product_words()


@functools.cache
def product_words() -> frozenset[str]:
    """Return every identifier and word in the product's source."""
    return frozenset(word for file in python_files(*PRODUCT) for word in re.findall(r"\w+", file.read_text()))


def test_mutant_names_are_unique() -> None:
    names = [mutant.name for mutant in MUTANTS]
    assert len(dict.fromkeys(names)) == len(names) >= 45


@pytest.mark.parametrize("old", ["absent from the clock module", "self._last"])
def test_mutant_text_absent_or_repeated_is_an_error(old: str) -> None:
    """A mutant whose text does not occur exactly once would test nothing, or the wrong thing."""
    mutant = Mutant("stale", "", ("calm",), (Change(CLOCK, old, "pass"),))
    with pytest.raises(
        ValueError, match=r"mutant stale: its text occurs \d+ times in kvnode\.protocol\.clock, but must"
    ):
        mutant.code(CLOCK)


def test_mutant_after_the_import_is_an_error() -> None:
    """A mutant of an already imported module would have no effect, so it is rejected."""
    hooks = list(sys.meta_path)
    with pytest.raises(RuntimeError, match=r"already imported kvnode\.protocol"):
        ImportHook(replace(find("vote-twice-in-a-term"), changes=(Change("kvnode.protocol", "", ""),)))
    assert sys.meta_path == hooks


@pytest.mark.parametrize(
    ("violations", "rule"),
    [
        ([], ""),
        ([("at most one leader per term", "n1 and n2"), ("progress", "none")], "at most one leader per term"),
        (
            [("a node has no unexpected fatal error", "n1: InvariantViolated('twice')")],
            "a node has no unexpected fatal error",
        ),
        ([(verdict.HARNESS, "ValueError")], ""),
        ([("a node has no unexpected fatal error", "n1: NameError(\"name 'x' is not defined\")")], ""),
        ([("progress", "none"), ("no unhandled exceptions", "AttributeError: 'NoneType'")], ""),
    ],
)
def test_failed_run_kills_a_mutant_only_if_an_invariant_was_violated(
    violations: list[verdict.Violation], rule: str
) -> None:
    """A run with a programming error in the mutant or the harness is not a kill, whatever else it found."""
    assert verdict.killing_rule(violations) == rule


@pytest.mark.slow
@pytest.mark.parametrize("name", CANARIES)
def test_canary_is_killed_by_a_seed_that_passes_without_it(name: str) -> None:
    runner = MutantRunner([find(name)], mutants_seeds.load(), seeds=SEEDS_MAX, first=1)
    asyncio.run(runner.run(1))
    (mutant_run,) = runner.runs
    assert mutant_run.killed_by is not None, f"survived {mutant_run.tried} seeds: {mutant_run.notes}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "seed", "rule", "text"),
    INVARIANT_CANARIES,
    ids=[candidate[0] for candidate in INVARIANT_CANARIES],
)
async def test_named_invariant_kills_its_canary(
    name: str, seed: mutants_seeds.Seed, rule: str, text: str
) -> None:
    """Each named invariant's check can fail. Other simulations show that it accepts the product."""
    others = [mutants_seeds.Seed(seed.scenario, f"canary.{number}") for number in range(1, SEEDS_MAX)]
    rules = []
    async with worker_process(name) as run_seed:
        for candidate in (seed, *others):
            violations = await run_seed(candidate) or []
            rules.append(verdict.killing_rule(violations))
            if rules[-1] == rule and text in violations[0][1]:
                return
    pytest.fail(f"the check of {rule!r} did not kill {name}; the runs violated {rules}")


def _run_scripted(runs: dict[str, list[verdict.Violation] | None], seeds: int = 9) -> MutantRun:
    """Run a mutant with scripted violations for each seed. The unchanged product fails with seed 2."""

    @asynccontextmanager
    async def workers(name: str) -> AsyncIterator[RunSeed]:
        async def run_seed(seed: mutants_seeds.Seed) -> list[verdict.Violation] | None:
            return (
                runs.get(seed.number, [])
                if name != UNCHANGED
                else [("always", "")]
                if seed.number == "2"
                else []
            )

        yield run_seed

    mutant = Mutant("scripted", "", ("calm", "mixed"), ())
    runner = MutantRunner(
        [mutant], {"scripted": mutants_seeds.Seed("clocks", "77")}, seeds=seeds, first=1, workers=workers
    )
    asyncio.run(runner.run(1))
    return runner.runs[0]


def test_runner_tries_the_saved_seed_first_and_then_rotates_scenarios() -> None:
    assert _run_scripted({"77": [("rule", "")]}).killed_by == mutants_seeds.Seed("clocks", "77")
    later = _run_scripted({"4": [("rule", "")]})
    assert (later.killed_by, later.tried, later.rule) == (mutants_seeds.Seed("mixed", "4"), 5, "rule")


def test_seed_that_fails_without_the_mutant_is_not_a_kill() -> None:
    """If the unchanged product fails too or the run is invalid, the mutant survives, and a note says why."""
    survivor = _run_scripted({"2": [("always", "")], "3": [(verdict.HARNESS, "")], "4": None})
    assert survivor.killed_by is None
    assert survivor.tried == 9
    assert [note.split(":")[0] for note in survivor.notes] == ["mixed 2", "calm 3", "mixed 4"]


def _workers_that_kill_at(number: str, tried: list[str]) -> Workers:
    """Return workers that record their seeds. One seed kills every mutant whose name starts with "weak"."""

    @asynccontextmanager
    async def workers(name: str) -> AsyncIterator[RunSeed]:
        async def run_seed(seed: mutants_seeds.Seed) -> list[verdict.Violation]:
            tried.append(seed.number)
            return [("rule", "")] if name.startswith("weak") and seed.number == number else []

        yield run_seed

    return workers


def test_resumed_run_repeats_no_seed(tmp_path: Path) -> None:
    tried: list[str] = []
    workers = _workers_that_kill_at("1", tried)
    mutants = [Mutant(name, "", ("calm",), ()) for name in ("weak", "strong")]
    first = MutantRunner(mutants, {}, seeds=3, first=1, workers=workers)
    asyncio.run(first.run(1, until=lambda: first.runs[1].tried > 0))
    first.save(tmp_path / "progress")
    tried.clear()
    second = MutantRunner(mutants, {}, seeds=3, first=1, workers=workers)
    second.resume(tmp_path / "progress")
    asyncio.run(second.run(1))
    assert tried == ["2", "3"]
    assert second.runs[0] == first.runs[0]


def test_consecutive_turns_cover_every_mutant() -> None:
    assert {mutant for n in range(turn.TURNS) for mutant in turn.mutants_of(1000 + n)} == set(MUTANTS)


def test_turn_tries_further_seeds_until_one_kills() -> None:
    tried: list[str] = []
    assert turn.passes([Mutant("weak", "", ("calm",), ())], 1, _workers_that_kill_at("3", tried))
    assert tried == ["1", "2", "3"]


def test_one_survivor_fails_the_turn_and_needs_a_directed_test(capsys: pytest.CaptureFixture[str]) -> None:
    tried: list[str] = []
    mutants = [Mutant(name, "", ("calm",), ()) for name in ("strong", "weak-1", "weak-2")]
    assert not turn.passes(mutants, 1, _workers_that_kill_at("1", tried))
    assert len(tried) == turn.SEEDS_MAX + 2
    assert "python -m tests.sim.mutants.search strong" in capsys.readouterr().out


@pytest.mark.slow
def test_search_saves_the_first_test_that_kills(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    name = "vote-twice-in-a-term"
    killing = directed.load()[name]
    harmless = directed.load()["old-term-committed"]
    monkeypatch.setattr(directed, "FILE", tmp_path / "directed.txt")
    directed.FILE.write_text(f"# A comment.\n{name} {harmless}\n")
    assert search.main([name, "--in", harmless, killing]) == 0
    assert directed.FILE.read_text() == f"# A comment.\n{name} {killing}\n"


def test_turn_fails_if_the_worker_of_a_mutant_always_dies() -> None:
    @asynccontextmanager
    async def workers(name: str) -> AsyncIterator[RunSeed]:
        yield lambda seed: asyncio.sleep(0)

    assert not turn.passes([Mutant("broken", "", ("calm",), ())], 1, workers)


def test_directed_tests_exist() -> None:
    """A renamed test must fail the commit that renames it, and not a later turn."""
    for name, test in directed.load().items():
        find(name)
        file, function = test.partition("[")[0].split("::")
        assert f"def {function}(" in (ROOT / file).read_text(), f"update {name} in {directed.FILE}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("test_of", "passes"), [("vote-twice-in-a-term", True), ("old-term-committed", False)]
)
def test_turn_fails_if_a_directed_test_passes_with_its_mutant(
    monkeypatch: pytest.MonkeyPatch, test_of: str, passes: bool
) -> None:
    tests = {"vote-twice-in-a-term": directed.load()[test_of]}
    monkeypatch.setattr(directed, "load", lambda: tests)
    assert turn.passes([find("vote-twice-in-a-term")], 1) is passes
