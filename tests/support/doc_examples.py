"""The Python examples of a page of documentation, run as they stand.

Whole programs run alone; blocks marked `async` run inside `async with kvclient.connect(...) as kv`. Wherever the page says
kv://127.0.0.1:7401, they talk to the test's cluster.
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
    """A block of Python."""

    page: Path
    line: int
    """Of the page, where its code begins."""
    is_inside: bool
    """Whether it needs a client, `kv`."""
    code: str

    def __str__(self) -> str:
        return self.code.strip().splitlines()[0][:40]

    def run(self, uri: str) -> None:
        """Against the cluster at `uri`. Raises what it raises, with the line of the page."""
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
    """Those of a page in `docs/`, in order."""
    page = ROOT / "docs" / name
    text = page.read_text(encoding="utf-8")
    return [
        Example(page, text.count("\n", 0, match.start(2)) + 1, bool(match[1]), match[2])
        for match in _BLOCK.finditer(text)
    ]
