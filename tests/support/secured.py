"""Helpers for running a local cluster with TLS."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground
from tests.support.cluster import create_cluster

SETTINGS = {"security.credentials": "credentials"}
"""The path is relative to each node's own directory."""


def certify(cluster: Playground) -> CertificateAuthority:
    """Create a CA next to the cluster's directory, and link each node to a certificate from it."""
    authority = CertificateAuthority.create(cluster.directory.with_name("certificates"))
    for node in cluster.nodes:
        node.config_path.with_name("credentials").symlink_to(
            authority.issue("node", node.name, ["127.0.0.1"])
        )
    return authority


def as_admin(authority: CertificateAuthority) -> Any:
    """Return a context manager in which this process and its children use the admin's credentials."""
    return mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(authority.directory / "admin")})


@contextmanager
def secured(
    directory: Path, settings: Mapping[str, Any], transport: str
) -> Iterator[tuple[Playground, CertificateAuthority]]:
    """Run a three-node cluster with TLS, and yield it with its CA."""
    cluster = create_cluster(directory / "cluster", 3, 4, SETTINGS | dict(settings), transport)
    with as_admin(authority := certify(cluster)), cluster:
        yield cluster, authority


def kvctl(cluster: Playground, *arguments: object, exit_code: int = 0, stdin: str | None = None) -> Any:
    """Run kvctl, check its exit code, and return its JSON output or error."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        *map(str, arguments),
        "-o",
        "json",
        "--dir",
        str(cluster.directory),
    ]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == exit_code, f"{arguments}: {done.returncode} {done.stdout} {done.stderr}"
    return json.loads(done.stdout or done.stderr)
