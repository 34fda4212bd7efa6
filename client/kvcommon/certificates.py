"""Reads the identity and the validity period of certificates, for nodes and kvctl.

The identity is a URI among the subject alternative names, such as `kvnode:node:n1` or `kvnode:user:alice`,
and not the common name or an address. A second URI, such as `kvnode:domain:orders`, may name the identity's
trust domain. This module needs the `cryptography` package, so the SDK does not use it.
"""

from __future__ import annotations

import re
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from kvcommon.credentials import trust_domains
from kvwire.core.pem import certificates_der

URI = re.compile(r"kvnode:(node|user):([A-Za-z0-9][A-Za-z0-9_.@-]{0,62})")


class Certificate:
    """A parsed certificate, with times in Unix seconds.

    `kind` is "node" or "user". Both `kind` and `name` are empty unless there is exactly one identity URI.
    """

    def __init__(self, parsed: x509.Certificate) -> None:
        self.parsed = parsed
        self.expires = parsed.not_valid_after_utc.timestamp()
        self.names: list[Any] = [
            name
            for extension in parsed.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for name in extension.value
        ]
        uris = [name.value for name in self.names if isinstance(name, x509.UniformResourceIdentifier)]
        identities = [found for found in map(URI.fullmatch, uris) if found]
        self.kind, self.name = (identities[0][1], identities[0][2]) if len(identities) == 1 else ("", "")
        self.begins = parsed.not_valid_before_utc.timestamp()
        self.trust_domains = trust_domains(uris)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Certificate) and self.parsed == other.parsed

    def __hash__(self) -> int:
        return hash(self.parsed)

    @property
    def subject(self) -> str:
        """The distinguished name of the subject, for messages."""
        return self.parsed.subject.rfc4514_string()

    @property
    def common_name(self) -> str:
        """The common name, which etcd takes as the user. It is empty unless it is unique and printable."""
        try:
            names = self.parsed.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        except ValueError, TypeError, KeyError:  # OpenSSL accepts more types of values than cryptography.
            return ""
        name = names[0].value if len(names) == 1 else ""
        return name if isinstance(name, str) and name.isprintable() else ""

    def is_issued_by(self, authority: Certificate) -> bool:
        """Return True if `authority` is the direct issuer, by name and by signature."""
        try:
            self.parsed.verify_directly_issued_by(authority.parsed)
        except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
            return False
        return True


def read_certificates(pem: bytes) -> list[Certificate]:
    """Parse the certificates of a PEM text. Raise ValueError if there is none or one is invalid."""
    try:
        return [Certificate(x509.load_der_x509_certificate(der)) for der in certificates_der(pem)]
    except (x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from None
