"""Generates client/kvapi from protos/, and checks the protos for lint errors and breaking changes.

    python tools/proto.py generate
    python tools/proto.py check

Code from an older compiler works with newer libraries, but not the reverse. The SDK therefore uses the
output of grpcio-tools 1.76, which also runs with protobuf 6 (ADR 2). The generators have their own
environment, `.venv-proto`.

The lint and compatibility checks use `buf`, which is installed with npm. If a tool is unavailable, its checks
are skipped with a message, or fail if NO_SKIPS is set.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROTOS = ROOT / "protos"
GENERATED = ROOT / "client"
ENVIRONMENT = ROOT / ".venv-proto"
GENERATORS = ("grpcio-tools==1.76.0", "mypy-protobuf==5.1.0", "protobuf==6.33.6")
GENERATOR_PYTHONS = ("3.14",)
"""The Python versions for which grpcio-tools has wheels. On others, pip would compile protoc."""
NO_PYTHON = f"the generators need Python {' or '.join(GENERATOR_PYTHONS)}; put one on PATH as python3.N"
BUF = "@bufbuild/buf@1.76.0"
OUTPUTS = ("python_out", "pyi_out", "grpc_python_out", "mypy_grpc_out")


def main(arguments: list[str]) -> int:
    """Run the command and return the exit code."""
    if arguments == ["generate"]:
        generate(GENERATED)
        return 0
    if arguments == ["check"]:
        return max(check_generated(), check_style())
    print(__doc__, file=sys.stderr)
    return 2


def generate(target: Path) -> None:
    """Generate the modules and type stubs below `target`, and delete those of removed protos."""
    python = _environment()
    # protoc looks for the mypy-protobuf plugin on PATH.
    path = os.pathsep.join([str(python.parent), os.environ.get("PATH", "")])
    protos = sorted(str(proto.relative_to(PROTOS)) for proto in PROTOS.rglob("*.proto"))
    before = _generated(target)
    command = [
        str(python),
        "-m",
        "grpc_tools.protoc",
        f"--proto_path={PROTOS}",
        *(f"--{name}={target}" for name in OUTPUTS),
    ]
    result = subprocess.run(
        [*command, *protos], cwd=PROTOS, env=os.environ | {"PATH": path}, stderr=subprocess.PIPE, text=True
    )
    if result.returncode:
        sys.exit(result.stderr)
    stems = {proto.removesuffix(".proto") for proto in protos}
    for name in before:
        if name.rpartition("_pb2")[0] not in stems:
            (target / name).unlink()


def check_generated() -> int:
    """Check that client/kvapi matches the protos, and return the exit code."""
    if _base_python() is None:
        return _skip("the comparison of client/kvapi with protos/", NO_PYTHON)
    with tempfile.TemporaryDirectory() as scratch:
        generate(Path(scratch))
        committed = _generated(GENERATED)
        fresh = _generated(Path(scratch))
    different = sorted(
        name for name in committed.keys() | fresh.keys() if committed.get(name) != fresh.get(name)
    )
    for name in different:
        print(f"proto: client/{name} is out of date; run `make generate`", file=sys.stderr)
    if not different:
        print(f"proto: {len(committed)} generated files are up to date")
    return 1 if different else 0


def check_style() -> int:
    """Lint the protos, compare them with their previous version in git, and return the exit code."""
    buf, error = _install_buf()
    if error:
        return _skip("lint and breaking changes", error)
    failed = subprocess.run([buf, "lint", "protos"], cwd=ROOT).returncode
    if not failed:
        print("proto: no lint errors")
    against = _last_version()
    if against is None:
        print("proto: skipped the check for breaking changes: git has no earlier version of the protos")
        return 1 if failed else 0
    broken = subprocess.run(
        [buf, "breaking", "protos", "--against", f".git#ref={against},subdir=protos"], cwd=ROOT
    ).returncode
    if not broken:
        print(f"proto: no breaking changes since {against[:12]}")
    return 1 if failed or broken else 0


def _skip(check: str, reason: str) -> int:
    """Report that a check cannot run because its tool is missing, and return the exit code."""
    if os.environ.get("NO_SKIPS"):
        print(f"proto: NO_SKIPS is set, and {check} cannot run: {reason}", file=sys.stderr)
        return 1
    print(f"proto: skipped {check}: {reason}")
    return 0


def _last_version() -> str | None:
    """Return the commit to check compatibility against, or None if there is none.

    PROTO_BASE overrides the choice. Otherwise uncommitted protos are compared with their last committed
    version, and committed protos with the version before.
    """
    base = os.environ.get("PROTO_BASE")
    if base:
        return base
    changed = subprocess.run(
        ["git", "diff", "--quiet", "HEAD", "--", "protos"], cwd=ROOT, capture_output=True
    )
    if changed.returncode not in (0, 1):
        return None
    log = ["git", "log", "-n", "2", "--format=%H", "--", "protos/*.proto"]
    commits = subprocess.run(log, cwd=ROOT, capture_output=True, text=True).stdout.split()
    return next(iter(commits if changed.returncode else commits[1:]), None)


def _generated(root: Path) -> dict[str, bytes]:
    return {
        str(file.relative_to(root)): file.read_bytes()
        for file in sorted((root / "kvapi").rglob("*_pb2*.py*"))
        if file.suffix in (".py", ".pyi")
    }


def _install_buf() -> tuple[Path, str]:
    """Install buf if necessary. Return its path and an error message, which is empty if buf is usable."""
    home = ENVIRONMENT / BUF.replace("/", "-")
    buf = home / "node_modules" / ".bin" / "buf"
    if buf.exists():
        return buf, ""
    npm = shutil.which("npm")
    if npm is None:
        return buf, "installing buf needs npm (on Debian: apt-get install npm)"
    install: list[str | Path] = [
        npm,
        "install",
        "--prefix",
        home,
        "--no-save",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
        "--loglevel=error",
    ]
    installed = subprocess.run([*install, BUF], cwd=ROOT, capture_output=True, text=True)
    usable = (
        not installed.returncode
        and buf.exists()
        and not subprocess.run([buf, "--version"], capture_output=True).returncode
    )
    return buf, "" if usable else f"{BUF} could not be installed from npm: {installed.stderr.strip()[-500:]}"


def _base_python() -> str | None:
    """Return a Python that the generators have wheels for, or None. Prefer the running one."""
    if f"{sys.version_info.major}.{sys.version_info.minor}" in GENERATOR_PYTHONS:
        return sys.executable
    for version in GENERATOR_PYTHONS:
        python = shutil.which(f"python{version}")
        if python and not subprocess.run([python, "-c", "import venv"], capture_output=True).returncode:
            return python
    return None


def _environment() -> Path:
    """Return the interpreter of `.venv-proto`. Recreate the environment if `GENERATORS` has changed."""
    python = ENVIRONMENT / "bin" / "python"
    stamp = ENVIRONMENT / ".generators"
    wanted = "\n".join(GENERATORS)
    if not (python.exists() and stamp.exists() and stamp.read_text() == wanted):
        base = _base_python() or sys.exit(f"proto: {NO_PYTHON}")
        subprocess.run([base, "-m", "venv", "--clear", "--without-pip", ENVIRONMENT], check=True)
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", python]
        subprocess.run([*pip, "install", *GENERATORS], check=True)
        stamp.write_text(wanted)
    return python


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
