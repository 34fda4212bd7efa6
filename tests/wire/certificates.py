"""Test certificate authorities, with cached certificates for a server and a client."""

from __future__ import annotations

import datetime
import functools
from typing import NamedTuple

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

SERVER_NAME = "localhost"
CLIENT_NAMES = ("client-1.test", "10.0.0.1")


class Pair(NamedTuple):
    """A private key and its certificate chain, both in PEM."""

    key: bytes
    chain: bytes


def pair(certificate: trustme.LeafCert) -> Pair:
    """Convert a trustme certificate to the form that gRPC accepts."""
    return Pair(
        certificate.private_key_pem.bytes(), b"".join(part.bytes() for part in certificate.cert_chain_pems)
    )


class Authority:
    """A certificate authority that issues test certificates."""

    def __init__(self) -> None:
        self.ca = trustme.CA()
        self.root = self.ca.cert_pem.bytes()

    def issue(self, name: str, *names: str, common_name: str | None = None) -> Pair:
        """Issue a certificate with the given subject alternative names."""
        return pair(self.ca.issue_cert(name, *names, common_name=common_name))

    def issue_without_names(self, common_name: str) -> Pair:
        """Issue a certificate with only a common name, which trustme cannot do."""
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.datetime.now(datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)]))
            .issuer_name(x509.load_pem_x509_certificate(self.root).subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(days=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .sign(serialization.load_pem_private_key(self.ca.private_key_pem.bytes(), None), hashes.SHA256())
        )
        encoding = serialization.Encoding.PEM
        form = serialization.PrivateFormat.PKCS8
        return Pair(
            key.private_bytes(encoding, form, serialization.NoEncryption()),
            certificate.public_bytes(encoding),
        )

    @functools.cached_property
    def server(self) -> Pair:
        """The certificate of a server named `SERVER_NAME`."""
        return self.issue(SERVER_NAME)

    @functools.cached_property
    def client(self) -> Pair:
        """A client certificate with both a common name and subject alternative names."""
        return self.issue(*CLIENT_NAMES, common_name="the client")


@functools.cache
def authority() -> Authority:
    """Return the CA that the tests trust."""
    return Authority()


@functools.cache
def untrusted_authority() -> Authority:
    """Return a CA that the tests do not trust."""
    return Authority()
