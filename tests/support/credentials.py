"""Helpers that build a node's configuration from a credentials directory and run the doctor on it."""

from __future__ import annotations

from pathlib import Path

from kvnode.config.settings import Config
from kvnode.doctor.certificates import check_certificates
from kvnode.doctor.target import inspect_target

TOKEN = f"kvt_{'a' * 12}_{'b' * 64}"


def config_with(directory: Path) -> Config:
    """Return the configuration of n1 with these credentials."""
    return Config.load(None, {"security.credentials": str(directory)}, {}, "local")


def diagnosis(directory: Path) -> str:
    """Return the warnings and problems that the doctor reports."""
    found = check_certificates(inspect_target(config_with(directory), "", None))
    return "; ".join(
        f"{finding.severity}: {finding.found} {finding.advice}"
        for finding in found
        if finding.severity != "ok"
    )
