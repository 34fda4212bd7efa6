"""Installs and uninstalls kvnode on this machine or below DESTDIR, for `make install` and `make uninstall`.

    python3 tools/install.py install --destdir stage
    python3 tools/install.py uninstall --destdir stage

Each installation is a separate virtual environment, `/opt/kvnode-VERSION-TIME`. When it is complete, the
symlink `/opt/kvnode` is switched to it atomically. The programs' shebang lines name the environment itself
and not the symlink. A running node therefore keeps its version, even for modules that it imports later, until
it is restarted. The next installation deletes the environments that no process uses.

The file `installed-files` in the environment lists everything that was installed outside it, and `uninstall`
removes no other files. This script never touches configuration or data, and never starts or stops a service.
Nodes run with the interpreter that runs this script. It needs access to a package index and, on Debian,
python3-venv.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, fields
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tools import wheels

ROOT = Path(__file__).resolve().parent.parent
APPDIR = "/opt/kvnode"
"""The installation path used in systemd/. The installer replaces it if `appdir` is different."""
UNITS_PYTHON = "/usr/bin/python3"
MANIFEST = "installed-files"
PROGRAMS = ("kvnode", "kvctl")
UNIT_FILES = {
    "*.service": "unitdir",
    "*.target": "unitdir",
    "*.sysusers": "sysusersdir",
    "*.tmpfiles": "tmpfilesdir",
    "examples/*": "examplesdir",
}
"""The `Layout` directory for each file pattern in systemd/."""
PYTHON_MIN = (3, 11)


@dataclass(frozen=True)
class Layout:
    """The installation paths on the target machine. `destdir` is prepended to them during installation."""

    appdir: str = APPDIR
    bindir: str = "/usr/local/bin"
    unitdir: str = "/usr/lib/systemd/system"
    sysusersdir: str = "/usr/lib/sysusers.d"
    tmpfilesdir: str = "/usr/lib/tmpfiles.d"
    examplesdir: str = "/usr/share/kvnode/examples"
    destdir: str = ""

    def staged(self, path: str) -> Path:
        """Return `path` with `destdir` prepended."""
        return Path(self.destdir + path)

    @property
    def link(self) -> Path:
        """The symlink to the current environment."""
        return self.staged(self.appdir)

    def environments(self) -> list[Path]:
        """Return all installed environments, including old ones that have not been deleted yet."""
        return sorted(found.parent for found in self.link.parent.glob(f"{self.link.name}-*/{MANIFEST}"))

    def manifest(self) -> list[str]:
        """Return the paths that the current installation created outside its environment, if any."""
        file = self.link / MANIFEST
        return file.read_text().splitlines() if file.exists() else []


def main(arguments: list[str]) -> int:
    """Run the requested action and return the exit code."""
    if sys.version_info < PYTHON_MIN:
        found, needed = (".".join(map(str, version[:2])) for version in (sys.version_info, PYTHON_MIN))
        sys.exit(
            f"install: kvnode needs Python {needed} or newer, but {sys.executable} is {found}."
            " Set SYSTEM_PYTHON=/path/to/python3."
        )
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("action", choices=["install", "uninstall"])
    parser.add_argument(
        "--wheels", default="", help="install the wheels in this directory instead of building them"
    )
    for option in fields(Layout):
        parser.add_argument(f"--{option.name}", default=option.default)
    options = vars(parser.parse_args(arguments))
    action = options.pop("action")
    prebuilt = options.pop("wheels")
    if options["destdir"]:
        options["destdir"] = os.path.abspath(options["destdir"]).rstrip("/")
    layout = Layout(**options)
    os.umask(0o022)  # Installed files are readable by everyone and writable only by their owner.
    try:
        install(layout, Path(prebuilt) if prebuilt else None) if action == "install" else uninstall(layout)
    except PermissionError as error:
        sys.exit(
            f"{action}: {error.filename}: permission denied."
            " Run as root, or use a directory that you own: DESTDIR=stage."
        )
    except OSError as error:
        sys.exit(f"{action}: {error}")
    except KeyboardInterrupt:
        sys.exit(f"{action}: interrupted")
    return 0


def install(layout: Layout, prebuilt: Path | None = None) -> None:
    """Install kvnode. A failure before the symlink is switched leaves the current installation intact."""
    _check_prerequisites(layout)
    before = layout.manifest()
    files = _unit_files(layout)
    installed = [*(f"{layout.bindir}/{program}" for program in PROGRAMS), *files]
    environment = f"{layout.appdir}-{wheels.version()}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
    tree = layout.staged(environment)
    tree.mkdir(parents=True)  # This fails if the environment exists, because a node may be running from it.
    try:
        _make_environment(tree, environment, prebuilt)
        (tree / MANIFEST).write_text("".join(f"{path}\n" for path in installed))
    except BaseException:
        shutil.rmtree(tree, ignore_errors=True)
        raise
    _replace_symlink(layout.link, tree.name)
    for program in PROGRAMS:
        _replace_symlink(layout.staged(f"{layout.bindir}/{program}"), f"{layout.appdir}/bin/{program}")
    for path, text in files.items():
        _write(layout.staged(path), text)
    for path in set(before).difference(installed):
        _remove_file(layout, path)
    kept = [old for old in layout.environments() if old != tree and not _remove_if_unused(old)]
    print(f"install: kvnode {wheels.version()} is in {layout.link}")
    if os.path.realpath(sys.executable) != os.path.realpath(UNITS_PYTHON):
        print(
            f"warning: kvnode@.service may only execute {UNITS_PYTHON}. Add a drop-in that lists this"
            f" interpreter and its libraries in ExecPaths=: {os.path.realpath(sys.executable)}."
            " The service cannot access home directories."
        )
    if not layout.destdir:
        _print_next_steps(layout, upgrade=bool(before), kept=kept)


def uninstall(layout: Layout) -> None:
    """Remove the installed files and environments. Exit with an error if a process still uses them."""
    files = layout.manifest()
    if not files:
        sys.exit(f"uninstall: kvnode is not installed in {layout.link}")
    running = sorted(pid for tree in [layout.link, *layout.environments()] for pid in _processes(tree))
    if running:
        sys.exit(
            f"uninstall: processes are still running from {layout.link} (PID {', '.join(map(str, running))})."
            " Stop the nodes first: systemctl stop kvnode.target"
        )
    for path in files:
        _remove_file(layout, path)
    layout.link.unlink()
    for tree in layout.environments():
        shutil.rmtree(tree)
    _prune(layout, layout.link.parent)
    print(f"uninstall: kvnode was removed from {layout.link}")
    if not layout.destdir:
        print("The configuration (/etc/kvnode), the data (/var/lib/kvnode) and the user kvnode were kept.")
        print("Next: systemctl daemon-reload")


def _check_prerequisites(layout: Layout) -> None:
    """Check the prerequisites, so that the installation does not fail after minutes of building."""
    if importlib.util.find_spec("ensurepip") is None or importlib.util.find_spec("venv") is None:
        sys.exit(f"install: {sys.executable} has no venv module. On Debian: apt-get install python3-venv")
    if layout.link.exists() and not layout.link.is_symlink():
        sys.exit(
            f"install: {layout.link} exists and was not created by this installer:"
            " move it away, or set appdir=/another/path"
        )
    for program in PROGRAMS:
        target = layout.staged(f"{layout.bindir}/{program}")
        if os.path.lexists(target) and not _is_ours(layout, target):
            sys.exit(
                f"install: {target} exists and was not created by this installer:"
                " move it away, or set bindir=/another/path"
            )
    layout.link.parent.mkdir(parents=True, exist_ok=True)
    if not os.access(layout.link.parent, os.W_OK):
        raise PermissionError(13, "", str(layout.link.parent))


def _make_environment(tree: Path, environment: str, prebuilt: Path | None) -> None:
    """Create a virtual environment in `tree` that will run from the path `environment`.

    It contains both wheels and their dependencies, but no pip.
    """
    with tempfile.TemporaryDirectory(prefix="kvnode-install-") as scratch:
        # Resolve symlinks such as python3, because the environment works with only one minor version.
        interpreter = os.path.realpath(sys.executable)
        builder = Path(scratch, "builder", "bin", "python")
        _log("preparing pip")
        _run(interpreter, "-m", "venv", builder.parent.parent)
        _run(interpreter, "-m", "venv", "--without-pip", tree)
        pip = [
            builder,
            "-m",
            "pip",
            "--disable-pip-version-check",
            "--quiet",
            "--python",
            tree / "bin" / "python",
        ]
        built = prebuilt or Path(scratch, "wheels")
        if prebuilt is None:
            _log("building the wheels")
            wheels.build(builder, built)
        if any(built.glob("kvnode*-any.whl")):
            _log("no C compiler or Python.h was found, so nodes will run interpreted, which is slower")
            _log("to compile on Debian, run `apt-get install gcc python3-dev` and install again")
        _log("installing dependencies; this may take a minute")
        needed = wheels.requirements("kvnode", "kvnode-client[cli]")
        _run(*pip, "install", "--no-compile", "--constraint", wheels.CONSTRAINTS, *needed)
        _log("installing kvnode")
        only_ours = ["--no-index", "--no-deps", "--find-links", built]
        _run(*pip, "install", "--no-compile", *only_ours, "kvnode", "kvnode-client")
        _run(*pip, "check")
        _log("compiling bytecode")
        _relocate(tree, environment)
        _run(
            interpreter,
            "-m",
            "compileall",
            "-q",
            "-f",
            "-j",
            "0",
            "-s",
            tree,
            "-p",
            environment,
            tree / "lib",
        )


def _relocate(tree: Path, environment: str) -> None:
    """Replace the staging path with the final path in the shebang lines and in pyvenv.cfg."""
    for file in [tree / "pyvenv.cfg", *(tree / "bin").iterdir()]:
        if not file.is_symlink():
            file.write_bytes(file.read_bytes().replace(os.fsencode(tree), os.fsencode(environment)))


def _unit_files(layout: Layout) -> dict[str, str]:
    """Return the contents of the systemd files and example configurations, by installation path."""
    found = {}
    for pattern, target in UNIT_FILES.items():
        for source in sorted((ROOT / "systemd").glob(pattern)):
            name = "kvnode.conf" if target in ("sysusersdir", "tmpfilesdir") else source.name
            found[f"{getattr(layout, target)}/{name}"] = source.read_text().replace(APPDIR, layout.appdir)
    return found


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def _replace_symlink(link: Path, target: str) -> None:
    """Create or replace a symlink atomically."""
    link.parent.mkdir(parents=True, exist_ok=True)
    temporary = link.with_name(f".{link.name}.new")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(link)


def _is_ours(layout: Layout, target: Path) -> bool:
    return target.is_symlink() and os.readlink(target).startswith(f"{layout.appdir}/")


def _remove_file(layout: Layout, path: str) -> None:
    """Remove an installed file, unless it is a program that something else has replaced since."""
    target = layout.staged(path)
    if Path(path).name not in PROGRAMS or _is_ours(layout, target):
        target.unlink(missing_ok=True)
        _prune(layout, target.parent)


def _prune(layout: Layout, directory: Path) -> None:
    """Remove `directory` and its parents while they are empty and belong to kvnode or are below DESTDIR."""
    while directory.is_dir() and not any(directory.iterdir()):
        if (
            not (layout.destdir and directory.is_relative_to(layout.destdir))
            and "kvnode" not in directory.parts[-2:]
        ):
            return
        directory.rmdir()
        directory = directory.parent


def _remove_if_unused(tree: Path) -> bool:
    """Remove an environment unless a process runs from it. Return True if it was removed."""
    if _processes(tree):
        return False
    shutil.rmtree(tree)
    return True


def _processes(tree: Path) -> list[int]:
    """Return the IDs of the processes that run the environment's interpreter."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            program = file.read_bytes().split(b"\0")[0]
        except OSError:  # The process has exited.
            continue
        if program.startswith(os.fsencode(f"{tree}/")):
            found.append(int(file.parent.name))
    return found


def _print_next_steps(layout: Layout, upgrade: bool, kept: list[Path]) -> None:
    print("Next:")
    print("  systemd-sysusers                       # creates the user kvnode")
    print("  systemd-tmpfiles --create kvnode.conf  # creates /etc/kvnode")
    print("  systemctl daemon-reload")
    if upgrade:
        print("  systemctl restart kvnode@NAME          # one node at a time")
        print("  kvctl health --wait 60                 # after each restart")
    else:
        print(f"  write /etc/kvnode/NAME.toml; there are examples in {layout.examplesdir}")
        print("  kvnode doctor --config /etc/kvnode/NAME.toml")
        print("  systemctl enable --now kvnode@NAME")
    for tree in kept:
        print(f"Nodes still run from {tree}. A later installation removes it once it is unused.")


def _log(step: str) -> None:
    print(f"install: {step}", flush=True)


def _run(*command: str | Path) -> None:
    """Run a command with its output visible, and exit if it fails."""
    if subprocess.run(command, env=wheels.ENVIRONMENT).returncode:
        sys.exit(f"install: command failed: {' '.join(map(str, command))}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
