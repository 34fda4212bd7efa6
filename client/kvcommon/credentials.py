"""The TLS certificates and the bearer token with which a client or a node authenticates.

On disk they are a directory with the file names that Kubernetes uses: `ca.crt`, `tls.crt`, `tls.key` and
`token`. A client without a certificate may also have the file `trust_domain`.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path

from kvcommon.addresses import redact_message
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import GRPCIO_KEY_TYPES, KEY_TYPES, RSA_BITS_MIN, describe_certificates

CA_CERTS_FILE = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"
TOKEN = "token"
FILES = (CA_CERTS_FILE, CERTIFICATE, KEY, TOKEN)
DIRECTORY_VARIABLE = "KVCLIENT_CREDENTIALS"
TOKEN_VARIABLE = "KVCLIENT_TOKEN"
ANY_NODE = "node.kvnode"
"""The DNS name in every node's certificate, which clients verify. Node n1 also has n1.node.kvnode."""
TRUST_DOMAIN = "trust_domain"
TRUST_DOMAIN_FORM = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""A trust domain is one DNS label, so that no node's name in one domain equals a name in another."""
TRUST_DOMAIN_URI = "kvnode:domain:"
TOKEN_FORM = re.compile(r"kvt_([0-9a-f]{12})_[0-9a-f]{64}")
"""A token consists of its id and 256 random bits."""


def node_dns_name(node: str = "", trust_domain: str = "") -> str:
    """Build the DNS name that a node's certificate must have.

    Args:
        node: The node's name, or "" for any node.
        trust_domain: The trust domain, or "" for none.

    Returns:
        The DNS name.
    """
    any_node = f"{trust_domain}.domain.kvnode" if trust_domain else ANY_NODE
    return f"{node}.{any_node}" if node else any_node


def trust_domains(uris: Iterable[str]) -> list[str]:
    """Extract the trust domains from a certificate's URIs.

    Args:
        uris: The URIs among the subject alternative names.

    Returns:
        The names of the trust domains.
    """
    return [uri.removeprefix(TRUST_DOMAIN_URI) for uri in uris if uri.startswith(TRUST_DOMAIN_URI)]


