"""Finds and parses the project's source files for the lint tests."""

from __future__ import annotations

import ast
import functools
import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = (
    "kvnode",
    "client/kvclient",
    "client/kvcommon",
    "client/kvctl",
    "client/kvtesting",
    "client/kvwire",
)
_GENERATED = ("build", "dist", "node_modules", "kvapi", "__pycache__")
"""Directories with generated or third-party files."""


def python_files(*below: str) -> list[Path]:
    """Return the hand-written Python files under the given directories, in a stable order."""
    return [file for directory in below for file in _files(ROOT / directory) if file.suffix == ".py"]


def text_files() -> list[Path]:
    """Return all hand-written files, including configuration and documentation."""
    return list(_files(ROOT))


def _files(below: Path) -> Iterator[Path]:
    for directory, subdirectories, names in os.walk(below):
        subdirectories[:] = sorted(
            name
            for name in subdirectories
            if name not in _GENERATED
            and not name.endswith(".egg-info")
            and (not name.startswith(".") or name == ".ci")
        )
        for name in sorted(names):
            if name != ".git":  # In a git worktree, .git is a file.
                yield Path(directory) / name


@functools.cache
def parse(file: Path) -> ast.Module:
    """Return the cached syntax tree of a file."""
    return ast.parse(file.read_text(encoding="utf-8"), str(file))


def place(file: Path, node: ast.AST | int) -> str:
    """Format a source location, such as "kvnode/config/settings.py:12"."""
    line = node if isinstance(node, int) else getattr(node, "lineno", 1)
    return f"{file.relative_to(ROOT)}:{line}"


def imports(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    """Yield each import's name and AST node. Both `import a.b` and `from a import b` give "a.b"."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name, node
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield f"{node.module}.{alias.name}", node
