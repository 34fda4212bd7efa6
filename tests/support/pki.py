"""Issues test certificates with any key type and validity period, as a third-party CA would."""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvclient import Credentials
from kvctl.ca import alternative_names

DAY = timedelta(days=1)
KEYS: dict[str, Callable[[], Any]] = {
    "ECDSA P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ECDSA P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ECDSA P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "ECDSA secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
    "RSA-1024": lambda: rsa.generate_private_key(65537, 1024),
    "RSA-2048": lambda: rsa.generate_private_key(65537, 2048),
}


def bundle(*authorities: Issued) -> bytes:
    """Return a ca.crt that contains these CAs."""
    return b"".join(ca.pem for ca in authorities)


class Issued:
    """A private key and its certificate. Without an issuer, it is a root CA."""

    def __init__(
        self,
        name: str,
        issuer: Issued | None = None,
        key_type: str = "ECDSA P-256",
        begins: timedelta = -DAY,
        ends: timedelta = 365 * DAY,
        *,
        is_intermediate: bool = False,
        trust_domain: str = "",
        names: list[x509.GeneralName] | None = None,
    ) -> None:
        """Issue a certificate for the node "n1" or "n2", a user or a CA. The times are relative to now.

        `names` replaces the subject alternative names that kvctl would give the holder.
        """
        self.key = KEYS[key_type]()
        self.issuer = issuer or self
        self.subject = x509.Name.from_rfc4514_string(f"CN={name}")
        now = datetime.now(UTC)
        draft = x509.CertificateBuilder(
            self.issuer.subject,
            self.subject,
            self.key.public_key(),
            x509.random_serial_number(),
            now + begins,
            now + ends,
        )
        is_authority = issuer is None or is_intermediate
        draft = draft.add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        self.key_id = x509.SubjectKeyIdentifier(os.urandom(8))  # RFC 5280 leaves the method to the CA.
        draft = draft.add_extension(self.key_id, critical=False)
        issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self.issuer.key_id)
        draft = draft.add_extension(issuer_key_id, critical=False)
        if names is None and not is_authority:
            names = alternative_names("node" if name in ("n1", "n2") else "user", name, (), trust_domain)
        if names:
            draft = draft.add_extension(x509.SubjectAlternativeName(names), critical=False)
        is_edwards = isinstance(self.issuer.key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
        self.certificate = draft.sign(self.issuer.key, None if is_edwards else hashes.SHA256())
        self.pem = self.certificate.public_bytes(Encoding.PEM)
        self.chain: bytes = self.pem + issuer.chain if issuer else b""
        """The certificate and the intermediate CAs above it, as in tls.crt."""
        self.key_pem: bytes = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def credentials(self, *trusted: Issued) -> Credentials:
        """Return credentials that trust the given CAs, by default the issuer."""
        return Credentials(bundle(*trusted or [self.issuer]), self.chain, self.key_pem)

    def write(self, directory: Path, *trusted: Issued) -> Path:
        """Write the same credentials into `directory`, and return it."""
        directory.mkdir(exist_ok=True)
        (directory / "ca.crt").write_bytes(bundle(*trusted or [self.issuer]))
        (directory / "tls.crt").write_bytes(self.chain)
        (directory / "tls.key").write_bytes(self.key_pem)
        (directory / "tls.key").chmod(0o600)
        return directory
