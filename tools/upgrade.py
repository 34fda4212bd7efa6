"""Finds the newest versions that the two pyproject.toml allow, and shows what moved. `make upgrade` runs the tests with them.

Owns `constraints.txt`, from which `make setup` and `make install` take the version of everything, and `constraints-lowest.txt`,
which has what comes along with the lowest versions (`lowest`). Both hold for every Python that kvnode runs with, and for every
platform; neither knows where packages come from. Needs the network: uv, which resolves, is fetched for it.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tools import lowest, wheels

CHECKOUT = ("-e ./client[cli]", "-e .[dev,fuzz]")
PYTHON_MIN = "3.11"
HEAD = "# Written by `make upgrade`: {}.\n"


def main() -> int:
    """Resolve both, and write them."""
    pins = lowest.pins()
    lowest_ones = [pin.partition("==")[0] for pin in pins if "==" in pin]
    with tempfile.TemporaryDirectory(prefix="kvnode-upgrade-") as scratch:
        pip = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "--target",
            scratch,
            "uv",
        ]
        subprocess.run(pip, env=wheels.ENVIRONMENT, check=True)
        uv = Path(scratch, "bin", "uv")
        tested = resolve(uv, [*CHECKOUT, *wheels.build_requirements()], wheels.PROJECTS)
        beside = resolve(uv, pins, lowest_ones)
    write(wheels.CONSTRAINTS, "what everything is tested with", tested)
    write(lowest.CONSTRAINTS, "what comes along with the lowest versions of kvnode's dependencies", beside)
    return 0


def resolve(uv: Path, requirements: Iterable[str], without: Iterable[str]) -> str:
    """A line for each package that takes, but for those in `without`; several where Pythons need different ones."""
    command: list[str | Path] = [
        uv,
        "pip",
        "compile",
        "--quiet",
        "--universal",
        "--python-version",
        PYTHON_MIN,
    ]
    command += ["--no-header", "--no-annotate", *(f"--no-emit-package={name}" for name in without), "-"]
    done = subprocess.run(
        command, cwd=wheels.ROOT, input="\n".join(requirements), stdout=subprocess.PIPE, text=True
    )
    if done.returncode:
        sys.exit("upgrade: nothing has changed; uv says why above")
    return done.stdout


def write(file: Path, meaning: str, lines: str) -> None:
    """Replace the file, and say what is different."""
    before = versions(file.read_text() if file.exists() else "")
    after = versions(lines)
    file.write_text(HEAD.format(meaning) + lines)
    moved = [name for name in sorted({**before, **after}) if before.get(name) != after.get(name)]
    print(f"{file.name}: {len(moved)} of {len(after)} moved")
    for name in moved:
        print(f"  {name:<42} {before.get(name, '-'):>14} -> {after.get(name, '-')}")


def versions(lines: str) -> dict[str, str]:
    """By package; of one that different Pythons need in different versions, all."""
    found: dict[str, str] = {}
    for name, version in re.findall(r"^([\w-]+)==(\S+)", lines, re.MULTILINE):
        found[name] = f"{found[name]}, {version}" if name in found else version
    return found


if __name__ == "__main__":
    sys.exit(main())
