"""Reads the validity period, issuer, URIs and key type of certificates without the `cryptography` package.

The results only choose between the client's own files and explain failures. OpenSSL or BoringSSL verifies
every certificate.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from typing import NamedTuple

from kvcommon.cert_chain import trust_path

GRPCIO_KEY_TYPES = ("RSA", "ECDSA P-256", "ECDSA P-384")
"""The key types with which grpcio completes a handshake, as a client or as a server."""
KEY_TYPES = (*GRPCIO_KEY_TYPES, "ECDSA P-521", "Ed25519", "RSA-PSS")
"""The key types with which kvwire completes a handshake."""
GRPCIO_ISSUER_KEY_TYPES = (*GRPCIO_KEY_TYPES, "ECDSA P-521", "Ed25519")
"""The key types of CAs whose signatures grpcio can verify."""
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
_EXTENSIONS_TAG = 0xA3
_KEY_ID_TAG = 0x80
_URI_TAG = 0x86
_SUBJECT_KEY_ID = "551d0e"
_ALTERNATIVE_NAMES = "551d11"
_AUTHORITY_KEY_ID = "551d23"


class CertificateInfo(NamedTuple):
    """Some fields of a certificate (RFC 5280, section 4.1). The names are in DER."""

    issuer: bytes
    subject: bytes
    not_before: datetime
    not_after: datetime
    key_type: str
    key_id: bytes
    issuer_key_id: bytes
    uris: tuple[str, ...]
    der: bytes

    @property
    def begins(self) -> float:
        """The start of its validity, in Unix seconds."""
        return self.not_before.timestamp()

    @property
    def expires(self) -> float:
        """The end of its validity, in Unix seconds."""
        return self.not_after.timestamp()

    def is_issued_by(self, authority: CertificateInfo) -> bool:
        """Return True if it names `authority` as its issuer. The signature is not checked."""
        is_other_key = self.issuer_key_id and authority.key_id and self.issuer_key_id != authority.key_id
        return self.issuer == authority.subject and not is_other_key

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
    except ValueError, IndexError:
        raise ValueError("contains a corrupt certificate") from None


def chain_with_root(chain: bytes, authorities: bytes) -> tuple[CertificateInfo, ...]:
    """Describe the certificates on the path from the PEM text `chain` to its anchor in `authorities`."""
    return tuple(trust_path(describe_certificates(chain), describe_certificates(authorities)))


def issuer_key_types(chain: bytes, authorities: bytes) -> list[str]:
    """Return the key types of the CAs that issued the certificates of `chain`. Both are PEM texts."""
    issuers = {certificate.issuer for certificate in describe_certificates(chain)}
    known = (*describe_certificates(chain), *describe_certificates(authorities))
    return [certificate.key_type for certificate in known if certificate.subject in issuers]


def _describe(der: bytes) -> CertificateInfo:
    fields = _elements(_contents(_contents(der)[0])[0])
    if fields[0][0] == _VERSION_TAG:
        del fields[0]
    issuer, validity, subject, public_key = (content for _, content in fields[2:6])
    not_before, not_after = (_time(tag, content.decode()) for tag, content in _elements(validity))
    extensions = _extensions(dict(fields[6:]).get(_EXTENSIONS_TAG, b""))
    return CertificateInfo(
        issuer,
        subject,
        not_before,
        not_after,
        _key_type(public_key),
        key_id=extensions.get(_SUBJECT_KEY_ID, b""),
        issuer_key_id=dict(_elements(extensions.get(_AUTHORITY_KEY_ID, b""))).get(_KEY_ID_TAG, b""),
        uris=tuple(
            name.decode("latin-1")
            for tag, name in _elements(extensions.get(_ALTERNATIVE_NAMES, b""))
            if tag == _URI_TAG
        ),
        der=der,
    )


def _extensions(der: bytes) -> dict[str, bytes]:
    """Return the contents of the extensions that this module reads, by their object identifiers."""
    if not der:
        return {}
    found = {parts[0].hex(): parts[-1] for parts in map(_contents, _contents(_contents(der)[0]))}
    wanted = (_SUBJECT_KEY_ID, _ALTERNATIVE_NAMES, _AUTHORITY_KEY_ID)
    return {oid: _contents(found[oid])[0] for oid in wanted if oid in found}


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
