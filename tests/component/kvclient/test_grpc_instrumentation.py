"""Tests that OpenTelemetry's gRPC instrumentation leaves the SDK's calls alone.

The interceptor here reads the same context key as that instrumentation. The package itself is no development
dependency, because it pins OpenTelemetry's SDK, which would hold back the version that the server ships.
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
from opentelemetry import context

import kvclient
from kvclient._backend import sync
from kvcommon.credentials import NO_CREDENTIALS
from tests.support.fake_cluster import FakeCluster, running_cluster


@pytest.fixture
def is_traced(monkeypatch: pytest.MonkeyPatch) -> dict[str, set[bool]]:
    """Intercept grpcio's channels, and record by method whether the instrumentation would trace the calls."""
    seen: dict[str, set[bool]] = {}

    def intercept(_: object, continuation: Any, details: Any, request: Any) -> Any:
        path = details.method.decode() if isinstance(details.method, bytes) else details.method
        is_suppressed = context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY)
        seen.setdefault(path.rpartition("/")[2], set()).add(not is_suppressed)
        return continuation(details, request)

    class Blocking(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
        intercept_unary_unary = intercept_stream_stream = intercept

    class Async(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, *arguments: Any) -> Any:
            return await intercept(self, *arguments)

    blocking = grpc.insecure_channel
    for_asyncio = grpc.aio.insecure_channel
    monkeypatch.setattr(
        grpc,
        "insecure_channel",
        lambda *given, **named: grpc.intercept_channel(blocking(*given, **named), Blocking()),
    )
    monkeypatch.setattr(
        grpc.aio,
        "insecure_channel",
        lambda *given, **named: for_asyncio(*given, **named, interceptors=[Async()]),
    )
    return seen


async def test_calls_of_the_asyncio_client_are_hidden(
    cluster: FakeCluster, is_traced: dict[str, set[bool]]
) -> None:
    async with kvclient.connect(f"{cluster.uri}&transport=grpcio") as kv:
        await kv.put("k", "v")
        await asyncio.gather(*(kv.get("k") for _ in range(10)))
        assert not context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY)
    assert is_traced["Put"] == is_traced["Batch"] == is_traced["Topology"] == {False}


def test_calls_and_streams_of_the_blocking_client_are_hidden(is_traced: dict[str, set[bool]]) -> None:
    with running_cluster() as (cluster, _), kvclient.connect_sync(f"{cluster.uri}&transport=grpcio") as kv:
        kv.put("k", "v")
        channel: Any = sync.open_channel(cluster.leader_of("k").address, "grpcio", NO_CREDENTIALS)
        channel.stream_stream("/kvapi.v1.KV/Watch")(iter(())).cancel()
        channel.close()
    assert is_traced == {"Topology": {False}, "Put": {False}, "Watch": {False}}
