"""Runs the Python examples of docs/recipes.md, docs/watch.md and docs/locks.md against real nodes."""

from __future__ import annotations

import pytest

from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.doc_examples import Example, examples

RECIPES = examples("recipes.md")
ALL = [*RECIPES, *examples("watch.md"), *examples("locks.md")]


@pytest.mark.parametrize("recipe", ALL, ids=[f"{recipe.page.stem}-{recipe.line}" for recipe in ALL])
def test_recipe_passes_its_assertions(cluster: Playground, recipe: Example) -> None:
    """Each recipe runs twice, so that the keys left by the first run cannot break a second one."""
    assert "assert " in recipe.code
    for _ in range(2):
        recipe.run(harness.uri(cluster))


def test_each_section_has_one_recipe() -> None:
    """This guards against the extraction pattern missing a recipe."""
    page = RECIPES[0].page.read_text(encoding="utf-8")
    assert len(RECIPES) == page.count("\n## ")
