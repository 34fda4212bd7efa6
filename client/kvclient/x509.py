"""Reads the validity period, the issuer and the key type of certificates, without the `cryptography` package.

The results only choose between the client's own files and explain failures. OpenSSL or BoringSSL verifies every certificate.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from typing import NamedTuple

GRPCIO_KEY_TYPES = ("RSA", "ECDSA P-256", "ECDSA P-384")
"""The keys with which grpcio completes a handshake, as a client or as a server."""
KEY_TYPES = (*GRPCIO_KEY_TYPES, "ECDSA P-521", "Ed25519", "RSA-PSS")
"""The keys with which kvwire does."""
GRPCIO_ISSUER_KEY_TYPES = (*GRPCIO_KEY_TYPES, "ECDSA P-521", "Ed25519")
"""The keys of authorities whose signatures grpcio verifies."""
RSA_BITS_MIN = 2048

_RSA = {"2a864886f70d010101": "RSA", "2a864886f70d01010a": "RSA-PSS"}
_ECDSA = "2a8648ce3d0201"
_OTHER_ALGORITHMS = {"2b6570": "Ed25519", "2b6571": "Ed448", "2a8648ce380401": "DSA"}
_CURVES = {
    "2b81040021": "P-224",
    "2a8648ce3d030107": "P-256",
    "2b81040022": "P-384",
    "2b81040023": "P-521",
    "2b8104000a": "secp256k1",
}
_VERSION_TAG = 0xA0
_UTC_TIME_TAG = 0x17


class CertificateInfo(NamedTuple):
    """Some fields of a certificate (RFC 5280, section 4.1). The names are in DER."""

    issuer: bytes
    subject: bytes
    not_before: datetime
    not_after: datetime
    key_type: str

    def validity_problem(self) -> str:
        """Return why the certificate is not valid now, as a predicate of a sentence, or "" if it is valid."""
        now = datetime.now(UTC)
        if now < self.not_before:
            return f"is not yet valid: it begins at {self.not_before:%Y-%m-%d %H:%M:%S} UTC"
        if now >= self.not_after:
            return f"has expired at {self.not_after:%Y-%m-%d %H:%M:%S} UTC"
        return ""


@lru_cache(maxsize=16)
def describe_certificates(text: bytes) -> tuple[CertificateInfo, ...]:
    """Describe each certificate of a PEM text, which may be empty. Raises ValueError."""
    if not text:
        return ()
    from kvwire.core.pem import certificates_der

    certificates = certificates_der(text)
    try:
        return tuple(map(_describe, certificates))
    except (ValueError, IndexError):
        raise ValueError("contains a damaged certificate") from None


def chain_with_root(chain: bytes, authorities: bytes) -> tuple[CertificateInfo, ...]:
    """Describe the certificates of `chain`, followed by its root if `authorities` has it. Both arguments are PEM texts.

    Of several roots with the issuer's name, a valid one is preferred.
    """
    described = describe_certificates(chain)
    roots = [root for root in describe_certificates(authorities) if described and root.subject == described[-1].issuer]
    return (*described, *sorted(roots, key=lambda root: root.validity_problem())[:1])


def issuer_key_types(chain: bytes, authorities: bytes) -> list[str]:
    """Return the key types of the authorities that issued the certificates of `chain`. Both arguments are PEM texts."""
    issuers = {certificate.issuer for certificate in describe_certificates(chain)}
    known = (*describe_certificates(chain), *describe_certificates(authorities))
    return [certificate.key_type for certificate in known if certificate.subject in issuers]


def _describe(der: bytes) -> CertificateInfo:
    fields = _elements(_contents(_contents(der)[0])[0])
    if fields[0][0] == _VERSION_TAG:
        del fields[0]
    issuer, validity, subject, public_key = (content for _, content in fields[2:6])
    not_before, not_after = (_time(tag, content.decode()) for tag, content in _elements(validity))
    return CertificateInfo(issuer, subject, not_before, not_after, _key_type(public_key))


def _time(tag: int, text: str) -> datetime:
    if tag == _UTC_TIME_TAG:  # It has two digits for the years 1950 to 2049.
        text = ("19" if text >= "50" else "20") + text
    return datetime.fromisoformat(f"{text[:8]}T{text[8:]}").replace(tzinfo=UTC)


def _key_type(public_key: bytes) -> str:
    identifier, key = _contents(public_key)
    algorithm, *parameters = (content.hex() for content in _contents(identifier))
    if algorithm in _RSA:
        modulus = _contents(_contents(key[1:])[0])[0]
        bits = int.from_bytes(modulus).bit_length()
        return _RSA[algorithm] if bits >= RSA_BITS_MIN else f"{_RSA[algorithm]}-{bits}"
    if algorithm == _ECDSA:
        return f"ECDSA {_CURVES.get(parameters[0], 'with an unknown curve or explicit curve parameters')}"
    return _OTHER_ALGORITHMS.get(algorithm, "unknown")


def _contents(der: bytes) -> list[bytes]:
    return [content for _, content in _elements(der)]


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    from kvwire.core.pem import der_elements  # A program without TLS may never need to import kvwire.

    return der_elements(der)
