"""docs/recipes.md, watch.md and locks.md, done: each recipe runs against real processes, and what it asserts holds."""

from __future__ import annotations

import pytest

from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.doc_examples import Example, examples

RECIPES = examples("recipes.md")
ALL = [*RECIPES, *examples("watch.md"), *examples("locks.md")]


@pytest.mark.parametrize("recipe", ALL, ids=[f"{recipe.page.stem}-{recipe.line}" for recipe in ALL])
def test_recipe_does_what_its_page_says(cluster: Playground, recipe: Example) -> None:
    """Twice, as somebody would who tries it: what the first time left behind is in nobody's way."""
    assert "assert " in recipe.code
    for _ in range(2):
        recipe.run(harness.uri(cluster))


def test_recipes_are_one_for_each_section() -> None:
    """The pattern that finds them misses none."""
    page = RECIPES[0].page.read_text(encoding="utf-8")
    assert len(RECIPES) == page.count("\n## ")
