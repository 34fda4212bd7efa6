"""Loads and verifies a node's TLS credentials, and decides which certificates belong to its cluster."""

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
    CA_CERTS_FILE,
    CERTIFICATE,
    TRUST_DOMAIN_URI,
    Credentials,
    node_dns_name,
)
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import GRPCIO_ISSUER_KEY_TYPES, RSA_BITS_MIN, issuer_key_types
from kvnode.config.settings import Config, ConfigError, Security

NAME_SIZE_MAX = 200
"""The maximum number of characters that an error quotes from a caller's certificate."""
CERTIFICATE_LABELS = {"node": "the node certificate", "authority": "the CA certificate"}
ETCD_PROTOCOLS = ("http/1.1", "h2")
"""gRPC clients offer only h2. Clients that offer both, such as curl, want the JSON gateway."""


def peer_credentials(own: Credentials, settings: Security) -> Credentials:
    """Return the credentials with which a node calls its peers.

    The trust domain comes from the settings only.
    """
    return replace(own, trust_domain=settings.trust_domain if settings.trust_domain_required else "")


class TrustedAuthorities:
    """The CAs with which a port verifies its clients."""

    def __init__(self, authorities: list[Certificate]) -> None:
        self.authorities = authorities
        self._needs_handshake: dict[bytes, bool] = {}

    def trusts_less_than(self, before: TrustedAuthorities) -> bool:
        """Return True if a CA that `before` trusted has been removed."""
        return not {item.parsed for item in before.authorities} <= {item.parsed for item in self.authorities}

    def needs_new_handshake(self, connection: Mapping[str, Sequence[bytes]]) -> bool:
        """Return True if no trusted CA directly issued the connection's certificate.

        Only a new handshake can show whether such a certificate is still trusted.
        """
        for pem in connection.get("x509_pem_cert", ()):
            if pem not in self._needs_handshake:
                self._needs_handshake[pem] = True
                with contextlib.suppress(ValueError):
                    self._needs_handshake[pem] = not any(
                        map(read_certificates(pem)[0].is_issued_by, self.authorities)
                    )
            return self._needs_handshake[pem]
        return False


class Tls(TrustedAuthorities):
    """A node's private key, certificate and trusted CAs, verified the way its peers verify them."""

    def __init__(self, config: Config) -> None:
        """Load the files in `security.credentials`. Raise `ConfigError` if they are missing or invalid."""
        directory = config.security.credentials
        name = config.node.name
        self._settings = config.security
        self._renew_commands = {
            "node": f"kvctl cert renew {config.cluster.id} {name}",
            "authority": f"kvctl cert rotate {config.cluster.id} trust",
        }
        try:
            own = self.credentials = Credentials.read(directory)
            if not own.cert_chain:
                raise ValueError("is missing")
            own.check_transport(config.node.transport)
            _check_issuer_keys(own, config.node.transport)
            self._chain = read_certificates(own.cert_chain)
            super().__init__(read_certificates(own.ca_certs))
            _check_names(self._chain[0], name)
            self.for_peers = peer_credentials(own, config.security)
            _check_trust_domain(self._chain[0], name, config.security)
            self.context = server_context(own.private_key, own.cert_chain, own.ca_certs, ["h2"])
            self.etcd_context = server_context(own.private_key, own.cert_chain, own.ca_certs, ETCD_PROTOCOLS)
            for server_name in (ANY_NODE, f"{name}.{ANY_NODE}"):
                self._test_handshake(server_name)
            if not own_authorities(self._chain, self.authorities):
                raise ValueError(f"has no chain of verifiable signatures to a CA in {CA_CERTS_FILE}")
        except InvalidArgument as error:
            raise ConfigError([f"security.{error.message}"]) from None
        except (ValueError, ssl.SSLError) as error:
            reason = (
                f"would be rejected by peers: {getattr(error, 'verify_message', error)}"
                if isinstance(error, ssl.SSLError)
                else error
            )
            # The doctor splits this message at ". For " into the finding and the advice.
            message = (
                f"security.credentials in {directory}: {CERTIFICATE} {reason}. For a valid certificate, "
                f"run: kvctl cert node {config.cluster.id} {name}"
            )
            raise ConfigError([message]) from None
        self.path = trust_path(self._chain, self.authorities)
        """The node's certificate and its issuers, up to the trust anchor."""
        self.issuers = cluster_authorities(self._chain, self.authorities)
        """The CAs whose certificates are accepted without a trust domain. The first is the node's own issuer.
        """

    def expiries(self, now: float) -> dict[str, Expiry]:
        """Return the expiries of the "node" certificate and of the most urgent "authority" in its chain.

        `now` is the Unix time in seconds.
        """
        own, *authorities = expiries(self.path)
        return {"node": own, "authority": most_urgent(authorities, now)}

    def renew_command(self, kind: str) -> str:
        """Return the command that renews the certificate of the "node" or of the "authority"."""
        return self._renew_commands[kind]

    def expiry_warning(self, now: float) -> tuple[Urgency, str]:
        """Return the highest urgency in the node's chain and a warning, or "" if no renewal is due."""
        by_holder = self.expiries(now)
        expiry = most_urgent(by_holder.values(), now)
        kind = "authority" if expiry == by_holder["authority"] else "node"
        urgency = expiry.urgency(now)
        warning = f"{CERTIFICATE_LABELS[kind]} {expiry.describe(now)}: {self.renew_command(kind)}"
        return urgency, warning if urgency else ""

    def expiries_of(self, certificate: Certificate) -> list[Expiry]:
        """Return the expiries of a caller's certificate and of those of its issuers that this node knows."""
        return expiries(trust_path([certificate, *self.path[1:]], self.authorities))

    def rejection_reason(self, certificate: Certificate) -> str:
        """Return why a certificate that TLS has verified is not of this cluster, or "" if it is (invariant
        57).
        """
        configured = self._settings.trust_domain
        own = [configured] if configured else self._chain[0].trust_domains
        if certificate.trust_domains and certificate.trust_domains != own:
            here = f"this node's is {own[0]}" if own else "this node has no security.trust_domain"
            return (
                f"it names the trust domain {', '.join(certificate.trust_domains)[:NAME_SIZE_MAX]!r}, but "
                f"{here}"
            )
        if configured and certificate.trust_domains:
            return ""
        if configured and self._settings.trust_domain_required:
            return f"it names no trust domain, and this node requires URI:{TRUST_DOMAIN_URI}{configured}"
        if any(map(certificate.is_issued_by, self.issuers)):
            return ""
        return (
            f"its issuer {certificate.parsed.issuer.rfc4514_string()[:NAME_SIZE_MAX]!r} is not a CA of this "
            f"cluster, and a shared root is not enough; use a certificate from {self.issuers[0].subject!r}"
        )

    def _test_handshake(self, server_name: str) -> None:
        """Run a TLS handshake in memory, as both client and server. Raise `ssl.SSLError` if it fails."""
        own = self.credentials
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        client_context = kvwire.ssl_channel_credentials(own.ca_certs, own.private_key, own.cert_chain).context
        sides = (
            client_context.wrap_bio(to_client, to_server, server_hostname=server_name),
            self.context.wrap_bio(to_server, to_client, server_side=True),
        )
        for side in sides * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()


