"""Finds the path from a certificate to its trust anchor, and the CAs that belong to one cluster.

Nodes and kvctl pass instances of `Certificate`, which check signatures. The SDK passes instances of
`CertificateInfo`, which compare only names and key identifiers, and uses them only for its own files.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Protocol, Self

from kvcommon.credential_expiry import Expiry


class Link(Protocol):
    """A certificate in a chain."""

    @property
    def begins(self) -> float:
        """The start of its validity, in Unix seconds."""

    @property
    def expires(self) -> float:
        """The end of its validity, in Unix seconds."""

    def is_issued_by(self, authority: Self) -> bool:
        """Return True if `authority` is its direct issuer."""


def trust_path[C: Link](chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the first certificate of `chain` and its issuers, up to the first one that is in `anchors`.

    Like OpenSSL, this function prefers an anchor to a certificate of the chain, and a valid issuer to an
    invalid one. If the chain reaches no anchor, the path ends with the last issuer that the chain contains.
    """
    path = list(chain[:1])
    while path:
        trusted = [cert for cert in anchors if path[-1].is_issued_by(cert)]
        issuers = trusted or [cert for cert in chain if cert not in path and path[-1].is_issued_by(cert)]
        if issuers:
            path.append(max(issuers, key=lambda cert: (_is_valid(cert), cert.expires)))
        if trusted or not issuers:
            break
    return path


def cluster_authorities[C: Link](chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the CAs that belong to the cluster of the holder of `chain`, which may be empty.

    These are the holder's own issuer, which comes first, and the anchors. An anchor above the holder's issuer
    or above another valid anchor is left out, because a company's root also vouches for other clusters.
    """
    own = own_authorities(chain, anchors)
    # The chain may continue above the first anchor, and show that another anchor is further up.
    higher = trust_path([*own[-1:], *chain], ())[1:] if own else []
    below = [cert for cert in (*own, *higher, *filter(_is_valid, anchors)) if not cert.is_issued_by(cert)]
    lowest = [cert for cert in anchors if not any(other.is_issued_by(cert) for other in below)]
    return [*own[:1], *(cert for cert in lowest if cert not in own[:1])] or list(anchors)


def own_authorities[C: Link](chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the CAs on the `trust_path`, the direct issuer first, or none if the path reaches no anchor."""
    authorities = trust_path(chain, anchors)[1:]
    return authorities if authorities and authorities[-1] in anchors else []


def expiries(path: Sequence[Link]) -> list[Expiry]:
    """Return the expiry of each certificate of a path.

    A CA is judged by the holder's lifetime if that is longer than its own. Operators plan renewals by the
    holder's certificate, so a CA that expires long before it needs an early warning.
    """
    return [
        Expiry(cert.expires, max(cert.expires - cert.begins, path[0].expires - path[0].begins))
        for cert in path
    ]


def _is_valid(certificate: Link) -> bool:
    return certificate.begins <= time.time() < certificate.expires
