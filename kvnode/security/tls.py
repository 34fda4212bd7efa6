"""A node's own certificate: read, tried as its peers and clients will try it, and how long it lasts."""

from __future__ import annotations

import contextlib
import re
import ssl
from collections.abc import Mapping, Sequence

import kvwire
from kvclient.certificates import Certificate, read_certificates
from kvclient.credentials import ANY_NODE, CERTIFICATE, Credentials
from kvclient.errors import InvalidArgument
from kvclient.x509 import GRPCIO_ISSUER_KEY_TYPES, RSA_BITS_MIN, issuer_key_types
from kvnode.config.settings import Config, ConfigError


class Tls:
    """Key, certificate and authorities that fit together."""

    def __init__(self, config: Config) -> None:
        """From `security.credentials`. Raises `ConfigError`."""
        directory, name = config.security.credentials, config.node.name
        try:
            own = self.credentials = Credentials.read(directory)
            if not own.certificate:
                raise ValueError("is missing")
            own.check_transport(config.node.transport)
            _check_issuer_keys(own, config.node.transport)
            self._chain, self.authorities = read_certificates(own.certificate), read_certificates(own.authorities)
            _check_names(self._chain[0], name)
            context = kvwire.ssl_server_credentials([(own.key, own.certificate)], own.authorities).context
            assert context is not None
            # Who has a token needs no certificate. And no session is resumed: that would skip the look at its certificate.
            context.verify_mode, context.num_tickets = ssl.CERT_OPTIONAL, 0
            context.options |= ssl.OP_NO_TICKET
            self.context = context
            for asked in (ANY_NODE, f"{name}.{ANY_NODE}"):
                self._shake_hands(asked)
        except InvalidArgument as error:
            raise ConfigError([f"security.{error.message}"]) from None
        except (ValueError, ssl.SSLError) as error:
            why = f"would be refused: {getattr(error, 'verify_message', error)}" if isinstance(error, ssl.SSLError) else error
            said = f"security.credentials in {directory}: {CERTIFICATE} {why}"
            raise ConfigError([f"{said}. For one that fits: kvctl cert node {config.cluster.id} {name}"]) from None
        issuers = [one for one in self.authorities if self._chain[-1].is_issued_by(one)] or self.authorities
        self.expires = {"node": min(one.expires for one in self._chain), "authority": max(one.expires for one in issuers)}
        """Unix seconds."""
        self._doubted: dict[bytes, bool] = {}

    def _shake_hands(self, asked: str) -> None:
        """With itself, in memory, as client and as server. Raises `ssl.SSLError`."""
        own, there, back = self.credentials, ssl.MemoryBIO(), ssl.MemoryBIO()
        calling = kvwire.ssl_channel_credentials(own.authorities, own.key, own.certificate).context
        sides = calling.wrap_bio(back, there, server_hostname=asked), self.context.wrap_bio(there, back, server_side=True)
        for side in sides * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()

    def trusts_less_than(self, before: Tls) -> bool:
        """Whether an authority was taken out."""
        return not {one.parsed for one in before.authorities} <= {one.parsed for one in self.authorities}

    def doubts(self, connection: Mapping[str, Sequence[bytes]]) -> bool:
        """Whether a connection's certificate is not directly of one of its authorities; a new handshake would tell more."""
        for pem in connection.get("x509_pem_cert", ()):
            if pem not in self._doubted:
                self._doubted[pem] = True
                with contextlib.suppress(ValueError):
                    self._doubted[pem] = not any(map(read_certificates(pem)[0].is_issued_by, self.authorities))
            return self._doubted[pem]
        return False


def _check_issuer_keys(own: Credentials, transport: str) -> None:
    for key_type in issuer_key_types(own.certificate, own.authorities):
        if re.fullmatch(r"RSA.*-\d+", key_type):
            raise ValueError(f"is from an authority with a key of type {key_type}, but RSA needs {RSA_BITS_MIN} bits or more")
        if transport == "grpcio" and key_type not in GRPCIO_ISSUER_KEY_TYPES:
            raise ValueError(f"is from an authority with a key of type {key_type}, which the transport grpcio does not support")


def _check_names(certificate: Certificate, name: str) -> None:
    needed = f"it needs URI:kvnode:node:{name}, DNS:{name}.{ANY_NODE} and DNS:{ANY_NODE}"
    if not certificate.names:
        raise ValueError(
            f"has no alternative names, only a common name: grpcio takes that, grpcurl and all Go clients do not; {needed}"
        )
    if (certificate.kind, certificate.name) != ("node", name):
        raise ValueError(f"is that of {f'{certificate.kind} {certificate.name}' if certificate.kind else 'nobody'}; {needed}")
