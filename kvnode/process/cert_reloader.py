"""Keeps a process's certificates those of its files and settings. What does not fit together changes nothing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from kvcommon.credential_expiry import Urgency
from kvcommon.credentials import PLAIN, Credentials
from kvcommon.errors import InvalidArgument
from kvnode.config.settings import Config, ConfigError
from kvnode.security.authenticator import Authenticator
from kvnode.security.tls_loader import load_tls
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.security.tls import Tls

logger = structlog.get_logger(__name__)

LOOK_INTERVAL: Seconds = 1.0


class CertificateReloader:
    """Gives the guard its TLS."""

    def __init__(self, config: Config, guard: Authenticator, on_change: Callable[[], None]) -> None:
        """Raises `ConfigError`."""
        self._config = config
        self._guard = guard
        self._on_change = on_change
        guard.configure(config.security, load_tls(config))
        self._logged_urgency = Urgency.OK
        self.can_change = config.node.transport == "kvwire"
        """grpcio's asyncio server keeps what it was started with."""

    @property
    def for_peers(self) -> Credentials:
        """With which this node calls others."""
        tls = self._guard.tls
        return PLAIN if tls is None or self._guard.settings.tls_mode == "allow" else tls.for_peers

    def configure(self, config: Config) -> None:
        """Takes `security`, and the files that it names. Raises `ConfigError`."""
        self._take(config, load_tls(config))

    def _take(self, config: Config, tls: Tls | None) -> None:
        before = self._guard.tls
        if before and tls and (why := before.why_foreign(tls.path[0])):
            advice = "give all nodes and clients the new authority or trust domain first (docs/security.md)"
            logger.warning(
                "peers with this node's previous files will refuse its new certificate",
                why=why,
                advice=advice,
            )
        self._config = config
        self._guard.configure(config.security, tls)
        self._on_change()

    async def follow_files(self) -> None:
        """For ever. Trouble is told when it lasts: files are replaced one after the other."""
        before = told = ""
        while True:
            await asyncio.sleep(LOOK_INTERVAL)
            trouble = await self._look()
            if trouble == before != told:
                if told := trouble:
                    logger.error("certificates not reloaded: those before stay in use", why=trouble)
            before = trouble
            self.log_expiry(time.time())

    def log_expiry(self, now: float) -> None:
        """Log once when the node's certificate or an issuer becomes due, and once more when that becomes critical."""
        tls = self._guard.tls
        urgency, warning = tls.expiry_warning(now) if tls else (Urgency.OK, "")
        if urgency > self._logged_urgency:
            log = logger.error if urgency is Urgency.CRITICAL else logger.warning
            log("a certificate is near its end", why=warning)
        self._logged_urgency = urgency

    async def _look(self) -> str:
        config = self._config
        tls = self._guard.tls
        try:
            if tls is None or await asyncio.to_thread(tls.credentials.renewed) is tls.credentials:
                return ""
            following = await asyncio.to_thread(load_tls, config)
        except (InvalidArgument, ConfigError) as error:
            return str(error)
        if not self.can_change:
            return "with node.transport grpcio that takes a restart"
        if self._guard.tls is tls:
            self._take(config, following)
            logger.info("certificates reloaded")
        return ""
