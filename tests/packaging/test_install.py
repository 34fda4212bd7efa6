"""Tests `make install`, upgrades under running nodes, and `make uninstall`."""

from __future__ import annotations

import errno
import importlib.util
import os
import stat
import struct
import subprocess
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground
from tests.packaging.stage import ROOT, SYSTEM_PYTHON, hardlink_copy, make, python_of
from tests.support import harness
from tests.support.cluster import create_cluster
from tools import install
from tools.install import Layout

# The staged installation.


def test_installed_files_contain_no_build_paths(stage: Path) -> None:
    """Scripts, pyvenv.cfg and bytecode refer to /opt/kvnode-VERSION-TIME, not to DESTDIR or the checkout."""
    places = (
        argument
        for place in (stage.parent / "stage-unfinished", stage, ROOT, "kvnode-install-")
        for argument in ("-e", str(place))
    )
    found = subprocess.run(
        ["grep", "--recursive", "--files-with-matches", "--fixed-strings", *places, stage],
        capture_output=True,
        text=True,
    )
    assert (found.returncode, found.stdout) == (1, "")
    environment = f"/opt/{os.readlink(stage / 'opt/kvnode')}"
    for program in ("kvnode", "kvctl"):
        assert (stage / f"opt/kvnode/bin/{program}").read_text().startswith(f"#!{environment}/bin/python\n")
        assert os.readlink(stage / f"usr/local/bin/{program}") == f"/opt/kvnode/bin/{program}"
    assert f"-m venv --without-pip {environment}\n" in (stage / "opt/kvnode/pyvenv.cfg").read_text()
    assert not Path(environment).exists(), "the installation wrote to the host's /opt"


def test_installed_files_are_world_readable_and_writable_only_by_owner(stage: Path) -> None:
    """The service user must be able to read and run the files, but not to change them."""
    for path in stage.rglob("*"):
        status = path.lstat()
        assert status.st_uid == os.geteuid()
        if not path.is_symlink():
            mode = stat.S_IMODE(status.st_mode)
            assert not mode & 0o022, f"{path} {mode:o}"
            assert mode & 0o555 == 0o555 or (path.is_file() and mode & 0o444 == 0o444), f"{path} {mode:o}"


def test_installed_bytecode_of_every_module_is_fresh(stage: Path) -> None:
    """The service cannot write bytecode, so a module without it would be compiled at every start."""
    packages = next((stage / "opt/kvnode/lib").iterdir()) / "site-packages"
    sources = [source for source in packages.rglob("*.py") if source.read_bytes().strip()]
    assert len(sources) > 1000
    for source in sources:
        cached = next((source.parent / "__pycache__").glob(f"{source.stem}.cpython-*[0-9].pyc"))
        flags, modified, size = struct.unpack("<III", cached.read_bytes()[4:16])
        assert (flags, modified, size) == (0, int(source.stat().st_mtime), source.stat().st_size), source


def test_installed_environment_has_both_wheels_and_no_installer(stage: Path) -> None:
    """The environment has no pip, because the next installation would discard any package added with it."""
    script = "import importlib.metadata as m; print(*(found.metadata['Name'] for found in m.distributions()))"
    done = subprocess.run([python_of(stage), "-I", "-c", script], capture_output=True, text=True, check=True)
    found = set(done.stdout.split())
    assert {"kvnode", "kvnode-client", "duckdb", "lmdb", "typer", "uvloop"} <= found
    assert "pip" not in found
    assert not list((stage / "opt").rglob("direct_url.json"))


