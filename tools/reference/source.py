"""Finds definitions and their docstrings in the source files.

Python does not keep the docstrings of attributes, compiled modules keep none, and the text of an annotation
at run time depends on the version of Python. The sources have none of these problems.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Definition(NamedTuple):
    """A class, a function or a variable."""

    module: str
    name: str
    node: ast.stmt
    docstring: str
    overloads: tuple[Function, ...] = ()

    def text(self, node: ast.expr) -> str:
        """Return the source of an expression of this definition, on one line."""
        lines = _source(self.module).encode().splitlines()[node.lineno - 1 : node.end_lineno]
        lines[-1] = lines[-1][: node.end_col_offset]
        lines[0] = lines[0][node.col_offset :]
        text = " ".join(line.decode().strip() for line in lines)
        return text.replace("[ ", "[").replace(", ]", "]").replace(" ]", "]")

    def members(self) -> dict[str, Definition]:
        """Return the members of a class without the inherited ones, including the attributes of instances."""
        members = _definitions(self.module, self.node.body)
        if constructor := members.get("__init__"):
            assigned = _definitions(self.module, constructor.node.body).values()
            members |= {attribute.name: attribute for attribute in assigned if attribute.docstring}
        return members

    def bases(self) -> list[Definition]:
        """Return the direct base classes that the project defines."""
        names = [self.text(base).partition("[")[0] for base in self.node.bases]
        return [base for name in names if (base := find(self.module, name))]


def find(module: str, name: str) -> Definition | None:
    """Return the definition of a name that a module defines or imports, or None if it is external."""
    if defined := module_members(module).get(name):
        return defined
    owner, _, attribute = name.partition(".")
    for statement in _statements(_parse(module)):
        if isinstance(statement, ast.ImportFrom):
            for alias in statement.names:
                if (alias.asname or alias.name) == owner and attribute:
                    return find(f"{statement.module}.{alias.name}", attribute)
                if (alias.asname or alias.name) == owner:
                    return find(statement.module, alias.name)
    return None


@functools.cache
def module_members(module: str) -> dict[str, Definition]:
    """Return the definitions of a module."""
    return _definitions(module, _parse(module))


def of_class(cls: type) -> Definition:
    """Return the definition of a class."""
    return find(cls.__module__, cls.__name__)


@functools.cache
def _source(module: str) -> str:
    """Return the source of a module, or an empty string if it is not in the repository."""
    stem = module.replace(".", "/")
    paths = [root / f"{stem}{end}" for root in (ROOT, ROOT / "client") for end in (".py", "/__init__.py")]
    return next((path.read_text(encoding="utf-8") for path in paths if path.exists()), "")


@functools.cache
def _parse(module: str) -> list[ast.stmt]:
    return ast.parse(_source(module)).body


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements that a type checker sees."""
    for statement in body:
        match statement:
            case ast.If(test=ast.Name("TYPE_CHECKING")):
                yield from statement.body
            case _:
                yield statement


def decorators(node: ast.stmt) -> set[str]:
    """Return the last part of the name of each decorator, such as "overload" or "setter"."""
    names = [ast.unparse(decorator) for decorator in getattr(node, "decorator_list", ())]
    return {name.partition("(")[0].rpartition(".")[2] for name in names}


def _definitions(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    found: dict[str, Definition] = {}
    for node, following in itertools.pairwise([*_statements(body), None]):
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                if "setter" in decorators(node):
                    continue
                earlier = found.get(name, Definition(module, name, node, ""))
                overloads = earlier.overloads + ((node,) if "overload" in decorators(node) else ())
                docstring = ast.get_docstring(node) or earlier.docstring
                found[name] = Definition(module, name, node, docstring, overloads)
            case (
                ast.Assign(targets=[ast.Name(name) | ast.Attribute(attr=name)])
                | ast.AnnAssign(target=ast.Name(name) | ast.Attribute(attr=name))
            ):
                match following:
                    case ast.Expr(ast.Constant(str(docstring))):
                        found[name] = Definition(module, name, node, inspect.cleandoc(docstring))
                    case _:
                        found[name] = Definition(module, name, node, "")
    return found
