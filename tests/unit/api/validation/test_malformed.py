"""Tests of the deserializers that a server gets through generic handlers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from grpc_health.v1 import health_pb2_grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.validation.malformed import DecodingServer, MalformedRequest
from kvnode.config.settings import Security
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator


async def test_server_that_ignores_registered_handlers_gets_safe_generic_ones() -> None:
    """The asyncio server of grpcio 1.81 uses only generic handlers."""
    handlers: list[Any] = []
    server = SimpleNamespace(
        add_generic_rpc_handlers=handlers.extend, add_registered_method_handlers=lambda *_: None
    )
    authenticator = Authenticator(Security(), Audit(asyncio.get_running_loop()))
    decoding: Any = DecodingServer(AuthInterceptor(server, authenticator))
    kv_pb2_grpc.add_KVServicer_to_server(kv_pb2_grpc.KVServicer(), decoding)  # type: ignore[abstract]
    (generic,) = handlers
    deserialize = generic.service(SimpleNamespace(method="/kvapi.v1.KV/Get")).request_deserializer
    assert deserialize(kv_pb2.GetRequest(key=b"k").SerializeToString()).key == b"k"
    assert isinstance(deserialize(b"\xff\xff"), MalformedRequest)
    assert generic.service(SimpleNamespace(method="/kvapi.v1.KV/Unknown")) is None


def test_service_that_registers_in_both_ways_is_registered_once() -> None:
    services: list[str] = []
    server = SimpleNamespace(add_registered_method_handlers=lambda service, _: services.append(service))
    health_pb2_grpc.add_HealthServicer_to_server(health_pb2_grpc.HealthServicer(), DecodingServer(server))
    assert services == ["grpc.health.v1.Health"]
