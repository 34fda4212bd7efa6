"""Fixtures shared by the lint tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.source_files import parse


@pytest.fixture(scope="module", autouse=True)
def _syntax_trees() -> Iterator[None]:
    """Clear the AST cache after each module. Its million objects would slow down every garbage collection."""
    yield
    parse.cache_clear()
