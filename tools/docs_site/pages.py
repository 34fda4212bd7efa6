"""Collects the files of the site: everything in docs/, and the other files that its pages link to.

The project has no public URL that links to source files could point to. Each linked file therefore becomes a
page below repository/, and each linked directory becomes a list of its files.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import urlsplit

from pygments.lexers import find_lexer_class_for_filename

from tools.docs_site import dialect

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PROJECT_PAGES = ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "tests/README.md", "docs/adr")
"""The paths that the navigation lists in addition to the files in docs/."""
MERMAID = "assets/npm/mermaid.js"
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


class SiteError(Exception):
    """The site cannot be built. The message says what to change."""


def site_path(path: Path) -> str:
    """Return the path that a file or directory of the repository has among the site's sources."""
    if path.is_dir():
        path /= "README.md"
    if path.name == "README.md":
        path = path.with_name("index.md")
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    # The generator ignores hidden directories such as .github.
    name = "/".join(part.removeprefix(".") for part in path.relative_to(ROOT).parts)
    return f"repository/{name}" if path.suffix == ".md" else f"repository/{name}.md"


def collect() -> dict[str, bytes]:
    """Return the site's source files by path."""
    waiting = [path for path in DOCS.rglob("*") if path.is_file()] + [ROOT / name for name in PROJECT_PAGES]
    files: dict[str, bytes] = {}
    while waiting:
        path = waiting.pop()
        if path.is_dir() and (path / "README.md").exists():
            path /= "README.md"
        name = site_path(path)
        if name in files:
            continue
        if not name.endswith(".md"):
            files[name] = path.read_bytes()
        elif path.is_file() and path.suffix != ".md":
            files[name] = _source_page(path).encode()
        else:
            text, linked = _page(path)
            files[name] = text.encode()
            waiting += linked
    return files


def _page(path: Path) -> tuple[str, list[Path]]:
    """Return the page for a Markdown file or a directory, and the paths that it links to."""
    directory = path if path.is_dir() else path.parent
    here = posixpath.dirname(site_path(path)) or "."
    linked = []

    def rewrite_link(link: str) -> str:
        url = urlsplit(link)
        if url.scheme or not url.path:
            return link
        target = (directory / url.path).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            raise SiteError(f"{path.relative_to(ROOT)} links to {link}, which is not in the repository")
        linked.append(target)
        return url._replace(path=posixpath.relpath(site_path(target), here)).geturl()

    text = _listing(path) if path.is_dir() else path.read_text(encoding="utf-8")
    text = dialect.convert(text, rewrite_link)
    if "```mermaid" in text:
        # The theme loads Mermaid from a CDN unless the page has loaded it.
        text += f'\n<script src="{posixpath.relpath(MERMAID, here)}"></script>\n'
    return text, linked


def _listing(directory: Path) -> str:
    title = "Design decisions" if directory == DOCS / "adr" else f"{directory.relative_to(ROOT)}/"
    lines = [f"# {title}", ""]
    for path in sorted(directory.iterdir()):
        if path.suffix == ".md":
            heading = path.read_text(encoding="utf-8").partition("\n")[0].lstrip("# ")
            lines.append(f"- [{heading}]({path.name})")
        elif path.name != "__pycache__" and path.suffix != ".so":
            lines.append(f"- [`{path.name}`]({path.name})")
    return "\n".join(lines) + "\n"


def _source_page(path: Path) -> str:
    lexer = find_lexer_class_for_filename(path.name)
    language = lexer.aliases[0] if lexer else "text"
    code = path.read_text(encoding="utf-8").rstrip()
    return f"{_NOT_SEARCHED}# `{path.relative_to(ROOT)}`\n\n``````{language}\n{code}\n``````\n"


def check_navigation(navigation: list[object], files: Mapping[str, bytes]) -> None:
    """Raise a `SiteError` unless the navigation lists only existing pages, and all pages of docs/."""
    listed = set(_entries(navigation))
    if missing := sorted(listed - files.keys()):
        raise SiteError(f"the navigation in mkdocs.yml lists pages that do not exist: {', '.join(missing)}")
    # The design decisions have a generated index.
    expected = {site_path(page) for page in DOCS.rglob("*.md") if page.parent != DOCS / "adr"}
    if unlisted := sorted(expected - listed):
        raise SiteError(f"add these pages to the navigation in mkdocs.yml: {', '.join(unlisted)}")


def _entries(item: object) -> Iterator[str]:
    if isinstance(item, str):
        yield item
    else:
        for child in item.values() if isinstance(item, dict) else item:
            yield from _entries(child)