def server_context(
    key: bytes, chain: bytes, client_cas: bytes | None, protocols: Sequence[str]
) -> ssl.SSLContext:
    """Return a server's TLS context. With `client_cas`, it asks for a certificate and verifies it."""
    context = kvwire.ssl_server_credentials([(key, chain)], client_cas).context
    assert context is not None
    context.set_alpn_protocols(protocols)
    # A health check or a client with a token needs no certificate. Session resumption is disabled, because it
    # would skip the verification of the client's certificate.
    context.verify_mode = ssl.CERT_OPTIONAL if client_cas else ssl.CERT_NONE
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET
    return context


def _check_issuer_keys(own: Credentials, transport: str) -> None:
    for key_type in issuer_key_types(own.cert_chain, own.ca_certs):
        if re.fullmatch(r"RSA.*-\d+", key_type):
            raise ValueError(
                f"was issued by a CA with a key of type {key_type}, but RSA needs {RSA_BITS_MIN} bits or more"
            )
        if transport == "grpcio" and key_type not in GRPCIO_ISSUER_KEY_TYPES:
            raise ValueError(
                f"was issued by a CA with a key of type {key_type}, which the transport grpcio does not "
                "support"
            )


def _check_trust_domain(certificate: Certificate, name: str, settings: Security) -> None:
    named = certificate.trust_domains
    if not named and not (settings.trust_domain and settings.trust_domain_required):
        return
    domain = settings.trust_domain or named[0]
    hosts = node_dns_name(name, domain), node_dns_name("", domain)
    names = {str(item.value).lower() for item in certificate.names}
    if named != [domain] or not {host.lower() for host in hosts} <= names:
        raise ValueError(
            f"does not match the trust domain {domain}: it needs URI:{TRUST_DOMAIN_URI}{domain}, "
            f"DNS:{hosts[0]} and DNS:{hosts[1]}, and no other domain "
            f"(`kvctl cert renew --trust-domain {domain}` adds them)"
        )


def _check_names(certificate: Certificate, name: str) -> None:
    needed = f"it needs URI:kvnode:node:{name}, DNS:{name}.{ANY_NODE} and DNS:{ANY_NODE}"
    if not certificate.names:
        raise ValueError(
            "has only a common name and no subject alternative names, which grpcurl and all Go clients "
            f"reject; {needed}"
        )
    if (certificate.kind, certificate.name) != ("node", name):
        owner = f"{certificate.kind} {certificate.name}" if certificate.kind else "no kvnode identity"
        raise ValueError(f"was issued for {owner}; {needed}")
