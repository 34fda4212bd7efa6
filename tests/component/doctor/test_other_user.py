"""Tests that the doctor, when run by root, checks file access as the service user in a forked process."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.doctor.filesystem import check_directory
from kvnode.doctor.finding import Severity
from kvnode.doctor.settings import check_readable
from kvnode.doctor.target import as_user
from tests.support.doctor_targets import make_target

NOBODY = 65534


root_only = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch to another user")


@pytest.fixture
def open_path() -> Iterator[Path]:
    """Yield a directory that every user may enter."""
    path = Path(tempfile.mkdtemp(prefix="kvnode-test-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@root_only
def test_data_dir_access_is_checked_as_the_service_user(open_path: Path) -> None:
    missing = replace(make_target(open_path / "n1"), uid=NOBODY)
    (found,) = check_directory(missing)
    assert found.severity == Severity.WARNING
    assert f"{open_path}/n1 does not exist, and nobody may not create it in {open_path}" in found.found
    assert f"install -d -o nobody -m 700 {open_path}/n1" in found.advice
    (open_path / "n1").mkdir(mode=0o700)
    (found,) = check_directory(missing)
    assert (found.severity, "not writable by nobody" in found.found) == (Severity.PROBLEM, True)
    os.chown(open_path / "n1", NOBODY, NOBODY)
    (found,) = check_directory(missing)
    assert found == (
        "data directory",
        Severity.OK,
        f"{open_path}/n1 for user nobody, checked by root, not in use",
        "",
    )


@root_only
def test_configuration_that_the_service_cannot_read_is_a_problem(open_path: Path) -> None:
    """Root can read the file, but the user that will run the node cannot."""
    path = open_path / "n1.toml"
    path.write_text("")
    path.chmod(0o600)
    target = replace(make_target(open_path), config_path=str(path), uid=65534)
    (found,) = check_readable(target)
    assert found.severity == Severity.PROBLEM
    assert f"{path} cannot be read by nobody" in found.found
    path.chmod(0o644)
    assert check_readable(target) == []
    assert check_readable(make_target(open_path)) == []


@root_only
def test_as_user_switches_all_ids_and_drops_supplementary_groups() -> None:
    """The calling process remains root."""
    before = os.getgroups()
    os.setgroups([4242])
    try:
        ids = as_user(65534, lambda: f"{os.getresuid()} {os.getresgid()} {4242 in os.getgroups()}")
    finally:
        os.setgroups(before)
    assert ids == f"{(65534,) * 3} {(65534,) * 3} False"
    assert as_user(0, lambda: str(os.geteuid())) == "0"
    assert as_user(65534, lambda: str(as_user(1, lambda: "never"))) == "None"
