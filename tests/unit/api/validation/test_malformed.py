"""Tests of the deserializers that a server gets through generic handlers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2_grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.validation.malformed import DecodingServer, MalformedRequest
from kvnode.config.settings import Security
from kvnode.errors import Unauthenticated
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


@pytest.mark.interpreted
async def test_message_for_a_peers_method_is_not_parsed_before_authentication() -> None:
    """Its parts are not limited, and grpcio calls a handler's deserializer for any client."""

    def refuse(*_: Any) -> None:
        raise Unauthenticated("the token is unknown")

    async def abort(*_: Any, **__: Any) -> None:
        raise grpc.aio.AbortError

    registered: dict[str, Any] = {}
    server = SimpleNamespace(
        add_generic_rpc_handlers=lambda _: None,
        add_registered_method_handlers=lambda _, handlers: registered.update(handlers),
    )
    authenticator: Any = SimpleNamespace(authenticate=refuse, audit=Audit(asyncio.get_running_loop()))
    parsed: list[bytes] = []
    inner: Any = grpc.unary_unary_rpc_method_handler(refuse, parsed.append)
    AuthInterceptor(server, authenticator).add_registered_method_handlers(
        "kvapi.v1.Gossip", {"Exchange": inner}
    )
    context = SimpleNamespace(peer=str, auth_context=dict, invocation_metadata=tuple, abort=abort)
    assert registered["Exchange"].request_deserializer is None
    with pytest.raises(grpc.aio.AbortError):
        await registered["Exchange"].unary_unary(b"message", context)
    assert not parsed


def test_service_that_registers_in_both_ways_is_registered_once() -> None:
    services: list[str] = []
    server = SimpleNamespace(add_registered_method_handlers=lambda service, _: services.append(service))
    health_pb2_grpc.add_HealthServicer_to_server(health_pb2_grpc.HealthServicer(), DecodingServer(server))
    assert services == ["grpc.health.v1.Health"]
