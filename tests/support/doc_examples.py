"""Extracts and runs the Python examples of a documentation page.

A plain block runs as a program. A block marked `async` runs inside `async with kvclient.connect(...) as kv`.
The address kv://127.0.0.1:7401 is replaced with the URI of the test's cluster.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import kvclient
from tests.support.source_files import ROOT

ADDRESS = re.compile(r"kv://127\.0\.0\.1:7401[0-9.:,]*")
_BLOCK = re.compile(r"^```python( async)?\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class Example(NamedTuple):
    """A Python code block of a page."""

    page: Path
    line: int
    """The line of the page on which the code starts."""
    is_inside: bool
    """Whether the code expects a connected client named `kv`."""
    code: str

    def __str__(self) -> str:
        return self.code.strip().splitlines()[0][:40]

    def run(self, uri: str) -> None:
        """Run the example against the cluster at `uri`. Tracebacks show the line numbers of the page."""
        if not self.is_inside:
            exec(self._compiled(ADDRESS.sub(uri, self.code), 0), {"__name__": "__main__"})
            return
        asyncio.run(self._run_inside(uri))

    async def _run_inside(self, uri: str) -> None:
        names: dict[str, Any] = {"kvclient": kvclient, "asyncio": asyncio}
        body = "".join(f"    {line}" for line in self.code.splitlines(keepends=True))
        exec(self._compiled(f"async def block(kv):\n{body}", 1), names)
        block: Callable[[kvclient.AsyncClient], Any] = names["block"]
        async with kvclient.connect(uri) as kv:
            await block(kv)

    def _compiled(self, code: str, added: int) -> Any:
        return compile("\n" * (self.line - 1 - added) + code, str(self.page), "exec")


def examples(name: str) -> list[Example]:
    """Return the examples of the page `docs/<name>`, in order."""
    return examples_of(ROOT / "docs" / name)


def examples_of(page: Path) -> list[Example]:
    """Return the examples of any Markdown file, in order."""
    text = page.read_text(encoding="utf-8")
    return [
        Example(page, text.count("\n", 0, match.start(2)) + 1, bool(match[1]), match[2])
        for match in _BLOCK.finditer(text)
    ]
