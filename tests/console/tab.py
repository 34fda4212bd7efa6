"""A browser tab with the steps that the tests of the console share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.support.console import Console

if TYPE_CHECKING:
    from playwright.sync_api import Page

TIMEOUT_MS = 120_000


class Tab:
    """A page that records script errors, violations of the security policy, and requests to other hosts."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.problems: list[str] = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on("dialog", lambda dialog: self.problems.append("a script has opened a dialog"))
        page.on("console", lambda message: self._record(message.text, "Security Policy" in message.text))
        local = ("http://127.0.0.1:", "file:")
        page.on("request", lambda request: self._record(request.url, not request.url.startswith(local)))

    def _record(self, text: str, is_problem: bool) -> None:
        if is_problem:
            self.problems.append(text)

    def open(self, console: Console, page: str = "") -> None:
        """Open the printed URL as a user does, and then go to `page`."""
        self.page.goto(console.url)
        self.page.wait_for_selector("#page")
        if page:
            self.page.goto(console.address(page))

    def click(self, name: str) -> None:
        """Click the link or the button with this name."""
        page = self.page
        page.get_by_role("link", name=name, exact=True).or_(
            page.get_by_role("button", name=name, exact=True)
        ).click()

    def see(self, text: str, within: str = "main") -> None:
        """Wait until an element contains `text`, and print the page if it never does."""
        try:
            self.page.locator(within).filter(has_text=text).first.wait_for()
        except Exception:
            print(self.page.inner_text("body"))
            raise

    def check_accessibility(self) -> None:
        """Assert that axe-core finds no serious violation in either theme."""
        from axe_playwright_python.sync_playwright import Axe

        contrast_only = {"runOnly": ["color-contrast"], "resultTypes": ["violations"]}
        for theme, options in (("light", {"resultTypes": ["violations"]}), ("dark", contrast_only)):
            self.page.emulate_media(color_scheme="light" if theme == "light" else "dark")
            found = [
                (
                    theme,
                    violation["id"],
                    [(node["html"], node["failureSummary"]) for node in violation["nodes"][:3]],
                )
                for violation in Axe().run(self.page, options=options).response["violations"]
                if violation["impact"] in ("serious", "critical")
            ]
            assert not found, found
