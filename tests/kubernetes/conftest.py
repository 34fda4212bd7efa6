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
def without_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a control plane on which no pod runs."""
    if reason := skip_reason():
        pytest.skip(f"cannot create a sandbox: {reason}")
    with start_control_plane(tmp_path_factory.mktemp("control-plane")) as plane:
        yield plane


@pytest.fixture(scope="package")
def with_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run one control plane with a node for all tests that need pods."""
    if reason := skip_reason() or node.skip_reason():
        pytest.skip(f"cannot run a Kubernetes node: {reason}")
    images = image_archives(tmp_path_factory.mktemp("images"))
    with (
        start_control_plane(tmp_path_factory.mktemp("control-plane")) as plane,
        node.start_node(plane, images, tmp_path_factory.mktemp("node")),
    ):
        yield plane


@pytest.fixture
def namespace() -> str:
    """Return the name of an unused namespace."""
    return next(NAMESPACES)


@pytest.fixture
def workstation(namespace: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Workstation]:
    """Provide a shell for the namespace. If pods can run, print their state at the end and stop them."""
    has_node = "with_node" in request.fixturenames
    plane = request.getfixturevalue("with_node" if has_node else "without_node")
    workstation = Workstation(plane, namespace, tmp_path)
    yield workstation
    if has_node:
        print(workstation.attempt(DIAGNOSIS)[1])
        workstation.run("kubectl delete sts,deploy,cronjobs,jobs,pods --all --grace-period 1 --wait=false")
