"""Which modules are compiled, and how: mypyc turns them into extension modules, from the same sources that run interpreted.

Owns the list. What stands in it takes the most time of a busy node, has no coroutines, and keeps the rules of
`tests/lint/compiled.py`: mypyc gives some valid Python another meaning (docs/adr/0011-compiled-by-mypyc.md).

    python tools/compiled.py            compiles both packages in place
    python tools/compiled.py --clean    takes that back
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
BUILD = "build/compiled"
"""Below each package: the C sources, and what comes of them."""
OFF = "KVNODE_COMPILED"
"""Environment variable: 0 makes plain wheels, as for a machine without a compiler."""
OPT_LEVEL = "KVNODE_OPT_LEVEL"
"""Environment variable: the C compiler's -O, 2 by default."""

CLIENT = (
    "kvcommon/hashing.py",
    "kvcommon/histogram.py",
    *(
        f"kvwire/core/{name}.py"
        for name in (
            *("codes", "compression", "connection", "frames", "header_block", "headers", "large_messages", "limits", "memory"),
            *("metadata", "output", "rate_limits", "receive_buffer", "scheduler", "stream"),
        )
    ),
    *(f"kvwire/server/{name}.py" for name in ("admission", "call", "connection", "method", "responses")),
    *(f"kvwire/client/{name}.py" for name in ("connection", "stream")),
)
SERVER = (
    *(f"kvnode/{name}.py" for name in ("invariant", "limits", "plain", "types", "wire")),
    *(
        f"kvnode/api/{name}.py"
        for name in ("callers", "check_expiry", "check_peer", "convert", "judge", "overload", "peer_streams", "short_way")
    ),
    "kvnode/backup/shard_snapshot.py",
    "kvnode/security/authenticator.py",
    *(
        f"kvnode/observability/{name}.py"
        for name in ("calls", "log_times", "outcomes", "recorder", "request_log", "stages", "token_bucket")
    ),
    *(
        f"kvnode/protocol/{name}.py"
        for name in (
            "clock",
            "lease_clock",
            "ready",
            "eventual/pending",
            "eventual/conflict",
            "eventual/watermarks",
            "eventual/write",
        )
    ),
    *(f"kvnode/protocol/two_phase_commit/{name}.py" for name in ("lock_queue", "locks")),
    *(
        f"kvnode/protocol/raft/{name}.py"
        for name in (
            *("candidate", "configuration", "core", "follower", "leader", "leadership", "log", "progress", "quorum", "role"),
            *("messages", "validation"),
        )
    ),
    *(f"kvnode/routing/{name}.py" for name in ("context", "intake", "responses", "seen", "session", "shard_map")),
    *(
        f"kvnode/runtime/{name}.py"
        for name in ("appends", "driver", "envelope", "heartbeats", "inbound", "lives", "log_batch", "outbox", "tokens")
    ),
    *(
        f"kvnode/shard/{name}.py"
        for name in (
            *("client_sessions", "collection", "evaluate", "freshness", "held_rows", "numbers", "outcomes", "place", "replica"),
            *("events", "expiry", "growth", "leases", "proposals", "rows", "sequencer", "sequences", "state"),
            *("state_machine", "superseded", "transaction_table", "version", "waiting_writes", "waits"),
        )
    ),
    *(f"kvnode/storage/{name}.py" for name in ("checksums", "frame", "log", "records", "snapshot", "table")),
    *(f"kvnode/watch/{name}.py" for name in ("audience", "cursor", "filter", "page", "stream")),
)
PACKAGES = {"client": CLIENT, ".": SERVER}
"""By the directory of their setup.py, relative to the checkout."""


