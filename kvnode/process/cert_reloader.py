"""Reloads the node's TLS certificates when their files or settings change. Invalid files are not applied."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from kvcommon.credential_expiry import Urgency
from kvcommon.credentials import NO_CREDENTIALS, Credentials
from kvcommon.errors import InvalidArgument
from kvnode.config.settings import Config, ConfigError
from kvnode.security.authenticator import Authenticator
from kvnode.security.tls_loader import load_port_tls, load_tls
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.security.tls import Tls

logger = structlog.get_logger(__name__)

POLL_INTERVAL: Seconds = 1.0


class CertificateReloader:
    """Loads the TLS configuration into the authenticator and keeps it up to date."""

    def __init__(self, config: Config, authenticator: Authenticator, on_change: Callable[[], None]) -> None:
        """Load the configured certificates. Raises `ConfigError`."""
        self._config = config
        self._authenticator = authenticator
        self._on_change = on_change
        authenticator.configure(config.security, load_tls(config))
        for keyspace in config.etcd.cert_file:
            authenticator.configure_port(load_port_tls(config, keyspace))
        self._logged_urgency: dict[str, Urgency] = {}
        self.can_change = config.node.transport == "kvwire"
        """False with grpcio, whose asyncio server cannot change its certificates while it runs."""

    @property
    def for_peers(self) -> Credentials:
        """The credentials with which this node calls its peers."""
        tls = self._authenticator.tls
        if tls is None or self._authenticator.settings.tls_mode == "allow":
            return NO_CREDENTIALS
        return tls.for_peers

    def configure(self, config: Config) -> None:
        """Apply the `security` settings and load the files that they name. Raises `ConfigError`."""
        self._install(config, load_tls(config))

    def _install(self, config: Config, tls: Tls | None) -> None:
        previous = self._authenticator.tls
        if previous and tls and (reason := previous.rejection_reason(tls.path[0])):
            advice = "give all nodes and clients the new CA or trust domain first (docs/security.md)"
            logger.warning(
                "peers that still use the previous CA or trust domain will reject the new certificate",
                reason=reason,
                advice=advice,
            )
        self._config = config
        self._authenticator.configure(config.security, tls)
        self._on_change()

    async def watch_files(self) -> None:
        """Poll the certificate files and reload them when they change, until cancelled.

        An error is logged only if it occurs twice in a row, because files are replaced one at a time.
        """
        previous_errors: list[str] = []
        logged_errors: list[str] = []
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            errors = [await self._reload_if_changed()]
            errors += [await self._reload_port_if_changed(name) for name in self._config.etcd.cert_file]
            if errors == previous_errors != logged_errors:
                logged_errors = errors
                for error in filter(None, errors):
                    logger.error("cannot reload certificates; the previous ones stay in use", reason=error)
            previous_errors = errors
            self.log_expiry(time.time())

    def log_expiry(self, now: float) -> None:
        """Log once when a certificate of the node or a port nears expiry, and again when that is critical."""
        for holder, (urgency, warning) in self._authenticator.expiry_warnings(now).items():
            if urgency > self._logged_urgency.get(holder, Urgency.OK):
                log = logger.error if urgency is Urgency.CRITICAL else logger.warning
                log("certificate expires soon", reason=warning)
            self._logged_urgency[holder] = urgency

    async def _reload_port_if_changed(self, keyspace: str) -> str:
        """Reload the files of a keyspace's port, which uses kvwire on every node. Return an error or ""."""
        port = self._authenticator.ports[keyspace]
        try:
            if await asyncio.to_thread(port.read_files) == port.files:
                return ""
            new_port = await asyncio.to_thread(load_port_tls, self._config, keyspace)
        except ConfigError as error:
            return str(error)
        now = time.time()
        if port.is_valid(now) and not new_port.is_valid(now):
            return f"the new certificate in etcd.cert_file.{keyspace} has expired or is not yet valid"
        self._authenticator.configure_port(new_port)
        self._on_change()
        logger.info("certificates reloaded", keyspace=keyspace)
        return ""

    async def _reload_if_changed(self) -> str:
        """Reload the certificates if their files have changed. Return an error message, or "" on success."""
        config = self._config
        tls = self._authenticator.tls
        try:
            if tls is None or await asyncio.to_thread(tls.credentials.renewed) is tls.credentials:
                return ""
            new_tls = await asyncio.to_thread(load_tls, config)
        except (InvalidArgument, ConfigError) as error:
            return str(error)
        if not self.can_change:
            return "with node.transport = grpcio, new certificates require a restart"
        if self._authenticator.tls is tls:
            self._install(config, new_tls)
            logger.info("certificates reloaded")
        return ""
