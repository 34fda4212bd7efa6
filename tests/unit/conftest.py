"""Fails any unit test that opens a socket, starts a process or imports whole nodes. See tests/README.md."""

from __future__ import annotations

import ast
import functools
import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import grpc
import pytest

from tests.support.source_files import ROOT

FORBIDDEN_CALLS = (
    # socket.socketpair() calls none of these, so the event loop can still create its wake-up pipe.
    (socket.socket, ("bind", "connect", "connect_ex", "listen", "sendto")),
    # grpcio opens its sockets in C.
    (grpc, ("server", "insecure_channel", "secure_channel")),
    (grpc.aio, ("server", "insecure_channel", "secure_channel")),
    (subprocess.Popen, ("__init__",)),
    (os, ("fork",)),
)
WHOLE_NODES = ("tests.sim.", "tests.support.in_memory_cluster")
ALLOWED_FAKES = frozenset(("tests.sim.disk", "tests.sim.loop"))
"""These two parts of the simulator also serve a single component."""


def refuse(call: str) -> Callable[..., NoReturn]:
    """Return a replacement for `call` that fails the test.

    The failure is a BaseException, so error handling in the code under test does not swallow it.
    """

    def refused(*arguments: object, **options: object) -> NoReturn:
        pytest.fail(
            f"a unit test called {call}; move it to tests/component, "
            "or to tests/integration if it needs a running kvnode"
        )

    return refused


@functools.cache
def imported_test_modules(file: Path) -> frozenset[str]:
    """Return the modules below tests/ that `file` imports at its top level, directly or transitively."""
    found: set[str] = set()
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found.update((node.module, *(f"{node.module}.{alias.name}" for alias in node.names)))
    paths = {name: ROOT / f"{name.replace('.', '/')}.py" for name in found if name.startswith("tests.")}
    modules = {name: path for name, path in paths.items() if path.exists()}
    return frozenset(modules).union(*map(imported_test_modules, modules.values()))


@pytest.fixture(scope="module", autouse=True)
def _no_sockets_processes_or_whole_nodes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Install the guard with module scope, so that it also covers module-scoped fixtures."""
    for module in sorted(imported_test_modules(request.path) - ALLOWED_FAKES):
        if module.startswith(WHOLE_NODES):
            pytest.fail(
                f"a unit test imports {module}, which is for tests of whole nodes; "
                "move it to tests/sim/directed"
            )
    with pytest.MonkeyPatch.context() as patch:
        for owner, names in FORBIDDEN_CALLS:
            for name in names:
                patch.setattr(owner, name, refuse(f"{owner.__name__}.{name}"))
        yield