def extensions(package: str) -> list[Any]:
    """The extension modules for setuptools; none where a plain package is wanted, or no compiler is there."""
    if not {"bdist_wheel", "build_ext"} & set(sys.argv) or os.environ.get(OFF) == "0":
        return []
    if not can_compile():
        print("There is no C compiler, or no Python.h: the package will run interpreted, at a third to a half of the speed.")
        print("On Debian: apt-get install gcc python3-dev")
        return []
    from mypyc.build import mypycify

    files = [f"--config-file={ROOT}/tools/mypyc.ini", *PACKAGES[package]]
    # One library for each top-level package: calls between its modules are direct, and mypyc's runtime is in the caches once.
    tops = sorted({module.split("/")[0] for module in PACKAGES[package]})
    groups: list[tuple[list[str], str | None]] = [
        ([module for module in PACKAGES[package] if module.startswith(f"{top}/")], f"{top}.compiled") for top in tops
    ]
    level = os.environ.get(OPT_LEVEL, "2")
    made: list[Any] = mypycify(files, opt_level=level, debug_level="0", separate=groups, multi_file=True, target_dir=BUILD)
    for extension in made:
        # (The directory: findings/mypyc_group_in_a_package.sh.)
        extension.include_dirs = [*extension.include_dirs, f"{BUILD}/{extension.name.split('.')[0]}"]
        extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden", "-fno-plt"]
    return made


def commands(package: str) -> dict[str, Any]:
    """Return the setuptools commands that replace the standard ones for `package`, a key of `PACKAGES`."""
    from setuptools.command.build_ext import build_ext
    from setuptools.command.sdist import sdist

    class WithBuildInputs(sdist):
        """Adds the files that the build reads. MANIFEST.in cannot name them: for the client they are outside the project."""

        def make_release_tree(self, base_dir: str, files: list[str]) -> None:
            super().make_release_tree(base_dir, files)
            inputs = [ROOT / "tools/compiled.py", ROOT / "tools/mypyc.ini"]
            if package == ".":  # mypyc compiles the server against the types of the client.
                inputs += [file for top in ("kvapi", "kvclient", "kvwire") for file in (ROOT / "client" / top).rglob("*.py*")]
            for file in inputs:
                if file.suffix != ".pyc":
                    copy = Path(base_dir, file.relative_to(ROOT))
                    copy.parent.mkdir(parents=True, exist_ok=True)
                    copy.unlink(missing_ok=True)  # It may be a hard link to the original.
                    shutil.copy(file, copy)

    class OnAllCores(build_ext):
        """Compiles the files of one library in parallel, which setuptools leaves to one core."""

        def build_extensions(self) -> None:
            compile_in_turn = self.compiler.compile
            with ThreadPoolExecutor(os.cpu_count()) as pool:

                def compile_at_once(sources: list[str], **options: Any) -> list[str]:
                    return list(pool.map(lambda source: compile_in_turn([source], **options)[0], sources))

                self.compiler.compile = compile_at_once
                super().build_extensions()

    return {"build_ext": OnAllCores, "sdist": WithBuildInputs}


def can_compile() -> bool:
    """Return whether this machine has a C compiler and the headers of this Python."""
    compiler = (sysconfig.get_config_var("CC") or "cc").split()
    include = sysconfig.get_path("include")
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "probe.c")
        source.write_text("#include <Python.h>\n")
        command = [*compiler, f"-I{include}", "-c", source, "-o", source.with_suffix(".o")]
        try:
            return subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode == 0
        except OSError:
            return False


def clean() -> None:
    """Remove what was compiled in place: the sources count again."""
    for package in PACKAGES:
        shutil.rmtree(ROOT / package / BUILD, ignore_errors=True)
        for place in ROOT.joinpath(package).glob("kv*"):
            for made in place.rglob("*.so"):
                made.unlink()


def main() -> int:
    """Compile in place, or (`--clean`) take that back."""
    clean()
    if sys.argv[1:] == ["--clean"]:
        return 0
    for package in PACKAGES:
        places = [f"--build-temp={BUILD}/temp", f"--build-lib={BUILD}/lib"]
        command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace", *places]
        done = subprocess.run(command, cwd=ROOT / package)
        if done.returncode:
            return done.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
