"""An extension of mkdocstrings' parser that shows the `Example:` sections of docstrings as Python code."""

from __future__ import annotations

import re
from typing import Any

import griffe

_EXAMPLE = re.compile(r"^Example:\n((?:    .*\n|\n)*    .*)", re.MULTILINE)


class FenceExamples(griffe.Extension):
    """Puts a code fence around each example, which would otherwise be rendered as a paragraph."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = _EXAMPLE.sub(r"Examples:\n    ```python\n\1\n    ```", obj.docstring.value)
