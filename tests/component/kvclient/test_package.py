"""Tests the kvclient package as a whole: generated code, dependencies and typing."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import kvclient

PACKAGE = Path(kvclient.__file__).parent
ALLOWED = {"kvclient", "kvcommon", "kvapi", "kvwire", "grpc", "google", "opentelemetry", "xxhash"}
FOR_TYPE_CHECKERS = {"typing_extensions"}


def test_generated_blocking_client_is_up_to_date() -> None:
    done = subprocess.run(
        [sys.executable, str(PACKAGE.parent.parent / "tools" / "unasync.py"), "--check"],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr


def test_package_imports_only_dependencies_of_the_client_wheel() -> None:
    """The adapters may also import their frameworks, which tests/lint/test_house_rules.py checks."""
    for path in sorted({*PACKAGE.rglob("*.py")} - {*PACKAGE.glob("contrib/[a-z]*.py")}):
        roots = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                roots |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0
                roots.add((node.module or "").partition(".")[0])
        assert "kvcommon.certificates" not in path.read_text(encoding="utf-8"), path
        optional = {"pydantic"} if path.name == "_models.py" else set()
        assert roots - set(sys.stdlib_module_names) <= ALLOWED | FOR_TYPE_CHECKERS | optional, path


def test_package_has_py_typed_marker() -> None:
    assert (PACKAGE / "py.typed").exists()
