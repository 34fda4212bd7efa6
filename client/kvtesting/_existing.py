"""A cluster that the tests share with other users, and whose nodes they must not control.

Invariant: every URL that a test receives lies inside one random namespace, and only that one is deleted.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, NoReturn

import pytest

from kvtesting.cluster import TIMEOUT_S, Cluster, ClusterError, with_new_namespace

if TYPE_CHECKING:
    from kvctl.playground.cluster import Playground

URL_VARIABLE = "KVTESTING_URL"
"""This is not KVCLIENT_URL, because a developer may have set that to a production cluster."""


def existing_url() -> str:
    """Return the URL of the cluster that the fixtures use, or "" if they start their own nodes."""
    return os.environ.get(URL_VARIABLE, "").strip()


def skip_test() -> NoReturn:
    """Skip a test that would disturb the other users of the cluster."""
    pytest.skip(f"this test needs its own nodes, but {URL_VARIABLE} names an existing cluster")


class _ExistingCluster(Cluster):
    """A namespace of an existing cluster. Every member that needs the nodes' processes skips the test."""

    def __init__(self, url: str) -> None:
        self._url = url

    @property
    def url(self) -> str:
        return self._url

    @property
    def killed(self) -> list[str]:
        return []

    @functools.cached_property
    def _playground(self) -> Playground:  # type: ignore[override]
        skip_test()


@contextmanager
def use_existing_cluster(url: str) -> Iterator[Cluster]:
    """Yield a new namespace of the cluster at `url`, and delete its keys afterwards."""
    import kvclient
    from kvclient.uri import parse_uri

    own_url = with_new_namespace(url, "kvtesting")
    with ExitStack() as stack:
        try:
            parse_uri(url)  # The error should quote the URL that the user has written.
            client = stack.enter_context(kvclient.connect_sync(own_url))
        except kvclient.KvError as error:
            raise ClusterError(f"cannot use the cluster in {URL_VARIABLE}: {error}") from None
        stack.callback(client.delete_prefix, "", all_keys=True, timeout=TIMEOUT_S)
        yield _ExistingCluster(own_url)
