"""Fixtures for the tests that run kvctl against a fake cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.component.kvctl.admin_cluster import AdminCluster, serving
from tests.support.kvctl_runner import Run, run

__all__ = ["run"]


@pytest.fixture
def cluster(run: Run, monkeypatch: pytest.MonkeyPatch) -> Iterator[AdminCluster]:
    """Start a fake cluster and point KVCTL_ENDPOINTS at it."""
    fake = AdminCluster()
    with serving(fake):
        monkeypatch.setenv("KVCTL_ENDPOINTS", fake.endpoints)
        yield fake
