"""Opens the built site in Chromium, as a reader without internet access does."""

from __future__ import annotations

from pathlib import Path

from tests.support import programs

TIMEOUT_MS = 120_000
INSTRUMENTATION = """
    // The theme puts each diagram into a closed shadow root, which a test could not inspect.
    const attachShadow = Element.prototype.attachShadow;
    Element.prototype.attachShadow = function (options) {
        return attachShadow.call(this, {...options, mode: "open"});
    };
    // Mermaid rejects a promise if a diagram is invalid.
    addEventListener("unhandledrejection", () => { window.failed = true; });
    addEventListener("error", () => { window.failed = true; });
"""
DIAGRAMS = "[...document.querySelectorAll('div.mermaid')].filter(div => div.shadowRoot.querySelector('svg'))"


def test_search_diagrams_and_dark_mode_work_without_a_network(site: Path) -> None:
    executable = programs.chromium()
    from playwright.sync_api import sync_playwright

    diagrams = {
        page: page.read_text().count('<pre class="mermaid">') for page in sorted(site.rglob("*.html"))
    }
    assert diagrams[site / "architecture.html"] > 0
    requests: list[str] = []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=executable) as browser:
        context = browser.new_context(offline=True, viewport={"width": 1400, "height": 900})
        context.set_default_timeout(TIMEOUT_MS)
        context.add_init_script(INSTRUMENTATION)
        context.on("request", lambda request: requests.append(request.url))
        page = context.new_page()

        for path, count in diagrams.items():
            if count:
                page.goto(path.as_uri())
                page.wait_for_function(f"window.failed || {DIAGRAMS}.length === {count}")
                assert (page.page_errors(), page.evaluate(f"{DIAGRAMS}.length")) == ([], count), path.name

        page.goto((site / "index.html").as_uri())
        page.get_by_title("Switch to dark mode").click()
        page.wait_for_selector("body[data-md-color-scheme=slate]")

        page.click(".md-search__button")
        page.get_by_role("combobox").fill("hash tags")
        page.locator("a[href*='concepts/shards.html'][href$='#hash-tags']").click()
        page.wait_for_url("**/concepts/shards.html*")
        assert page.page_errors() == []

    assert [url for url in requests if not url.startswith((site.as_uri(), "data:", "blob:"))] == []
