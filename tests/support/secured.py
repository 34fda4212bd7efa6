"""Playgrounds with certificates."""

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
"""In each node's own directory."""


def certify(cluster: Playground) -> CertificateAuthority:
    """An authority beside the playground, whose files are the nodes' own."""
    authority = CertificateAuthority.create(cluster.directory.with_name("certificates"))
    for node in cluster.nodes:
        node.config_path.with_name("credentials").symlink_to(
            authority.issue("node", node.name, ["127.0.0.1"])
        )
    return authority


def as_admin(authority: CertificateAuthority) -> Any:
    """For a `with`, in which this process, and those that it starts, call as admin unless they say otherwise."""
    return mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(authority.directory / "admin")})


@contextmanager
def secured(
    directory: Path, settings: Mapping[str, Any], transport: str
) -> Iterator[tuple[Playground, CertificateAuthority]]:
    """Three nodes that run."""
    cluster = create_cluster(directory / "cluster", 3, 4, SETTINGS | dict(settings), transport)
    with as_admin(authority := certify(cluster)), cluster:
        yield cluster, authority


def kvctl(cluster: Playground, *arguments: object, exit_code: int = 0) -> Any:
    """What a command answers, or its error, as JSON."""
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
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == exit_code, f"{arguments}: {done.returncode} {done.stdout} {done.stderr}"
    return json.loads(done.stdout or done.stderr)
