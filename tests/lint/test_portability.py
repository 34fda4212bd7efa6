"""Checks that the calls which only some systems have stay in `kvcommon.portable`."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.support.other_systems.sitecustomize import (
    LINUX_FILES,
    LINUX_ONLY,
    POSIX_MODULES,
    POSIX_ONLY,
    is_listed,
)
from tests.support.source_files import PRODUCT, ROOT, imports, parse, python_files

PORTABLE = "client/kvcommon/portable.py"
NEED_POSIX = (
    "kvnode/",
    "client/kvctl/commands/lock.py",
    "client/kvctl/locking/",
    "client/kvctl/playground/",
    "client/kvwire/server/",
)
"""The code that does not run on Windows."""
GUARDED = {
    # kvwire imports no other package of the project, so it has its own fallbacks.
    "client/kvwire/client/direct.py": {"select.poll", "select.POLLIN", "select.POLLOUT"},
    "client/kvwire/client/loop_thread.py": {"signal.pthread_sigmask", "signal.SIG_BLOCK", "signal.SIGPIPE"},
    "client/kvwire/core/addresses.py": {"socket.AF_UNIX", "socket.SO_REUSEPORT"},
    "client/kvwire/core/credentials.py": {
        "ctypes.CDLL",
        "os.memfd_create",
        "/proc/self/fd",
        "/proc/self/fd/",
    },
    "client/kvwire/server/handshakes.py": {"select.POLLRDHUP"},
    # These modules skip a step without POSIX.
    "client/kvcommon/interrupts.py": {"os.set_blocking"},
    "client/kvcommon/atomic_write.py": {"os.fchmod", "os.fchown"},
}
"""The uses that are reached only where they exist."""


def unportable(tree: ast.Module, *, needs_posix: bool) -> Iterator[str]:
    """Yield the names and paths in a module that a system on which it must run lacks."""
    names = [name for name, _ in imports(tree)]
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names.append(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and LINUX_FILES.match(node.value):
            yield node.value
    for name in names:
        module, _, member = name.partition(".")
        # The fsync of macOS is not durable, and the functions of the C library differ between systems.
        if name in ("os.fsync", "ctypes.CDLL") or (member and is_listed(LINUX_ONLY, module, member)):
            yield name
        elif not needs_posix and (
            name in POSIX_MODULES or (member and is_listed(POSIX_ONLY, module, member))
        ):
            yield name


def test_only_one_module_uses_calls_that_some_systems_lack() -> None:
    files = {file.relative_to(ROOT).as_posix(): file for file in python_files(*PRODUCT)}
    found = {
        path: names
        for path, file in files.items()
        if path != PORTABLE
        and (names := set(unportable(parse(file), needs_posix=path.startswith(NEED_POSIX))))
    }
    assert found == GUARDED, f"move the call to {PORTABLE}, and give it a fallback"


@pytest.mark.parametrize(
    ("code", "needs_posix", "expected"),
    [
        ("os.fdatasync(1); os.fork()", True, ["os.fdatasync"]),
        ("from os import pidfd_open", True, ["os.pidfd_open"]),
        ("open(f'/proc/{pid}/fd'); get('/proclaim')", True, ["/proc/"]),
        ("import fcntl, os; signal.SIGHUP; signal.SIGINT", False, ["fcntl", "signal.SIGHUP"]),
    ],
)
def test_rule_finds_names_imports_and_paths(code: str, needs_posix: bool, expected: list[str]) -> None:
    assert list(unportable(ast.parse(code), needs_posix=needs_posix)) == expected
