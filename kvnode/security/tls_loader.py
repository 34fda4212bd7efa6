"""Loads a node's TLS credentials, and imports `cryptography` only if the node has any."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.config.settings import Config

if TYPE_CHECKING:
    from kvnode.security.port_tls import PortTls
    from kvnode.security.tls import Tls


def load_tls(config: Config) -> Tls | None:
    """Return the configured credentials, if any. Raise `ConfigError` if they are unusable."""
    if not config.security.credentials:
        return None
    from kvnode.security.tls import Tls

    return Tls(config)


def load_port_tls(config: Config, keyspace: str) -> PortTls:
    """Return the TLS configuration of a port in `etcd.cert_file`. Raise `ConfigError` if it is unusable."""
    from kvnode.security.port_tls import PortTls

    return PortTls(config.etcd, keyspace)
