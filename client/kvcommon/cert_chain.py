"""Finds the path from a certificate to its trust anchor, and the authorities that belong to one cluster.

Nodes and kvctl pass instances of `Certificate`, which check signatures. The SDK passes instances of `CertificateInfo`, which
compare names and key identifiers, and only for its own files.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Protocol, Self, TypeVar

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


C = TypeVar("C", bound=Link)


def trust_path(chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the first certificate of `chain` and its issuers, up to the first one that is in `anchors`.

    Like OpenSSL, this function prefers an anchor to a certificate of the chain, and a valid issuer to an invalid one. If the
    chain reaches no anchor, the path ends with the last issuer that the chain contains.
    """
    path = list(chain[:1])
    while path:
        trusted = [one for one in anchors if path[-1].is_issued_by(one)]
        issuers = trusted or [one for one in chain if one not in path and path[-1].is_issued_by(one)]
        if issuers:
            path.append(max(issuers, key=lambda one: (_is_valid(one), one.expires)))
        if trusted or not issuers:
            break
    return path


def cluster_authorities(chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the authorities whose certificates belong to the cluster of the holder of `chain`, which may be empty.

    These are the holder's own issuer, which comes first, and the anchors. An anchor above the holder's issuer or above another
    valid anchor is left out: a company's root also vouches for other clusters.
    """
    own = own_authorities(chain, anchors)
    # The chain may continue above the first anchor, and show that another anchor is further up.
    higher = trust_path([*own[-1:], *chain], ())[1:] if own else []
    below = [one for one in (*own, *higher, *filter(_is_valid, anchors)) if not one.is_issued_by(one)]
    lowest = [one for one in anchors if not any(other.is_issued_by(one) for other in below)]
    return [*own[:1], *(one for one in lowest if one not in own[:1])] or list(anchors)


def own_authorities(chain: Sequence[C], anchors: Sequence[C]) -> list[C]:
    """Return the authorities on the `trust_path`, the direct issuer first, or none if the path reaches no anchor."""
    authorities = trust_path(chain, anchors)[1:]
    return authorities if authorities and authorities[-1] in anchors else []


def expiries(path: Sequence[Link]) -> list[Expiry]:
    """Return the expiry of each certificate of a path.

    An authority is judged by the holder's lifetime if that is longer than its own: renewals are planned by the holder's
    certificate, so an authority that ends long before it comes as a surprise.
    """
    return [
        Expiry(one.expires, max(one.expires - one.begins, path[0].expires - path[0].begins)) for one in path
    ]


def _is_valid(certificate: Link) -> bool:
    return certificate.begins <= time.time() < certificate.expires
