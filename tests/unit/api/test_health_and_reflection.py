"""Tests of the standard gRPC health and reflection services, including their shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, NoReturn

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from kvnode.api.health import NOT_SERVING, SERVICE_UNKNOWN, SERVING, HealthService
from kvnode.api.reflection import Reflection


class Aborted(Exception):
    """Raised by the fake context with the status code and details of an aborted call."""


class Context:
    """A fake servicer context that supports only `abort`."""

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        raise Aborted(code, details)


async def watch(health: HealthService, service: str, statuses: list[Any]) -> None:
    """Watch a service and append each status to `statuses`."""
    async for response in health.Watch(health_pb2.HealthCheckRequest(service=service), Context()):
        statuses.append(response.status)


async def yield_to_loop(count: int = 5) -> None:
    """Run `count` event loop iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_check_returns_service_status_or_not_found() -> None:
    health = HealthService()
    health.set({"": True, "kv": False})
    for service, state in (("", SERVING), ("kv", NOT_SERVING)):
        response = await health.Check(health_pb2.HealthCheckRequest(service=service), Context())
        assert response.status == state
    with pytest.raises(Aborted, match="NOT_FOUND"):
        await health.Check(health_pb2.HealthCheckRequest(service="nobody"), Context())


async def test_watch_reports_each_status_change_once() -> None:
    """The watched service is registered only after the watch has started."""
    health = HealthService()
    statuses = []
    watching = asyncio.create_task(watch(health, "kv", statuses))
    for states in ({"": True}, {"kv": True}, {"kv": True}, {"kv": False, "": False}):
        await yield_to_loop()
        health.set(states)
    await yield_to_loop()
    assert statuses == [SERVICE_UNKNOWN, SERVING, NOT_SERVING]
    watching.cancel()


async def test_watch_reports_final_status_before_shutdown() -> None:
    """The client must not be left with SERVING. A watch that starts after the shutdown fails too."""
    health = HealthService()
    statuses = []
    health.set({"": True})
    watching = asyncio.create_task(watch(health, "", statuses))
    await yield_to_loop()
    health.set({"": False})
    health.end()
    with pytest.raises(Aborted, match="UNAVAILABLE"):
        await watching
    assert statuses == [SERVING, NOT_SERVING]
    with pytest.raises(Aborted, match="UNAVAILABLE"):
        await watch(health, "", statuses)


async def test_slow_watcher_does_not_block_other_watchers() -> None:
    health = HealthService()
    statuses = []
    health.set({"": True})
    stuck = health.Watch(health_pb2.HealthCheckRequest(), Context())
    await anext(stuck)  # The handler stays suspended, because this client reads no further.
    watching = asyncio.create_task(watch(health, "", statuses))
    await yield_to_loop()
    health.set({"": False})
    await yield_to_loop()
    assert statuses == [SERVING, NOT_SERVING]
    watching.cancel()
    await stuck.aclose()  # type: ignore[attr-defined]


async def test_reflection_stream_ends_on_shutdown() -> None:
    reflection = Reflection(["kvapi.v1.KV"])
    queue: asyncio.Queue[Any] = asyncio.Queue()

    async def requests() -> AsyncIterator[Any]:
        while True:
            yield await queue.get()

    responses = reflection.ServerReflectionInfo(requests(), Context())
    queue.put_nowait(reflection_pb2.ServerReflectionRequest(list_services=""))
    assert [service.name for service in (await anext(responses)).list_services_response.service] == [
        "kvapi.v1.KV"
    ]
    waiting = asyncio.ensure_future(anext(responses, "over"))
    await yield_to_loop()
    assert not waiting.done()
    reflection.end()
    assert await waiting == "over"


async def test_reflection_stream_ends_when_the_client_half_closes() -> None:
    """grpcurl ends its streams this way."""
    reflection = Reflection(["kvapi.v1.KV"])

    async def single_request() -> AsyncIterator[Any]:
        yield reflection_pb2.ServerReflectionRequest(list_services="")

    assert (
        len([response async for response in reflection.ServerReflectionInfo(single_request(), Context())])
        == 1
    )
