"""Finds Python that mypyc compiles into something else, without a word. Each shape was seen with mypy 2.4.1.

What mypyc refuses, or what fails at the first import, needs no rule: the tests run on the compiled modules, too.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef


def changed_by_mypyc(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    """What must not stand in a compiled module, and where it does."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await):
            yield (
                "a coroutine: an exception that is raised again behind an await is lost, and `return next(...)` gives None",
                node,
            )
        elif isinstance(node, ast.FunctionDef):
            if node.args.posonlyargs and node.args.kwarg is not None:
                yield "a field named as a positional-only parameter is lost", node
            if not _is_context_manager(node):
                yield from _held_open(node)
        elif isinstance(node, ast.For):
            yield from _changed_in_loop(node)
        elif isinstance(node, ast.MatchSequence) and any(
            isinstance(part, ast.MatchStar) for part in node.patterns
        ):
            yield "a pattern with a star refuses tuples", node


def _is_context_manager(function: ast.FunctionDef) -> bool:
    return any("contextmanager" in ast.unparse(decorator) for decorator in function.decorator_list)


def _held_open(function: ast.FunctionDef) -> Iterator[tuple[str, ast.AST]]:
    """A generator that somebody stops reading is never closed: what it would do then is not done."""
    for node in ast.walk(function):
        if isinstance(node, ast.With | ast.Try) and any(
            isinstance(part, ast.Yield | ast.YieldFrom) for part in ast.walk(node)
        ):
            yield "a generator that is left by `break` never gets to the end of this block", node


def _changed_in_loop(loop: ast.For) -> Iterator[tuple[str, ast.AST]]:
    """A loop over a local variable, or up to one, looks at it anew each time."""
    over = {node.id for node in _looked_at(loop.iter) if isinstance(node, ast.Name)}
    for node in (part for statement in loop.body for part in ast.walk(statement)):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in over:
            yield f"the loop follows `{node.id}`, and skips items when it is assigned to", node


def _looked_at(iterated: ast.expr) -> list[ast.expr]:
    if (
        isinstance(iterated, ast.Call)
        and isinstance(iterated.func, ast.Name)
        and iterated.func.id in ("range", "enumerate", "zip")
    ):
        return iterated.args
    return [iterated]
