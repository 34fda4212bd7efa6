"""The pytest plugin. Each pytest process, such as an xdist worker, starts its own nodes on first use."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from types import ModuleType
from typing import TYPE_CHECKING, Literal

import pytest

from kvtesting._existing import existing_url, skip_test, use_existing_cluster
from kvtesting.cluster import Cluster, run_cluster, run_node

if TYPE_CHECKING:
    from kvclient import AsyncClient, Client

_LOOP_SCOPES: tuple[Literal["function", "class", "module", "package", "session"], ...] = (
    "function",
    "class",
    "module",
    "package",
    "session",
)


@pytest.fixture(scope="session")
def kvnode_server() -> Iterator[Cluster]:
    """Run the node that all tests of this process share, or use the existing cluster in KVTESTING_URL.

    Override this fixture to change the node's settings.
    """
    with use_existing_cluster(url) if (url := existing_url()) else run_node() as node:
        yield node


@pytest.fixture(autouse=True)
def _kvnode_restart(request: pytest.FixtureRequest) -> Iterator[None]:
    """Restart the shared node after a test that killed it, also if `kvnode_server` is overridden."""
    server = request.getfixturevalue("kvnode_server") if "kvnode_server" in request.fixturenames else None
    yield
    if isinstance(server, Cluster) and server.killed:
        server.restart()


@pytest.fixture
def kvnode_url(kvnode_server: Cluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty namespace on the shared node, and set KVCLIENT_URL to it during the test."""
    url = kvnode_server.new_namespace_url()
    monkeypatch.setenv("KVCLIENT_URL", url)
    return url


@pytest.fixture
def kv(kvnode_url: str) -> Iterator[Client]:
    """Connect a blocking client to the test's namespace."""
    import kvclient

    with kvclient.connect_sync(kvnode_url) as client:
        yield client


@pytest.fixture
def async_kv(request: pytest.FixtureRequest, kvnode_url: str) -> AsyncClient:
    """Connect an asyncio client to the test's namespace. The test must run under pytest-asyncio or anyio."""
    # A client belongs to one event loop, so the plugin that runs the test must also open and close it.
    if marker := request.node.get_closest_marker("asyncio"):
        scope = marker.kwargs.get("loop_scope") or request.config.getini("asyncio_default_test_loop_scope")
        name = f"_kvnode_client_in_{scope}_loop"
    elif "anyio_backend" in request.fixturenames:
        name = "_kvnode_client_in_anyio"
    else:
        pytest.fail(
            "async_kv needs an async test that is marked with pytest.mark.asyncio or pytest.mark.anyio. "
            "In a blocking test, use the fixture kv",
            pytrace=False,
        )
    client: AsyncClient = request.getfixturevalue(name)
    return client


@pytest.fixture
def advance_time(kvnode_server: Cluster) -> Callable[[float | timedelta], None]:
    """Return a function that lets a number of seconds pass for all TTLs on the shared node."""
    return kvnode_server.advance_time


@pytest.fixture(scope="session")
def _kvnode_three_nodes() -> Iterator[Cluster]:
    if existing_url():
        skip_test()
    with run_cluster(3) as cluster:
        yield cluster


@pytest.fixture
def kvnode_cluster(_kvnode_three_nodes: Cluster) -> Iterator[Cluster]:
    """Provide three nodes that the tests of this process share. Killed nodes are restarted after the test."""
    yield _kvnode_three_nodes
    _kvnode_three_nodes.restart()


def _new_client_fixture() -> Callable[[str], AsyncIterator[AsyncClient]]:
    """Return a new function for each fixture, because pytest-asyncio stores the loop scope on it."""

    async def connect(kvnode_url: str) -> AsyncIterator[AsyncClient]:
        import kvclient

        async with kvclient.connect(kvnode_url) as client:
            yield client

    return connect


_kvnode_client_in_anyio = pytest.fixture(name="_kvnode_client_in_anyio")(_new_client_fixture())


def pytest_configure(config: pytest.Config) -> None:
    """Define a client fixture for each loop scope of pytest-asyncio, if that plugin is loaded."""
    if "pytest_asyncio" not in sys.modules:
        return
    import pytest_asyncio

    fixtures = ModuleType("kvtesting.asyncio_fixtures")
    for scope in _LOOP_SCOPES:
        name = f"_kvnode_client_in_{scope}_loop"
        setattr(fixtures, name, pytest_asyncio.fixture(_new_client_fixture(), name=name, loop_scope=scope))
    config.pluginmanager.register(fixtures)
