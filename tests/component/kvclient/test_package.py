"""What the package promises as a whole."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import kvclient

PACKAGE = Path(kvclient.__file__).parent
ALLOWED = {"kvclient", "kvcommon", "kvapi", "kvwire", "grpc", "google", "opentelemetry", "xxhash"}


def test_sync_twin_is_what_the_generator_makes() -> None:
    """The two clients cannot drift apart."""
    done = subprocess.run(
        [sys.executable, str(PACKAGE.parent.parent / "tools" / "unasync.py"), "--check"],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr


def test_imports_only_what_the_thin_wheel_depends_on() -> None:
    """Never the server, nor anything else that is not declared."""
    for path in sorted(PACKAGE.rglob("*.py")):
        roots = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                roots |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0
                roots.add((node.module or "").partition(".")[0])
        assert "kvcommon.certificates" not in path.read_text(encoding="utf-8"), path
        assert roots - set(sys.stdlib_module_names) <= ALLOWED, path


def test_package_is_typed() -> None:
    """Type checkers look inside."""
    assert (PACKAGE / "py.typed").exists()
