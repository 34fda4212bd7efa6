"""Opens the built site in Chromium, as a reader without internet access does."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import programs

TIMEOUT_MS = 300_000
OPEN_SHADOW_ROOTS = """
    // The theme puts each diagram into a closed shadow root, which a test could not inspect.
    const attachShadow = Element.prototype.attachShadow;
    Element.prototype.attachShadow = function (options) {
        return attachShadow.call(this, {...options, mode: "open"});
    };
"""
DIAGRAMS = "[...document.querySelectorAll('div.mermaid')].filter(div => div.shadowRoot.querySelector('svg'))"


def diagrams_of(page: Path) -> list[str]:
    return re.findall(r'<pre class="mermaid">.*?</pre>', page.read_text(encoding="utf-8"), re.DOTALL)


def test_pages_load_only_files_of_the_site(site: Path) -> None:
    for page in site.rglob("*.html"):
        if page.name != "404.html":  # Its paths start at the root of a web server.
            text = page.read_text(encoding="utf-8")
            sources = re.findall(r'<(?:(?:script|img)[^>]* src|link[^>]* href)="([^"]+)"', text)
            assert [source for source in sources if not (page.parent / source).is_file()] == [], page
            assert any(source.endswith("/mermaid.js") for source in sources) == bool(diagrams_of(page)), page


@pytest.fixture
def all_diagrams(site: Path) -> Iterator[Path]:
    """Return a copy of a page that has the diagrams of all pages, because loading Mermaid is slow."""
    model = site / "architecture.html"
    others = [diagram for page in site.rglob("*.html") if page != model for diagram in diagrams_of(page)]
    assert others
    copy = site / "all-diagrams.html"
    copy.write_text(model.read_text().replace("</article>", "".join(others) + "</article>"))
    yield copy
    copy.unlink()


def test_search_diagrams_and_dark_mode_work_without_a_network(site: Path, all_diagrams: Path) -> None:
    executable = programs.chromium()
    from playwright.sync_api import sync_playwright

    sources = [html.unescape(re.sub("<[^>]+>", "", diagram)) for diagram in diagrams_of(all_diagrams)]
    requests: list[str] = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=executable) as browser:
        context = browser.new_context(offline=True, reduced_motion="reduce")
        context.set_default_timeout(TIMEOUT_MS)
        context.add_init_script(OPEN_SHADOW_ROOTS)
        context.on("request", lambda request: requests.append(request.url))
        page = context.new_page()

        page.goto(all_diagrams.as_uri())
        # The theme reports no error for an invalid diagram, so ask Mermaid's parser first.
        for source in sources:
            assert page.evaluate("text => mermaid.parse(text).then(() => '', String)", source) == "", source
        page.wait_for_function(f"{DIAGRAMS}.length === {len(sources)}", polling=250)
        assert page.page_errors() == []

        page.goto((site / "index.html").as_uri())
        page.get_by_title("Switch to dark mode").click()
        page.wait_for_selector("body[data-md-color-scheme=slate]")

        page.click(".md-search__button")
        page.get_by_role("combobox").fill("hash tags")
        page.locator("a[href*='concepts/shards.html'][href$='#hash-tags']").click()
        page.wait_for_url("**/concepts/shards.html*")
        assert page.page_errors() == []

    assert [url for url in requests if not url.startswith((site.as_uri(), "data:", "blob:"))] == []
