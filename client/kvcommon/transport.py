"""Opens gRPC channels to nodes with either kvwire or grpcio, for the SDK, kvctl and other nodes.

Both implementations have the same interface, so no other module depends on the choice.
"""

from __future__ import annotations

import ssl
import sys
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any, cast

import grpc
import grpc.aio

from kvcommon.addresses import as_target
from kvcommon.cert_chain import cluster_authorities, own_authorities
from kvcommon.credentials import NO_CREDENTIALS, Credentials, node_dns_name
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import describe_certificates

TRANSPORTS = ("kvwire", "grpcio")
TRANSPORT_DEFAULT = "kvwire"
UNLISTED_ISSUER = (
    "CERTIFICATE_VERIFY_FAILED: an unlisted intermediate authority has issued the node's certificate"
)

COMMON_OPTIONS: tuple[tuple[str, Any], ...] = (
    # Never use a proxy. grpcio obeys http_proxy, which is meant for the web, but nodes are on a private
    # network.
    ("grpc.enable_http_proxy", 0),
    # Try a name's next address after this delay (RFC 8305 recommends 100 to 250 ms). It is longer than a
    # round trip on a private network.
    ("grpc.happy_eyeballs_connection_attempt_delay_ms", 150),
    # By default grpcio resolves a name at most every 30 s, even if the node has moved.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
)


def async_channel(
    transport: str,
    target: str,
    options: Sequence[tuple[str, Any]] = (),
    credentials: Credentials = NO_CREDENTIALS,
    node: str = "",
) -> grpc.aio.Channel:
    """Return an asyncio channel to "host:port", which connects at its first RPC.

    `transport` is one of `TRANSPORTS`. With TLS, the server must present the certificate of `node`, or of any
    node if that is empty. The channel sends no bearer token; `kvcommon.auth_channel` adds that.
    """
    if transport == "grpcio":
        return cast(grpc.aio.Channel, _open(grpc.aio, grpc, target, options, credentials, node))
    import kvwire  # A command that makes no RPC need not load it.

    return cast(grpc.aio.Channel, _open(kvwire, kvwire, target, options, credentials, node))


def blocking_channel(
    target: str,
    options: Sequence[tuple[str, Any]] = (),
    credentials: Credentials = NO_CREDENTIALS,
    transport: str = TRANSPORT_DEFAULT,
) -> grpc.Channel:
    """Return a blocking channel to "host:port". The arguments are those of `async_channel`.

    Raises:
        InvalidArgument: The process uses green threads that `transport` cannot work with.
    """
    import kvwire
    from kvwire.client.loop_thread import is_gevent_active

    if (eventlet := sys.modules.get("eventlet.patcher")) is not None and eventlet.is_monkey_patched("thread"):
        raise InvalidArgument(
            "client: eventlet has patched this process and is not supported; use gevent, threads or asyncio"
        )
    if transport == "grpcio" and is_gevent_active():
        raise InvalidArgument(
            "transport: grpcio would block all greenlets of this gevent process; use transport=kvwire"
        )
    if transport == "grpcio":
        return cast(grpc.Channel, _open(grpc, grpc, target, options, credentials, ""))
    return cast(grpc.Channel, kvwire.BlockingChannel(_open(kvwire, kvwire, target, options, credentials, "")))


def etcd_channel(
    target: str, options: Sequence[tuple[str, Any]], credentials: grpc.ChannelCredentials | None
) -> grpc.Channel:
    """Return a blocking grpcio channel to a member of etcd, whose certificate must name the target's host."""
    options = (*COMMON_OPTIONS, *options)
    if credentials is None:
        return grpc.insecure_channel(as_target(target), options)
    return grpc.secure_channel(as_target(target), credentials, options)


def _open(
    channels: Any,
    tls: Any,
    target: str,
    options: Sequence[tuple[str, Any]],
    credentials: Credentials,
    node: str,
) -> Any:
    target = as_target(target)
    options = (*COMMON_OPTIONS, *options)
    if not credentials.ca_certs:
        return channels.insecure_channel(target, options=options)
    name = ("grpc.ssl_target_name_override", node_dns_name(node, credentials.required_trust_domain))
    return channels.secure_channel(target, channel_credentials(tls, credentials), options=(*options, name))


@lru_cache(maxsize=8)
def channel_credentials(tls: Any, credentials: Credentials) -> Any:
    """Return channel credentials of the module `tls`, grpc or kvwire, that accept only this cluster's nodes.

    The result is cached, because loading takes a file descriptor and a node must be able to reconnect without
    a spare one.
    """
    credentials.check_transport("grpcio" if tls is grpc else "kvwire")
    own = credentials.private_key or None, credentials.cert_chain or None
    if credentials.required_trust_domain:  # The server name identifies the cluster.
        return tls.ssl_channel_credentials(credentials.ca_certs, *own)
    chain = describe_certificates(credentials.cert_chain)
    anchors = describe_certificates(credentials.ca_certs)
    # grpcio has no callback for the server's certificate, but it obeys a shorter list of trust anchors.
    trusted = "".join(ssl.DER_cert_to_PEM_cert(cert.der) for cert in cluster_authorities(chain, anchors))
    loaded = tls.ssl_channel_credentials(trusted.encode(), *own)
    if tls is not grpc and (issuers := own_authorities(chain, anchors)):
        loaded.check_chain = partial(_reject_subordinates, issuers[0].der)
    return loaded


def _reject_subordinates(own_issuer: bytes, verified: Sequence[bytes]) -> None:
    """Reject a node whose CA is below the client's own. Under a shared root, it is another cluster's."""
    if own_issuer in verified[2:]:
        raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, UNLISTED_ISSUER)
