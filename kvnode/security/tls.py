"""A node's TLS: its own certificate, verified as its peers will do it, and which certificates belong to its cluster."""

from __future__ import annotations

import contextlib
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import replace

import kvwire
from kvcommon.cert_chain import cluster_authorities, expiries, own_authorities, trust_path
from kvcommon.certificates import Certificate, read_certificates
from kvcommon.credential_expiry import Expiry, Urgency, most_urgent
from kvcommon.credentials import (
    ANY_NODE,
    AUTHORITIES,
    CERTIFICATE,
    TRUST_DOMAIN_URI,
    Credentials,
    node_dns_name,
)
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import GRPCIO_ISSUER_KEY_TYPES, RSA_BITS_MIN, issuer_key_types
from kvnode.config.settings import Config, ConfigError, Security

NAME_SIZE_MAX = 200
"""The number of characters that a refusal quotes from a caller's certificate."""


def peer_credentials(own: Credentials, settings: Security) -> Credentials:
    """Return the credentials with which a node calls its peers. Only the settings decide on the trust domain."""
    return replace(own, trust_domain=settings.trust_domain if settings.trust_domain_required else "")


class Tls:
    """Key, certificate and authorities that fit together."""

    def __init__(self, config: Config) -> None:
        """From `security.credentials`. Raises `ConfigError`."""
        directory = config.security.credentials
        name = config.node.name
        self._settings = config.security
        self._cures = {
            "node": f"kvctl cert renew {config.cluster.id} {name}",
            "authority": f"kvctl cert rotate {config.cluster.id} trust",
        }
        try:
            own = self.credentials = Credentials.read(directory)
            if not own.cert_chain:
                raise ValueError("is missing")
            own.check_transport(config.node.transport)
            _check_issuer_keys(own, config.node.transport)
            self._chain, self.authorities = (
                read_certificates(own.cert_chain),
                read_certificates(own.ca_certs),
            )
            _check_names(self._chain[0], name)
            self.for_peers = peer_credentials(own, config.security)
            _check_trust_domain(self._chain[0], name, config.security)
            context = kvwire.ssl_server_credentials([(own.private_key, own.cert_chain)], own.ca_certs).context
            assert context is not None
            # Who has a token needs no certificate. And no session is resumed: that would skip the look at its certificate.
            context.verify_mode = ssl.CERT_OPTIONAL
            context.num_tickets = 0
            context.options |= ssl.OP_NO_TICKET
            self.context = context
            for asked in (ANY_NODE, f"{name}.{ANY_NODE}"):
                self._shake_hands(asked)
            if not own_authorities(self._chain, self.authorities):
                raise ValueError(f"has no chain of verifiable signatures to an authority in {AUTHORITIES}")
        except InvalidArgument as error:
            raise ConfigError([f"security.{error.message}"]) from None
        except (ValueError, ssl.SSLError) as error:
            why = (
                f"would be refused: {getattr(error, 'verify_message', error)}"
                if isinstance(error, ssl.SSLError)
                else error
            )
            said = f"security.credentials in {directory}: {CERTIFICATE} {why}"
            raise ConfigError(
                [f"{said}. For one that fits: kvctl cert node {config.cluster.id} {name}"]
            ) from None
        self.path = trust_path(self._chain, self.authorities)
        """The node's certificate and its issuers, up to the trust anchor."""
        self.issuers = cluster_authorities(self._chain, self.authorities)
        """The authorities whose certificates count without naming a trust domain. The first is the node's own issuer."""
        self._doubted: dict[bytes, bool] = {}

    def expiries(self, now: float) -> dict[str, Expiry]:
        """Return the expiry of the "node", and that of the most urgent "authority" on its path. `now` is in Unix seconds."""
        own, *authorities = expiries(self.path)
        return {"node": own, "authority": most_urgent(authorities, now)}

    def cure(self, whose: str) -> str:
        """Return the command that renews the certificate of the "node" or of the "authority"."""
        return self._cures[whose]

    def expiry_warning(self, now: float) -> tuple[Urgency, str]:
        """Return the highest urgency on the node's path, and a sentence about it, which is empty if nothing is due."""
        by_holder = self.expiries(now)
        expiry = most_urgent(by_holder.values(), now)
        whose = "authority" if expiry == by_holder["authority"] else "node"
        urgency = expiry.urgency(now)
        return (
            urgency,
            f"the certificate of the {whose} {expiry.describe(now)}: {self.cure(whose)}" if urgency else "",
        )

    def expiries_of(self, certificate: Certificate) -> list[Expiry]:
        """Return the expiries of a caller's certificate and of those of its issuers that this node knows."""
        return expiries(trust_path([certificate, *self.path[1:]], self.authorities))

    def why_foreign(self, certificate: Certificate) -> str:
        """Return why a certificate that TLS has verified does not belong to this cluster, or "" if it does (invariant 27)."""
        configured = self._settings.trust_domain
        own = [configured] if configured else self._chain[0].trust_domains
        if certificate.trust_domains and certificate.trust_domains != own:
            here = f"that of this node is {own[0]}" if own else "this node has no security.trust_domain"
            return f"it names the trust domain {', '.join(certificate.trust_domains)[:NAME_SIZE_MAX]!r}, but {here}"
        if configured and certificate.trust_domains:
            return ""
        if configured and self._settings.trust_domain_required:
            return f"it names no trust domain, and this node requires URI:{TRUST_DOMAIN_URI}{configured}"
        if any(map(certificate.is_issued_by, self.issuers)):
            return ""
        return (
            f"its issuer {certificate.parsed.issuer.rfc4514_string()[:NAME_SIZE_MAX]!r} is not an authority of this cluster, "
            f"and a shared root is not enough; use a certificate from {self.issuers[0].subject!r}"
        )

    def _shake_hands(self, asked: str) -> None:
        """With itself, in memory, as client and as server. Raises `ssl.SSLError`."""
        own = self.credentials
        there = ssl.MemoryBIO()
        back = ssl.MemoryBIO()
        calling = kvwire.ssl_channel_credentials(own.ca_certs, own.private_key, own.cert_chain).context
        sides = (
            calling.wrap_bio(back, there, server_hostname=asked),
            self.context.wrap_bio(there, back, server_side=True),
        )
        for side in sides * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()

    def trusts_less_than(self, before: Tls) -> bool:
        """Whether an authority was taken out."""
        return not {one.parsed for one in before.authorities} <= {one.parsed for one in self.authorities}

    def doubts(self, connection: Mapping[str, Sequence[bytes]]) -> bool:
        """Whether a connection's certificate is not directly of one of its authorities; a new handshake would tell more."""
        for pem in connection.get("x509_pem_cert", ()):
            if pem not in self._doubted:
                self._doubted[pem] = True
                with contextlib.suppress(ValueError):
                    self._doubted[pem] = not any(
                        map(read_certificates(pem)[0].is_issued_by, self.authorities)
                    )
            return self._doubted[pem]
        return False


