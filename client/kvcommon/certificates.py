"""What a certificate says to kvnode: whose it is, and until when. For nodes and kvctl; the SDK does without `cryptography`.

A URI among its alternative names says who it is, `kvnode:node:n1` or `kvnode:user:alice`; never its common name, or an address.
A second URI, `kvnode:domain:orders`, may name the trust domain in which that identity counts.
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
    """`kind` is "node" or "user"; it and `name` are empty unless exactly one URI says them. `expires`: Unix seconds."""

    def __init__(self, parsed: x509.Certificate) -> None:
        self.parsed = parsed
        self.expires = parsed.not_valid_after_utc.timestamp()
        self.names: list[Any] = [
            name
            for one in parsed.extensions
            if isinstance(one.value, x509.SubjectAlternativeName)
            for name in one.value
        ]
        uris = [name.value for name in self.names if isinstance(name, x509.UniformResourceIdentifier)]
        ours = [found for found in map(URI.fullmatch, uris) if found]
        self.kind, self.name = (ours[0][1], ours[0][2]) if len(ours) == 1 else ("", "")
        self.begins = parsed.not_valid_before_utc.timestamp()
        self.trust_domains = trust_domains(uris)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Certificate) and self.parsed == other.parsed

    def __hash__(self) -> int:
        return hash(self.parsed)

    @property
    def subject(self) -> str:
        """Its distinguished name, for messages."""
        return self.parsed.subject.rfc4514_string()

    def is_issued_by(self, authority: Certificate) -> bool:
        """Directly, by name and signature."""
        try:
            self.parsed.verify_directly_issued_by(authority.parsed)
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            return False
        return True


def read_certificates(pem: bytes) -> list[Certificate]:
    """At least one. Raises ValueError."""
    try:
        return [Certificate(x509.load_der_x509_certificate(der)) for der in certificates_der(pem)]
    except (x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from None
