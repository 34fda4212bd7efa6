"""Fixtures for Kubernetes with and without a node. They need root and `make tools`."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kubernetes import node
from tests.kubernetes.control_plane import ControlPlane, start_control_plane
from tests.kubernetes.images import image_archives
from tests.kubernetes.workstation import Workstation
from tests.systemd.sandbox.requirements import skip_reason

NAMESPACES = (f"test-{number}" for number in itertools.count())
DIAGNOSIS = """
kubectl get pods,jobs,pvc --output wide
kubectl events --types Warning | tail -n 20
for pod in $(kubectl get pods --output name); do
  kubectl logs $pod --all-containers --prefix --tail 15 || true
done
"""


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run one control plane for the tests of a file."""
    if reason := skip_reason():
        pytest.skip(f"cannot create a sandbox: {reason}")
    with start_control_plane(tmp_path_factory.mktemp("control-plane")) as started:
        yield started


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory with the node's images."""
    if reason := node.skip_reason():
        pytest.skip(f"cannot run a Kubernetes node: {reason}")
    return image_archives(tmp_path_factory.mktemp("images"))


@pytest.fixture(scope="module")
def with_node(images: Path, plane: ControlPlane, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Add a node to the file's control plane. Without this fixture, no pod runs."""
    with node.start_node(plane, images, tmp_path_factory.mktemp("node")):
        yield


@pytest.fixture
def namespace() -> str:
    """Return the name of an unused namespace."""
    return next(NAMESPACES)


@pytest.fixture
def workstation(
    plane: ControlPlane, namespace: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Workstation]:
    """Provide a shell for the namespace. If pods can run, print their state at the end and stop them."""
    workstation = Workstation(plane, namespace, tmp_path)
    yield workstation
    if "with_node" in request.fixturenames:
        print(workstation.attempt(DIAGNOSIS)[1])
        workstation.run("kubectl delete statefulsets,deployments,jobs --all --wait=false")