def _check_issuer_keys(own: Credentials, transport: str) -> None:
    for key_type in issuer_key_types(own.cert_chain, own.ca_certs):
        if re.fullmatch(r"RSA.*-\d+", key_type):
            raise ValueError(
                f"is from an authority with a key of type {key_type}, but RSA needs {RSA_BITS_MIN} bits or more"
            )
        if transport == "grpcio" and key_type not in GRPCIO_ISSUER_KEY_TYPES:
            raise ValueError(
                f"is from an authority with a key of type {key_type}, which the transport grpcio does not support"
            )


def _check_trust_domain(certificate: Certificate, name: str, settings: Security) -> None:
    named = certificate.trust_domains
    if not named and not (settings.trust_domain and settings.trust_domain_required):
        return
    domain = settings.trust_domain or named[0]
    hosts = node_dns_name(name, domain), node_dns_name("", domain)
    if named != [domain] or not {host.lower() for host in hosts} <= {
        str(one.value).lower() for one in certificate.names
    }:
        raise ValueError(
            f"does not fit the trust domain {domain}: it needs URI:{TRUST_DOMAIN_URI}{domain}, DNS:{hosts[0]} and "
            f"DNS:{hosts[1]}, and no other domain (`kvctl cert renew --trust-domain {domain}` adds them)"
        )


def _check_names(certificate: Certificate, name: str) -> None:
    needed = f"it needs URI:kvnode:node:{name}, DNS:{name}.{ANY_NODE} and DNS:{ANY_NODE}"
    if not certificate.names:
        raise ValueError(
            f"has no alternative names, only a common name: grpcio takes that, grpcurl and all Go clients do not; {needed}"
        )
    if (certificate.kind, certificate.name) != ("node", name):
        raise ValueError(
            f"is that of {f'{certificate.kind} {certificate.name}' if certificate.kind else 'nobody'}; {needed}"
        )