@dataclass(frozen=True, slots=True)
class Credentials:
    """The certificates and the token of a client. Usually they come from `Credentials.read(directory)`.

    If there is both a certificate and a token, the token determines the user. The constructor raises
    `InvalidArgument` if the parts are invalid or do not match.
    """

    ca_certs: bytes = field(default=b"", repr=False)
    """The trusted CA certificates in PEM format. Connections use TLS if this is set."""
    cert_chain: bytes = field(default=b"", repr=False)
    """The client's certificate, followed by any intermediate certificates, in PEM format."""
    private_key: bytes = field(default=b"", repr=False)
    """The private key of the certificate in PEM format."""
    token: str = field(default="", repr=False)
    """A bearer token from `kvctl token new`."""
    directory: Path | None = None
    """The directory from which the credentials were read. A client reloads them when its files change."""
    trust_domain: str = ""
    """The trust domain that nodes must prove. It defaults to the one in a user's certificate, if any."""

    def __post_init__(self) -> None:
        if self.trust_domain and not TRUST_DOMAIN_FORM.fullmatch(self.trust_domain):
            raise _unusable(
                self.directory,
                f"{TRUST_DOMAIN} must be one name of up to 63 lowercase letters, digits and '-'",
            )
        if self.token and not TOKEN_FORM.fullmatch(self.token):
            raise _unusable(self.directory, "the token is malformed; use one that `kvctl token new` printed")
        texts = _normalize(self.directory, self.ca_certs, self.cert_chain, self.private_key)
        for name, text in zip(("ca_certs", "cert_chain", "private_key"), texts, strict=True):
            object.__setattr__(self, name, text)
        if self.cert_chain and self._key_type not in KEY_TYPES:
            supported = f"{', '.join(KEY_TYPES)}; RSA with at least {RSA_BITS_MIN} bits"
            raise _unusable(
                self.directory,
                f"{CERTIFICATE} has a key of type {self._key_type}; the supported types are {supported}",
            )
        if self.ca_certs:
            self._check_loadable()

    @property
    def required_trust_domain(self) -> str:
        """The trust domain that nodes must prove to this client, or "" if there is none."""
        uris = describe_certificates(self.cert_chain)[0].uris if self.cert_chain else ()
        # Nodes get new certificates one at a time, so only their settings make them require a domain.
        is_user = any(uri.startswith("kvnode:user:") for uri in uris)
        return self.trust_domain or (next(iter(trust_domains(uris)), "") if is_user else "")

    @property
    def _key_type(self) -> str:
        return describe_certificates(self.cert_chain)[0].key_type

    def _check_loadable(self) -> None:
        import kvwire

        try:
            kvwire.ssl_channel_credentials(self.ca_certs, self.private_key or None, self.cert_chain or None)
        except ssl.SSLError as error:
            reason = f"OpenSSL cannot use {CA_CERTS_FILE}, {CERTIFICATE} or {KEY}: {error}"
            if "MISMATCH" in str(error) or "NO_CERTIFICATE_ASSIGNED" in str(error):
                reason = (
                    f"{KEY} is not the key of {CERTIFICATE}, whose first certificate must be the holder's own"
                )
            raise _unusable(self.directory, reason) from None

    def check_transport(self, transport: str) -> None:
        """Verify that a transport supports the type of the private key.

        Args:
            transport: "kvwire" or "grpcio".

        Raises:
            InvalidArgument: The transport does not support the key type.
        """
        if transport == "grpcio" and self.cert_chain and self._key_type not in GRPCIO_KEY_TYPES:
            raise _unusable(
                self.directory,
                f"{CERTIFICATE} has a key of type {self._key_type}, which the transport grpcio does not "
                f"support; use the transport kvwire, or one of {', '.join(GRPCIO_KEY_TYPES)}",
            )

    @classmethod
    def read(cls, directory: str | os.PathLike[str]) -> Credentials:
        """Read credentials from a directory.

        Args:
            directory: A directory with `ca.crt`, and optionally `tls.crt`, `tls.key`, `token` and
                `trust_domain`.

        Returns:
            The credentials. A client that uses them picks up later changes of the files.

        Raises:
            InvalidArgument: A file is missing, unreadable or invalid.
        """
        return cls(directory=Path(directory).absolute()).renewed()

    @classmethod
    def of_environment(cls, directory: str = "") -> Credentials:
        """Read the credentials that the environment names. KVCLIENT_TOKEN applies if there is no token file.

        Args:
            directory: A directory to use instead of the one in KVCLIENT_CREDENTIALS.

        Returns:
            The credentials, which are empty if none are configured.

        Raises:
            InvalidArgument: A file or the token is invalid.
        """
        directory = directory or os.environ.get(DIRECTORY_VARIABLE, "")
        found = cls.read(directory) if directory else NO_CREDENTIALS
        token = os.environ.get(TOKEN_VARIABLE, "").strip()
        return replace(found, token=token) if token and not found.token else found

    def renewed(self) -> Credentials:
        """Read the directory of these credentials again.

        Returns:
            The current credentials, or this object if nothing has changed or there is no directory.

        Raises:
            InvalidArgument: A file is missing, unreadable or invalid.
        """
        if self.directory is None:
            return self
        authorities, certificate, key, token = (_content(self.directory, name) for name in FILES)
        if not authorities or (self.cert_chain and not certificate):
            raise _unusable(
                self.directory,
                f"{CERTIFICATE if authorities else CA_CERTS_FILE} is missing; `kvctl cert` writes it",
            )
        texts = _normalize(self.directory, authorities, certificate, key)
        found = *texts, token.decode("utf-8-sig", "replace").strip() or self.token
        trust_domain = (
            _content(self.directory, TRUST_DOMAIN).decode("utf-8-sig", "replace").strip() or self.trust_domain
        )
        current = self.ca_certs, self.cert_chain, self.private_key, self.token
        is_same = found == current and trust_domain == self.trust_domain
        return self if is_same else Credentials(*found, self.directory, trust_domain)


@lru_cache(maxsize=8)  # Every channel reads its files once a second, and they rarely change.
def _normalize(
    directory: Path | None, authorities: bytes, certificate: bytes, key: bytes
) -> tuple[bytes, bytes, bytes]:
    """Reduce the texts to their PEM blocks. Without a `key`, the key may be in `certificate`."""
    if not (authorities or certificate or key):
        return b"", b"", b""
    from kvwire.core.pem import certificates_pem, private_key_pem

    def read(name: str, extract: Callable[[bytes], bytes], text: bytes) -> bytes:
        try:
            blocks = extract(text) if text else b""
            if extract is certificates_pem:
                describe_certificates(blocks)
        except ValueError as error:
            raise _unusable(directory, f"{name} {error}") from None
        return blocks

    if not key and b"PRIVATE KEY-----" in certificate:
        key = certificate
    if (certificate or key) and not (authorities and certificate and key):
        raise _unusable(directory, f"a certificate requires all of {CA_CERTS_FILE}, {CERTIFICATE} and {KEY}")
    return (
        read(CA_CERTS_FILE, certificates_pem, authorities),
        read(CERTIFICATE, certificates_pem, certificate),
        read(KEY, private_key_pem, key),
    )


def _content(directory: Path, name: str) -> bytes:
    try:
        return (directory / name).read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise _unusable(directory, f"{name} cannot be read: {error.strerror}") from None


def _unusable(directory: Path | None, reason: str) -> InvalidArgument:
    where = TOKEN_FORM.sub("(a token)", f" in {redact_message(str(directory))}") if directory else ""
    return InvalidArgument(f"credentials{where}: {reason}", metadata={"field": "credentials"})


NO_CREDENTIALS = Credentials()
"""Empty credentials, with which connections use no TLS and RPCs carry no token."""
