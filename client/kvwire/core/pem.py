"""Reads certificates and private keys from PEM files as other tools write them (RFC 7468).

OpenSSL, BoringSSL and `cryptography` each tolerate different text around the blocks. These functions return
only the blocks, in the strict form that all of them accept. Errors are `ValueError`s whose message is meant
to follow the name of the file.
"""

from __future__ import annotations

import base64
import binascii
import codecs
import re
from collections.abc import Iterator

_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----(.*?)(-----END \1-----|(?=-----BEGIN )|\Z)", re.DOTALL)
_CERTIFICATE_LABELS = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
_KEY_LABELS = ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY")
_TLS_PURPOSES = {bytes.fromhex(oid) for oid in ("2b06010505070301", "2b06010505070302", "551d2500")}
"""The object identifiers serverAuth, clientAuth and anyExtendedKeyUsage."""
_SEQUENCE = 0x30
_CONTEXT_0 = 0xA0


def certificates_der(text: bytes) -> list[bytes]:
    """Return the certificates of a PEM text in DER, in their order. Raises ValueError if there is none."""
    found = []
    for label, body in _blocks(text):
        if label in _CERTIFICATE_LABELS:
            der = _decode(label, body)
            _, _, trust_settings = _split_element(der)
            if _allows_tls(trust_settings):
                found.append(der.removesuffix(trust_settings))
    if not found:
        raise ValueError(
            "contains no PEM certificate for TLS; "
            "convert DER with `openssl x509`, PKCS#12 with `openssl pkcs12`"
        )
    return found


def certificates_pem(text: bytes) -> bytes:
    """Return only the certificates of a PEM text. Raises ValueError if there is none."""
    return b"".join(_encode("CERTIFICATE", der) for der in certificates_der(text))


def private_key_pem(text: bytes) -> bytes:
    """Return only the first private key of a PEM text. Raises ValueError if it is missing or encrypted."""
    for label, body in _blocks(text):
        if label == "ENCRYPTED PRIVATE KEY" or (label in _KEY_LABELS and b"Proc-Type:" in body):
            raise ValueError(
                "is encrypted with a password; decrypt it with `openssl pkey -in ENCRYPTED -out DECRYPTED`"
            )
        if label in _KEY_LABELS:
            return _encode(label, _decode(label, body))
        if label.endswith("PRIVATE KEY"):
            raise ValueError(f"has the unsupported format {label}; convert the key to PKCS#8")
    raise ValueError(
        "contains no PEM private key; convert DER with `openssl pkey`, PKCS#12 with `openssl pkcs12 -nodes`"
    )


def der_elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split consecutive DER elements into their tags and contents. Raises ValueError."""
    elements = []
    while der:
        tag, content, der = _split_element(der)
        elements.append((tag, content))
    return elements


def _split_element(der: bytes) -> tuple[int, bytes, bytes]:
    """Return the tag and the content of the first DER element, and the bytes after it."""
    if len(der) >= 2:
        start = 2
        size = der[1]
        if size & 0x80:
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        if start + size <= len(der):
            return der[0], der[start : start + size], der[start + size :]
    raise ValueError("contains a damaged certificate")


def _allows_tls(trust_settings: bytes) -> bool:
    """Return False if the trust settings of a TRUSTED CERTIFICATE exclude TLS.

    Such a certificate must be dropped, because stripping its settings would make it trusted.
    """
    if not trust_settings:
        return True
    for tag, content in der_elements(_split_element(trust_settings)[1]):
        if tag in (_SEQUENCE, _CONTEXT_0):  # The lists of trusted and of rejected purposes.
            names_tls = any(oid in _TLS_PURPOSES for _, oid in der_elements(content))
            if names_tls != (tag == _SEQUENCE):
                return False
    return True


def _blocks(text: bytes) -> Iterator[tuple[str, bytes]]:
    if text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Windows PowerShell's `>` writes UTF-16.
        text = text.decode("utf-16", "replace").encode()
    for label, body, end in _BLOCK.findall(text):
        # The file may be half written, and a partial list of authorities must not replace the complete one.
        if not end:
            raise ValueError(f"is truncated: a {label.decode()} block has no END line")
        yield label.decode(), body


def _decode(label: str, body: bytes) -> bytes:
    try:
        return base64.b64decode(b"".join(body.split()), validate=True)
    except binascii.Error:
        raise ValueError(f"is malformed: a {label} block is not valid base64") from None


def _encode(label: str, der: bytes) -> bytes:
    text = base64.b64encode(der).decode()
    lines = [text[start : start + 64] for start in range(0, len(text), 64)]
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"]).encode()