def test_installed_node_serves_and_installed_kvctl_sees_it(stage: Path, node: Playground) -> None:
    kvctl = [python_of(stage), "-I", "-m", "kvctl", "--endpoints", node.endpoints[0]]
    for command in (["put", "greeting", "hello"], ["get", "greeting"], ["status"], ["latency"]):
        done = subprocess.run([*kvctl, *command], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
    assert (
        "hello"
        in subprocess.run([*kvctl, "get", "greeting"], capture_output=True, text=True, timeout=60).stdout
    )


def test_stage_packed_and_unpacked_elsewhere_still_runs(stage: Path, scratch_dir: Path) -> None:
    """Other hosts are installed from a tarball of the stage."""
    packed = subprocess.Popen(["tar", "-C", stage, "-cf", "-", "."], stdout=subprocess.PIPE)
    subprocess.run(["tar", "-C", scratch_dir, "-xf", "-"], stdin=packed.stdout, check=True)
    assert packed.wait() == 0
    done = subprocess.run(
        [python_of(scratch_dir), "-I", "-m", "kvnode", "version"], capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (0, f"kvnode {install.wheels.version()}\n"), done.stderr


def test_uninstall_leaves_only_files_it_did_not_install(stage: Path, scratch_dir: Path) -> None:
    """Configuration, data and the administrator's files remain. No empty directory does."""
    hardlink_copy(stage, scratch_dir / "stage")
    others = {
        "etc/kvnode/n1.toml",
        "var/lib/kvnode/n1/identity",
        "usr/local/bin/another",
        "etc/systemd/system/kvnode@.service.d/my.conf",
    }
    for name in others:
        (scratch_dir / "stage" / name).parent.mkdir(parents=True, exist_ok=True)
        (scratch_dir / "stage" / name).write_text("mine")
    output = make("uninstall", scratch_dir / "stage")
    assert "kvnode was removed" in output
    left = {
        str(path.relative_to(scratch_dir / "stage"))
        for path in (scratch_dir / "stage").rglob("*")
        if not path.is_dir() or path.is_symlink()
    }
    assert left == others
    assert not [
        path for path in (scratch_dir / "stage").rglob("*") if path.is_dir() and not any(path.iterdir())
    ]


# Installations without DESTDIR, into a scratch directory that stands in for the root file system.


@pytest.fixture
def layout(scratch_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Layout:
    """Return an installation layout in the scratch directory.

    These tests do not need ensurepip, so the fixture pretends that it exists. Debian's Python may lack it.
    """
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        install.importlib.util, "find_spec", lambda name: find_spec("venv" if name == "ensurepip" else name)
    )
    directories = {
        name: str(scratch_dir / name) for name in ("bindir", "unitdir", "sysusersdir", "tmpfilesdir")
    }
    return Layout(
        appdir=str(scratch_dir / "opt/kvnode"),
        examplesdir=str(scratch_dir / "share/kvnode/examples"),
        **directories,
    )


@pytest.fixture
def distinct_timestamps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each installation's timestamp one second later than the previous one."""
    count = iter(range(1_800_000_000, 1_900_000_000))
    gmtime = install.time.gmtime
    monkeypatch.setattr(install.time, "gmtime", lambda: gmtime(next(count)))


@pytest.fixture
def installs_stage(stage: Path, distinct_timestamps: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make installations copy the staged environment instead of building one."""

    def make_environment(tree: Path, environment: str, prebuilt: Path | None) -> None:
        before = f"/opt/{os.readlink(stage / 'opt/kvnode')}"
        hardlink_copy((stage / "opt/kvnode").resolve(), tree)
        for file in [tree / "pyvenv.cfg", *(tree / "bin").iterdir(), tree / install.MANIFEST]:
            if not file.is_symlink():
                text = file.read_text()
                mode = file.stat().st_mode
                file.unlink()  # Break the hard link, so that the write does not modify the stage.
                file.write_text(text.replace(before, environment))
                file.chmod(mode)

    monkeypatch.setattr(install, "_make_environment", make_environment)


@pytest.fixture
def installs_nothing(distinct_timestamps: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make installations create an empty environment."""
    monkeypatch.setattr(install, "_make_environment", lambda *arguments: None)


def test_upgrade_keeps_environment_of_running_node(
    layout: Layout,
    installs_stage: None,
    scratch_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A running node is unaffected by an upgrade, even in the modules that it imports afterwards.

    The first installation after the node has stopped removes the old environment.
    """
    install.install(layout)
    first = layout.link.resolve()
    kvnode = Path(layout.bindir, "kvnode")
    late = subprocess.Popen(
        [_interpreter(kvnode), "-I", "-c", LATE_IMPORT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    command = [str(kvnode), "run", "--config", "{config}"]
    cluster = create_cluster(scratch_dir / "node", 1, 2, None, command=command)
    with cluster, harness.connect_sync(cluster) as kv:
        kv.put("before", "upgrade")
        monkeypatch.setattr(install, "_make_environment", lambda *arguments: None)
        install.install(layout)
        second = layout.link.resolve()
        assert second != first
        assert f"Nodes still run from {first}" in capsys.readouterr().out
        kv.put("after", "upgrade")
        assert kv.get("before") is not None
        assert late.communicate("go\n", timeout=30)[0] == f"{first}\n"
        with pytest.raises(SystemExit, match="still running from"):
            install.uninstall(layout)
        cluster.stop("n1")
    assert '"level":"error"' not in cluster.log_tail("n1", 1000)
    install.install(layout)
    assert not first.exists()
    assert not second.exists()
    assert layout.environments() == [layout.link.resolve()]


LATE_IMPORT = """
import sys
input()
import kvnode.config.settings, lmdb
assert lmdb.__file__.startswith(sys.prefix)
path = kvnode.config.settings.__file__
print(sys.prefix if path.startswith(sys.prefix) else path)
"""


def test_failed_upgrade_keeps_current_installation(
    layout: Layout, installs_nothing: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failed attempt leaves no files behind."""
    install.install(layout)
    before = layout.link.resolve()

    def fail(tree: Path, environment: str, prebuilt: Path | None) -> None:
        (tree / "half").write_text("made")
        raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(install, "_make_environment", fail)
    with pytest.raises(OSError, match="no space"):
        install.install(layout)
    assert layout.link.resolve() == before
    assert layout.environments() == [before]
    assert [path.name for path in layout.link.parent.iterdir()].count("kvnode") == 1
    assert len(list(layout.link.parent.iterdir())) == 2


def test_install_does_not_overwrite_existing_environment(
    layout: Layout, installs_nothing: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Concurrent installations or a clock step can repeat a name, and nodes may run from that environment."""
    moment = install.time.gmtime()
    monkeypatch.setattr(install.time, "gmtime", lambda: moment)
    install.install(layout)
    before = layout.link.resolve()
    with pytest.raises(FileExistsError, match=str(before)):
        install.install(layout)
    assert (before / install.MANIFEST).exists()


def test_upgrade_removes_files_that_the_new_version_lacks(layout: Layout, installs_nothing: None) -> None:
    """An obsolete example or unit file would mislead the administrator."""
    install.install(layout)
    obsolete = Path(layout.examplesdir, "n4.toml")
    obsolete.parent.mkdir(parents=True, exist_ok=True)
    obsolete.write_text("")
    with (layout.link / install.MANIFEST).open("a") as manifest:
        manifest.write(f"{obsolete}\n")
    install.install(layout)
    assert not obsolete.exists()
    assert Path(layout.examplesdir, "n1.toml").exists()


def test_custom_appdir_is_written_into_units(layout: Layout, installs_nothing: None) -> None:
    """ExecStart= and ExecPaths= use the custom directory, and the other systemd files are installed too."""
    install.install(layout)
    unit = Path(layout.unitdir, "kvnode@.service").read_text()
    assert f"ExecStart={layout.appdir}/bin/kvnode run" in unit
    assert install.APPDIR not in unit.replace(layout.appdir, "")
    assert {path.name for path in Path(layout.unitdir).iterdir()} == {"kvnode@.service", "kvnode.target"}
    assert (
        Path(layout.sysusersdir, "kvnode.conf").read_text() == (ROOT / "systemd/kvnode.sysusers").read_text()
    )
    assert (
        Path(layout.tmpfilesdir, "kvnode.conf").read_text() == (ROOT / "systemd/kvnode.tmpfiles").read_text()
    )


def test_install_prints_next_steps_without_running_them(
    layout: Layout,
    installs_nothing: None,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The administrator creates users and directories and starts services. Uninstall lists what it keeps."""
    monkeypatch.setattr(install.subprocess, "run", lambda *command, **_: pytest.fail(f"it ran {command}"))
    monkeypatch.setattr(install.sys, "executable", SYSTEM_PYTHON)
    install.install(layout)
    output = capsys.readouterr().out
    for command in (
        "systemd-sysusers",
        "systemd-tmpfiles --create",
        "systemctl daemon-reload",
        "systemctl enable --now kvnode@NAME",
    ):
        assert f"\n  {command}" in output
    assert "restart" not in output
    install.install(layout)
    assert "\n  systemctl restart kvnode@NAME" in capsys.readouterr().out
    install.uninstall(layout)
    assert (
        "The configuration (/etc/kvnode), the data (/var/lib/kvnode) and the user kvnode were kept."
        in capsys.readouterr().out
    )


def test_install_warns_about_python_outside_exec_paths(
    layout: Layout,
    installs_nothing: None,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The unit can only run programs that ExecPaths= lists, and cannot see home directories."""
    monkeypatch.setattr(install.sys, "executable", "/elsewhere/bin/python3")
    install.install(layout)
    assert "in ExecPaths=: /elsewhere/bin/python3." in capsys.readouterr().out
    monkeypatch.setattr(install.sys, "executable", SYSTEM_PYTHON)
    install.install(layout)
    assert "warning:" not in capsys.readouterr().out


def test_install_does_not_overwrite_foreign_files(layout: Layout, installs_nothing: None) -> None:
    """The error names the conflicting path, such as a kvctl that pip installed."""
    foreign = Path(layout.bindir, "kvctl")
    foreign.parent.mkdir(parents=True)
    foreign.write_text("another")
    with pytest.raises(
        SystemExit, match=rf"{foreign} exists and was not created by this installer: .*bindir="
    ):
        install.install(layout)
    foreign.unlink()
    layout.link.mkdir(parents=True)
    with pytest.raises(
        SystemExit, match=rf"{layout.link} exists and was not created by this installer: .*appdir="
    ):
        install.install(layout)
    assert list(layout.link.iterdir()) == []


def test_uninstall_keeps_program_that_replaced_our_symlink(layout: Layout, installs_nothing: None) -> None:
    install.install(layout)
    program = Path(layout.bindir, "kvctl")
    program.unlink()
    program.write_text("another")
    install.uninstall(layout)
    assert program.read_text() == "another"
    assert not layout.link.is_symlink()


def test_uninstall_without_installation_fails(layout: Layout) -> None:
    """The user most likely meant another DESTDIR or appdir."""
    with pytest.raises(SystemExit, match=f"kvnode is not installed in {layout.link}"):
        install.uninstall(layout)


def test_install_without_venv_module_names_debians_package(
    layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debian's python3 package does not include ensurepip."""
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(
        install.importlib.util, "find_spec", lambda name: None if name == "ensurepip" else find_spec(name)
    )
    with pytest.raises(SystemExit, match="apt-get install python3-venv"):
        install.install(layout)


def test_install_with_old_python_names_required_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error also explains how to select another interpreter."""
    monkeypatch.setattr(install.sys, "version_info", (3, 9, 2, "final", 0))
    with pytest.raises(SystemExit, match=r"needs Python 3\.11 or newer, but .* is 3\.9\. Set SYSTEM_PYTHON="):
        install.main(["install"])


def test_install_without_write_permission_fails_with_advice(
    layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check runs before the build, which takes minutes."""
    monkeypatch.setattr(install.os, "access", lambda path, mode: False)
    with pytest.raises(
        SystemExit,
        match=r"permission denied\. Run as root, or use a directory that you own: DESTDIR=stage\.",
    ):
        install.main(["install", f"--appdir={layout.appdir}", f"--bindir={layout.bindir}"])


def _interpreter(program: Path) -> str:
    """Return the interpreter in a script's shebang line."""
    return program.read_text().partition("\n")[0].removeprefix("#!")
