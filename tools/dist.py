"""Builds the files of a release, for `make dist` and `make deb`. See docs/releasing.md."""

from __future__ import annotations

import argparse
import hashlib
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from tools import deb, wheels
from tools.compiled import NO_COMPILER, can_compile

PATTERNS = ("kvnode*.tar.gz", "kvnode*.whl", "kvnode*.deb")


def main() -> None:
    """Build the files into the given directory, and print each one when it is ready."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the output directory; older files in it are replaced")
    parser.add_argument("--only-deb", action="store_true", help="build only the Debian package")
    options = parser.parse_args()
    if not can_compile():
        sys.exit(f"error: {NO_COMPILER}\nA pure Python installation needs no compiler: pip install .")
    if reason := deb.missing_requirement():
        if options.only_deb:
            sys.exit(f"error: cannot build the Debian package: {reason}")
        print(f"warning: the Debian package is left out: {reason}", file=sys.stderr)
    options.directory.mkdir(parents=True, exist_ok=True)
    # A pattern such as kvnode_*.deb must not match the files of an earlier build.
    for old in (
        options.directory.glob("kvnode*.deb") if options.only_deb else _release_files(options.directory)
    ):
        old.unlink()
    for built in _build(python_packages=not options.only_deb, debian_package=not reason):
        print(shutil.copy(built, options.directory), flush=True)
    _write_checksums(options.directory)


def _build(python_packages: bool, debian_package: bool) -> Iterator[Path]:
    if python_packages:
        for build in (wheels.sdist, wheels.pure_wheel, wheels.compiled_wheel):
            yield from map(build, wheels.PROJECTS)
    if debian_package:
        yield deb.package()


def _release_files(directory: Path) -> list[Path]:
    return sorted(file for pattern in PATTERNS for file in directory.glob(pattern))


def _write_checksums(directory: Path) -> None:
    files = _release_files(directory)
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (directory / "SHA256SUMS").write_text("".join(lines))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("The build was interrupted. The next one reuses the files that are finished.")
