"""Tests for certificate expiry warnings, which depend on the remaining lifetime of the whole chain."""

from __future__ import annotations

import asyncio
import time
from datetime import timedelta
from pathlib import Path

import pytest
import structlog

from kvnode.process.cert_reloader import CertificateReloader
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from tests.support.credentials import config_with, diagnosis
from tests.support.pki import DAY, Issued

HOUR = timedelta(hours=1)
ROOT = Issued("root", ends=3650 * DAY)


@pytest.mark.parametrize(
    ("lifetime", "left", "message"),
    [
        (HOUR, HOUR, ""),
        (HOUR, HOUR / 3, ""),
        (HOUR, HOUR / 6, "warning: the node certificate expires in 10 minutes Run: kvctl cert renew"),
        (DAY, DAY / 3, ""),
        (DAY, 3 * HOUR, "warning: the node certificate expires in 3 hours"),
        (DAY, HOUR, "problem: the node certificate expires in 60 minutes"),
        (365 * DAY, 31 * DAY, ""),
        (365 * DAY, 20 * DAY, "warning: the node certificate expires in 20 days"),
        (365 * DAY, DAY, "problem: the node certificate expires in 24 hours"),
        (DAY, -HOUR, "has expired"),
    ],
)
def test_expiry_severity_depends_on_the_remaining_share_of_the_lifetime(
    lifetime: timedelta, left: timedelta, message: str, tmp_path: Path
) -> None:
    """A certificate that a daemon renews at two thirds of its life is never reported."""
    found = diagnosis(Issued("n1", ROOT, begins=left - lifetime, ends=left).write(tmp_path))
    assert message in found
    assert bool(found) == bool(message)


@pytest.mark.parametrize("age", [HOUR, 900 * DAY])
@pytest.mark.parametrize("is_anchor", [False, True])
def test_intermediate_that_expires_before_the_node_is_reported(
    age: timedelta, is_anchor: bool, tmp_path: Path
) -> None:
    """The intermediate is reported even if it was issued recently."""
    ending = Issued("ending", ROOT, begins=-age, ends=DAY, is_intermediate=True)
    found = diagnosis(Issued("n1", ending).write(tmp_path, ending if is_anchor else ROOT))
    assert "problem: the CA certificate expires in 24 hours" in found


def test_cas_outside_the_chain_are_ignored(tmp_path: Path) -> None:
    """One unused CA has expired and has the same name as the root. The other is about to expire."""
    unused = Issued("root", begins=-9 * DAY, ends=-DAY), Issued("other", begins=-900 * DAY, ends=HOUR)
    assert diagnosis(Issued("n1", ROOT).write(tmp_path, *unused, ROOT)) == ""


async def test_node_logs_each_level_of_urgency_once(tmp_path: Path) -> None:
    """The check runs every second, so repeated messages would flood the log."""
    config = config_with(Issued("n1", ROOT, begins=-HOUR, ends=23 * HOUR).write(tmp_path))
    certificates = CertificateReloader(
        config, Authenticator(config.security, Audit(asyncio.get_running_loop())), lambda: None
    )
    with structlog.testing.capture_logs() as lines:
        for hours in (0, 16, 20, 21, 22.5, 22.6):
            certificates.log_expiry(time.time() + hours * 3600)
    assert [(line["log_level"], line["reason"].partition(":")[0]) for line in lines] == [
        ("warning", "the node certificate expires in 3 hours"),
        ("error", "the node certificate expires in 30 minutes"),
    ]
