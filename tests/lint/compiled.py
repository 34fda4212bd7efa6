"""Finds code patterns whose behaviour mypyc silently changes. Each was observed with mypy 2.4.1.

Code that mypyc rejects, or that fails on import, needs no rule, because the tests also run on the compiled
modules.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef


def changed_by_mypyc(tree: ast.Module) -> Iterator[tuple[str, ast.AST]]:
    """Yield a description and the AST node of each pattern that compiled modules must not use."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await):
            yield (
                "mypyc miscompiles coroutines: an exception re-raised after an await is lost, "
                "and `return next(...)` returns None",
                node,
            )
        elif isinstance(node, ast.FunctionDef):
            if node.args.posonlyargs and node.args.kwarg is not None:
                yield "mypyc drops a keyword argument that is named like a positional-only parameter", node
            if not _is_context_manager(node):
                yield from _yields_with_cleanup(node)
        elif isinstance(node, ast.For):
            yield from _changed_in_loop(node)
        elif isinstance(node, ast.MatchSequence) and any(
            isinstance(part, ast.MatchStar) for part in node.patterns
        ):
            yield "with mypyc, a starred sequence pattern does not match tuples", node


def _is_context_manager(function: ast.FunctionDef) -> bool:
    return any("contextmanager" in ast.unparse(decorator) for decorator in function.decorator_list)


def _yields_with_cleanup(function: ast.FunctionDef) -> Iterator[tuple[str, ast.AST]]:
    """Find yields inside `with` or `try`. mypyc skips the cleanup of an abandoned generator."""
    for node in ast.walk(function):
        if isinstance(node, ast.With | ast.Try) and any(
            isinstance(part, ast.Yield | ast.YieldFrom) for part in ast.walk(node)
        ):
            yield "with mypyc, this block's cleanup is skipped if the generator is abandoned", node


def _changed_in_loop(loop: ast.For) -> Iterator[tuple[str, ast.AST]]:
    """Find assignments to a variable that the loop iterates over. mypyc rereads it on each iteration."""
    over = {node.id for node in _loop_operands(loop.iter) if isinstance(node, ast.Name)}
    for node in (part for statement in loop.body for part in ast.walk(statement)):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in over:
            yield f"with mypyc, assigning to `{node.id}` inside the loop makes the loop skip items", node


def _loop_operands(iterated: ast.expr) -> list[ast.expr]:
    if (
        isinstance(iterated, ast.Call)
        and isinstance(iterated.func, ast.Name)
        and iterated.func.id in ("range", "enumerate", "zip")
    ):
        return iterated.args
    return [iterated]
