"""Compiles the nodes and the simulator with mypyc, and runs `tests.sim.run` on the result with all checks.

    python -m tests.sim.compiled --minutes 60    # The options are those of tests.sim.run.

The checks wrap methods of the nodes. The released wheels do not allow that, because compiled code calls
methods directly. This build therefore compiles a copy of the sources in which each method in `HOOKED` is an
attribute of its instance. A check that wraps any other compiled method fails with AttributeError.
"""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tools.compiled import BUILD, CLIENT, ROOT, SERVER, SWITCH

TREE = ROOT / "build/sim"
"""The copy of the sources. It is kept, so that a build compiles only the libraries that have changed."""
COPIED = ("kvnode", "client/kv*", "tests/sim", "tests/support", "tools")

HOOKED = {
    "kvnode/protocol/lease_clock.py": ("LeaseClock", ("read",)),
    "kvnode/protocol/raft/core.py": ("Raft", ("on_heartbeat", "on_request_vote")),
    "kvnode/routing/leader_client.py": ("LeaderClient", ("ask",)),
    "kvnode/routing/read_index.py": ("ReadIndexes", ("_index_of", "request")),
    "kvnode/shard/event_buffer.py": ("EventBuffer", ("evict",)),
    "kvnode/shard/eventual_writes.py": ("EventualWrites", ("_apply",)),
    "kvnode/shard/prepared_transactions.py": ("PreparedTransactions", ("_end", "_vote")),
    "kvnode/shard/proposals.py": ("Proposals", ("add",)),
    "kvnode/shard/replica.py": (
        "Replica",
        (
            "accept",
            "before_freeze",
            "configure",
            "on_flushed",
            "on_snapshot_installed",
            "propose",
            "read",
            "ready",
        ),
    ),
    "kvnode/shard/result_recorder.py": ("ResultRecorder", ("record",)),
    "kvnode/shard/row_writer.py": ("RowWriter", ("write",)),
    "kvnode/shard/state_machine.py": ("StateMachine", ("apply", "reload")),
    "kvnode/storage/wal.py": ("Wal", ("truncate", "write")),
}
"""The compiled methods that checks and crash points wrap, with their module and class."""

PERIODIC = (
    "kvnode/protocol/failure_detection/detector.py",
    "kvnode/protocol/failure_detection/health.py",
    "kvnode/protocol/failure_detection/phi.py",
    "kvnode/protocol/failure_detection/reachability.py",
)
"""Modules that the wheels do not compile. They run on timers, so they are hot only in virtual time."""
SIMULATOR = (
    "tests/sim/durable.py",
    "tests/sim/forwarded_calls.py",
    "tests/sim/invariant_checker.py",
    "tests/sim/leader_invariants.py",
    "tests/sim/limit_invariants.py",
    "tests/sim/lock_age.py",
    "tests/sim/named_crash_points.py",
    "tests/sim/network.py",
    "tests/sim/processor.py",
    "tests/sim/quorums.py",
    "tests/sim/raft_invariants.py",
    "tests/sim/relay_streams.py",
    "tests/sim/replica_invariants.py",
    "tests/sim/scheduler.py",
    "tests/sim/staleness.py",
    "tests/sim/trace.py",
    "tests/sim/txn_invariants.py",
    "tests/sim/wall_clock.py",
)
"""The simulator's hot modules. They follow the rules in `tests/lint/compiled.py`."""
PACKAGES = {
    "client": tuple(module for module in CLIENT if not module.startswith("kvwire/")),
    ".": (*SERVER, *PERIODIC, *SIMULATOR),
}
SETUP = f"""\
from setuptools import setup
from tools.compiled import setup_arguments

directories = {{name: "client/" + name for name in ("kvclient", "kvcommon")}}
setup(name="sim", packages=[], package_dir=directories, **setup_arguments({PACKAGES!r}))
"""


def with_hooks(source: str, class_name: str, names: Sequence[str]) -> str:
    """Rename methods, and let `__init__` store them under their old names. Line numbers do not change."""
    classes = {node.name: node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)}
    methods = {node.name: node for node in classes[class_name].body if isinstance(node, ast.FunctionDef)}
    lines = source.split("\n")
    assignments = ""
    for name in names:
        method = methods[name]
        lines[method.lineno - 1] = lines[method.lineno - 1].replace(f"def {name}(", f"def {name}_unhooked(")
        returned = ast.unparse(method.returns or ast.Constant(None))
        assignments += f"self.{name}: _Hook[..., {returned}] = self.{name}_unhooked; "
    first = methods["__init__"].body[0]
    lines[first.lineno - 1] = " " * first.col_offset + assignments + lines[first.lineno - 1].lstrip()
    return "\n".join([*lines, "from collections.abc import Callable as _Hook\n"])


def _sources(root: Path) -> Iterator[str]:
    for top in (path for pattern in COPIED for path in root.glob(pattern)):
        for path in (top, *top.rglob("*")):
            if path.is_file() and path.suffix not in (".pyc", ".so"):
                yield path.relative_to(root).as_posix()


def _copy_sources() -> None:
    """Update `TREE`. Unchanged files keep their modification times."""
    files = {name: (ROOT / name).read_bytes() for name in _sources(ROOT)}
    files["setup.py"] = SETUP.encode()
    for name, hooks in HOOKED.items():
        files[name] = with_hooks(files[name].decode(), *hooks).encode()
    for name in set(_sources(TREE)) - set(files):
        (TREE / name).unlink()
    for name, content in files.items():
        path = TREE / name
        if not path.exists() or path.read_bytes() != content:
            (TREE / "built").unlink(missing_ok=True)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def environment(root: Path) -> dict[str, str]:
    """Return the environment in which `python -P` imports the nodes and the simulator from `root`."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (root, root / "client")))}


def build() -> Path:
    """Compile the sources unless they are unchanged, and return the root of the compiled copy."""
    _copy_sources()
    if (TREE / "built").exists():
        return TREE
    print("Compiling the simulator. After a change to kvnode, this takes several minutes.", file=sys.stderr)
    # The library of a module that is no longer listed would hide the module's source.
    for library in [path for pattern in COPIED for path in TREE.glob(f"{pattern}/**/*.so")]:
        library.unlink()
    # mypyc 2.4.1 has crashed in incremental builds.
    shutil.rmtree(TREE / ".mypy_cache", ignore_errors=True)
    directories = [f"--build-temp={BUILD}/temp", f"--build-lib={BUILD}/lib"]
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace", *directories]
    # The simulator's library calls kvnode's, so it has to work around findings/mypyc_group_calls_group.sh.
    variables = {**environment(TREE), SWITCH: "1", "CPPFLAGS": "-fcommon"}
    subprocess.run(command, cwd=TREE, env=variables, check=True)
    (TREE / "built").touch()
    return TREE


if __name__ == "__main__":
    os.execve(
        sys.executable, [sys.executable, "-P", "-m", "tests.sim.run", *sys.argv[1:]], environment(build())
    )
