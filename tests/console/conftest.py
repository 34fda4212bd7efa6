"""One browser for all tests of the console. Each test gets its own tab."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tests.console.tab import Tab
from tests.support import programs

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    executable = programs.chromium()
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=executable) as launched:
        yield launched


@pytest.fixture
def tab(browser: Browser) -> Iterator[Tab]:
    """Provide a tab, and check afterwards that it has recorded no problem."""
    with browser.new_context() as context:
        opened = Tab(context.new_page())
        yield opened
        assert opened.problems == []
