"""Fixtures for a Kubernetes control plane and the pods of one namespace. They need root and `make tools`."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kubernetes.control_plane import ControlPlane, start_control_plane
from tests.kubernetes.kubelet import Kubelet, start_kubelet
from tests.kubernetes.workstation import Workstation
from tests.systemd.sandbox.requirements import skip_reason

NAMESPACES = (f"test-{number}" for number in itertools.count())


@pytest.fixture(scope="package")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run one control plane for the tests of this directory."""
    if reason := skip_reason():
        pytest.skip(f"cannot create a sandbox: {reason}")
    with start_control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def workstation(plane: ControlPlane, tmp_path: Path) -> Workstation:
    """Provide a shell for a new namespace, whose pods do not run unless the test also takes `kubelet`."""
    return Workstation(plane, next(NAMESPACES), tmp_path)


@pytest.fixture
def kubelet(workstation: Workstation) -> Iterator[Kubelet]:
    """Run the pods of the workstation's namespace."""
    with start_kubelet(workstation.plane, workstation.namespace, workstation.pods) as started:
        yield started
