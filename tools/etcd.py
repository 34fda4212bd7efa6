"""Provides the etcd that the tests and the benchmarks compare kvnode with.

The programs come from Debian unstable, because those of PyPI, conda-forge and Debian 12 are years old. They
are unpacked into `build/etcd` on first use, which needs Debian but not root. Delete that directory to get the
newest version. On other systems, set ETCD to the path of an etcd that has etcdctl and etcdutl beside it.

`python -m tools.etcd` prints the directory of the programs.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tools.wheels import cached

VERSION = "3.5.30"
"""The version that docs/etcd.md describes. An older one is refused, and a newer one is used with a notice."""
PROGRAMS = ("etcd", "etcdctl", "etcdutl")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


class EtcdUnavailable(Exception):
    """No suitable etcd could be found or downloaded."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; unpack a release of etcd {VERSION} or newer, and set ETCD=/path/to/etcd")


@cache
def etcd_directory() -> Path:
    """Return the directory that contains `PROGRAMS`, and download them if necessary.

    Raises:
        EtcdUnavailable: The download failed, or the programs are incomplete, too old or cannot run here.
    """
    if chosen := os.environ.get("ETCD"):
        program = Path(shutil.which(chosen) or chosen).absolute()
        if program.name != "etcd":
            raise EtcdUnavailable(f"ETCD is {chosen}, which is not a program named etcd")
        directory = program.parent
    else:
        directory = cached("etcd", (), _download, VERSION)
    if missing := [name for name in PROGRAMS if not (directory / name).is_file()]:
        raise EtcdUnavailable(f"{directory} lacks {', '.join(missing)}")
    found = etcd_version(directory / "etcd")
    if _numbers(found) < _numbers(VERSION):
        raise EtcdUnavailable(f"{directory / 'etcd'} has the old version {found}")
    if found != VERSION:
        print(
            f"Using etcd {found}, although docs/etcd.md describes {VERSION}. If a comparison fails, etcd may "
            "have changed. Update that page and VERSION in tools/etcd.py.",
            file=sys.stderr,
        )
    return directory


def etcd_version(program: str | Path) -> str:
    """Return the version of an etcd server, such as "3.5.30"."""
    return _run(program, "--version").split()[2]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _download(target: Path) -> None:
    """Unpack the programs into `target`. apt gets its own package lists, so the system stays unchanged."""
    with tempfile.TemporaryDirectory(prefix="kvnode-etcd-") as directory:
        work = Path(directory)
        (work / "lists/partial").mkdir(parents=True)
        (work / "sources.list").write_text(f"deb [signed-by={KEYRING}] {_debian_mirror()} unstable main\n")
        settings = {
            "Dir::Etc::SourceList": work / "sources.list",
            "Dir::Etc::SourceParts": "-",
            "Dir::State::Lists": work / "lists",
            "Dir::Cache": work,
            "Acquire::Languages": "none",
        }
        apt = ["apt-get", *(f"--option={name}={value}" for name, value in settings.items())]
        _run(*apt, "update", "--error-on=any")
        _run(*apt, "download", "etcd-server", "etcd-client", cwd=work)
        for package in work.glob("*.deb"):
            _run("dpkg-deb", "--extract", package, work / "files")
        shutil.copytree(work / "files/usr/bin", target, dirs_exist_ok=True)


def _debian_mirror() -> str:
    """Return the first source of this system's apt that is a mirror of Debian's main archive."""
    if shutil.which("apt-get") and Path(KEYRING).exists():
        columns = "--format=$(COMPONENT) $(REPO_URI)"
        sources = _run("apt-get", "indextargets", "--no-release-info", columns)
        if found := re.search(r"^main (\S+/debian(\.list)?/)$", sources, re.MULTILINE):
            return found[1]
    raise EtcdUnavailable("cannot download etcd, because this system has no Debian mirror")


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    try:
        done = subprocess.run(command, cwd=cwd, capture_output=True, text=True)
    except OSError as error:
        raise EtcdUnavailable(f"cannot run {command[0]}: {error.strerror}") from None
    if done.returncode:
        raise EtcdUnavailable(f"{command[0]} failed: {done.stderr.strip()}")
    return done.stdout


if __name__ == "__main__":
    try:
        print(etcd_directory())
    except EtcdUnavailable as unavailable:
        sys.exit(str(unavailable))
