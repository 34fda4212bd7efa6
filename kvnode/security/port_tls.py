"""Loads the server certificate and the client CA that a keyspace's port has instead of the node's."""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path

from kvcommon.cert_chain import expiries, trust_path
from kvcommon.certificates import Certificate, read_certificates
from kvcommon.credential_expiry import Expiry, Urgency
from kvnode.config.settings import ConfigError, Etcd
from kvnode.security.tls import ETCD_PROTOCOLS, TrustedAuthorities, server_context
from kvwire.core.pem import certificates_pem, private_key_pem


class PortTls(TrustedAuthorities):
    """The TLS configuration of one keyspace's port. Its client CA vouches for nothing outside that keyspace.

    The names in the server certificate are not checked, because only the clients know which ones they call.
    """

    def __init__(self, settings: Etcd, keyspace: str) -> None:
        """Load the files. Raise `ConfigError` if they are missing or invalid."""
        self.keyspace = keyspace
        self.access: str = settings.access_to(keyspace)
        self.requires_certificate = keyspace in settings.client_ca_file
        self._settings = settings
        self.files = self.read_files()
        chain, key, authorities = self.files
        with self._reporting("client_ca_file"):
            super().__init__(read_certificates(authorities) if self.requires_certificate else [])
        with self._reporting("cert_file"):
            self.certificate = read_certificates(chain)[0]
            self.etcd_context = server_context(key, chain, authorities or None, ETCD_PROTOCOLS)

    def read_files(self) -> tuple[bytes, bytes, bytes]:
        """Return the current certificate chain, key and client CAs in PEM. Raise `ConfigError`."""
        return (
            self._read("cert_file", certificates_pem),
            self._read("key_file", private_key_pem),
            self._read("client_ca_file", certificates_pem) if self.requires_certificate else b"",
        )

    def _read(self, setting: str, extract: Callable[[bytes], bytes]) -> bytes:
        with self._reporting(setting):
            return extract(Path(getattr(self._settings, setting)[self.keyspace]).read_bytes())

    @contextlib.contextmanager
    def _reporting(self, setting: str) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError) as error:
            reason = str(error)
            if isinstance(error, ssl.SSLError):
                reason = f"cannot be used with the key in etcd.key_file.{self.keyspace}: {error}"
            elif isinstance(error, OSError):
                reason = f"cannot be read: {error.strerror}"
            path = getattr(self._settings, setting)[self.keyspace]
            raise ConfigError([f"etcd.{setting}.{self.keyspace}: {path} {reason}"]) from None

    def is_valid(self, now: float) -> bool:
        """Return True if the server certificate is valid at `now`, in Unix seconds."""
        return self.certificate.begins <= now < self.certificate.expires

    def expiries_of(self, certificate: Certificate) -> list[Expiry]:
        """Return the expiries of a client's certificate and of its issuer, if that is a client CA."""
        return expiries(trust_path([certificate], self.authorities))

    def expiries(self) -> dict[str, Expiry]:
        """Return the expiries of the "port" certificate and of the "client CA" that is valid longest."""
        found = {"port": expiries([self.certificate])[0]}
        if self.authorities:
            found["client CA"] = max(expiries([ca])[0] for ca in self.authorities)
        return found

    def describe_expiries(self, now: float) -> Iterator[tuple[Urgency, str, str]]:
        """Yield the urgency, a description and the file of each of the `expiries`."""
        for kind, expiry in self.expiries().items():
            files = self._settings.cert_file if kind == "port" else self._settings.client_ca_file
            found = f"the {kind} certificate of keyspace {self.keyspace} {expiry.describe(now)}"
            yield expiry.urgency(now), found, files[self.keyspace]

    def expiry_warning(self, now: float) -> tuple[Urgency, str]:
        """Return the highest urgency and a warning, or "" if no renewal is due."""
        urgency, found, file = max(self.describe_expiries(now))
        return urgency, f"{found}: replace {file}" if urgency else ""
