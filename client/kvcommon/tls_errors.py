"""Explains why a TLS connection to a node failed, for the SDK, kvctl and the doctor.

The transport's message is often not enough. A grpcio server closes the connection without a TLS alert, and a
grpcio client reports every alert after the handshake as TSI_DATA_CORRUPTED. So the client also examines its
own certificate.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from kvcommon.cert_chain import cluster_authorities
from kvcommon.credentials import ANY_NODE, CA_CERTS_FILE, CERTIFICATE, DIRECTORY_VARIABLE, Credentials
from kvcommon.x509 import GRPCIO_KEY_TYPES, chain_with_root, describe_certificates


class TlsProblem(NamedTuple):
    """The cause of a failed connection, and what to do about it."""

    cause: str
    advice: str


NO_TLS = TlsProblem(
    "the server does not speak TLS, but the client has credentials",
    f"check the address; for a cluster without TLS, give no credentials and unset {DIRECTORY_VARIABLE}",
)
_WRONG_NAME = TlsProblem(
    "the server's certificate is not that of the expected node: "
    f"it lacks the name {ANY_NODE} or NODE.{ANY_NODE}",
    "check the address, and run `kvnode doctor` on the node",
)
_UNTRUSTED = TlsProblem(
    f"the node's certificate is not trusted: no CA in the client's {CA_CERTS_FILE} has issued it",
    f"use the {CA_CERTS_FILE} of this cluster, and check that the address belongs to it",
)
_OTHER_CLUSTER = TlsProblem(
    "the node's certificate is not trusted: no CA of this cluster has issued it, "
    "and a shared root is not enough",
    "check that the address belongs to this cluster; "
    f"if it does, add the node's issuer to the client's {CA_CERTS_FILE}",
)
_BY_MESSAGE = {
    r"WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|PACKET_LENGTH_TOO_LONG": NO_TLS,
    r"CERTIFICATE_VERIFY_FAILED.*has expired": TlsProblem(
        "the node's certificate, or that of its CA, has expired",
        "renew it with `kvctl cert renew`, and check this host's clock",
    ),
    r"CERTIFICATE_VERIFY_FAILED.*not yet valid": TlsProblem(
        "the node's certificate, or that of its CA, is not yet valid",
        "check the clocks of this host and of the node",
    ),
    r"Hostname mismatch|Hostname Verification Check failed": _WRONG_NAME,
    r"unlisted intermediate authority": _OTHER_CLUSTER,
    r"key too weak": TlsProblem(
        "the node's certificate, or that of its CA, has a key that is too small",
        "issue it with an ECDSA P-256 key",
    ),
    r"PUBLIC_KEY_DECODE_ERROR": TlsProblem(
        "grpcio does not support the key type of the node's CA", "use transport=kvwire"
    ),
    r"CERTIFICATE_VERIFY_FAILED": _UNTRUSTED,
    r"OPENSSL_internal:\w+_ALERT_HANDSHAKE_FAILURE": TlsProblem(
        "the TLS handshake failed, probably because the node's certificate has an Ed25519, ECDSA P-521 or "
        "RSA-PSS key, which grpcio does not support",
        "use transport=kvwire, or give the node an ECDSA P-256 key",
    ),
}
"""The failures that a message of OpenSSL or BoringSSL identifies. The first match applies."""

CLOSED_AFTER_HANDSHAKE = "the server closed the connection after the TLS handshake"
"""kvwire's message for a server that sends no alert."""
_REJECTED = re.compile(r"_ALERT_|TSI_DATA_CORRUPTED")
_CLOSED = re.compile(rf"{CLOSED_AFTER_HANDSHAKE}|: Socket closed|(?<!connect: )Connection reset|Broken pipe")
_IN_HANDSHAKE = re.compile(r"during the TLS handshake|Handshake (read|write) failed")
_SEE_LOG = "the node's log has the reason if its transport is kvwire"


def explain_tls_failure(message: str, credentials: Credentials) -> TlsProblem | None:
    """Find the cause of a failed attempt to connect.

    Args:
        message: What kvwire, grpcio or the `ssl` module reported.
        credentials: The credentials with which the client connected.

    Returns:
        The problem, or None if nothing indicates that TLS is the cause.
    """
    if not credentials.ca_certs:
        return None
    for pattern, problem in _BY_MESSAGE.items():
        if re.search(pattern, message):
            return _refine(problem, credentials)
    is_rejected = bool(_REJECTED.search(message))
    if not is_rejected and (not _CLOSED.search(message) or _IN_HANDSHAKE.search(message)):
        return None
    return _explain_rejection(message, credentials, is_rejected)


def _refine(problem: TlsProblem, credentials: Credentials) -> TlsProblem:
    """Name the binding to a cluster as the cause if the client has applied it."""
    if trust_domain := credentials.required_trust_domain:
        wrong_domain = TlsProblem(
            f"the server's certificate is not that of the expected node in the trust domain {trust_domain}",
            "check that the address belongs to this cluster, "
            "and that its nodes have certificates with this trust domain",
        )
        return wrong_domain if problem is _WRONG_NAME else problem
    anchors = describe_certificates(credentials.ca_certs)
    is_narrowed = not set(anchors) <= set(
        cluster_authorities(describe_certificates(credentials.cert_chain), anchors)
    )
    return _OTHER_CLUSTER if problem is _UNTRUSTED and is_narrowed else problem


def _explain_rejection(message: str, credentials: Credentials, is_rejected: bool) -> TlsProblem:
    """Explain why a node ended the connection. `is_rejected` is True if it sent a TLS alert."""
    chain = describe_certificates(credentials.cert_chain)
    if not chain:
        return TlsProblem(
            "the node closed the TLS connection, probably because it requires a client certificate",
            f"a node with node.transport=grpcio requires {CERTIFICATE} even from a client that has a token",
        )
    path = credentials.directory / CERTIFICATE if credentials.directory else ""
    own = f"the client's certificate {path}".rstrip()
    for index, certificate in enumerate(chain_with_root(credentials.cert_chain, credentials.ca_certs)):
        if problem := certificate.validity_problem():
            subject = f"a CA of {own}" if index else own
            return TlsProblem(
                f"{subject} {problem}",
                "get a valid one, for example with `kvctl cert renew`, and check this host's clock",
            )
    if re.search(r"ALERT_(CERTIFICATE_EXPIRED|BAD_CERTIFICATE)\b", message):
        return TlsProblem(
            f"the node rejected {own}, probably as expired or not yet valid, "
            "although it is valid by this host's clock",
            f"compare the clocks of this host and of the node; {_SEE_LOG}",
        )
    if "ALERT_UNSUPPORTED_CERTIFICATE" in message:
        return TlsProblem(
            f"the node rejected the key usage of {own}", "issue it with the extended key usage clientAuth"
        )
    trusted = {authority.subject for authority in describe_certificates(credentials.ca_certs)}
    is_foreign = not any(certificate.issuer in trusted for certificate in chain)
    if "ALERT_UNKNOWN_CA" in message or is_foreign:
        return TlsProblem(
            f"the node does not trust the CA that issued {own}",
            "use a certificate of this cluster's CA, "
            f"with any intermediate certificates after it in {CERTIFICATE}",
        )
    if not is_rejected and chain[0].key_type not in GRPCIO_KEY_TYPES:
        return TlsProblem(
            "the node closed the TLS connection, "
            f"probably because {own} has a key of type {chain[0].key_type}",
            "a node with node.transport=grpcio does not support it; use an ECDSA P-256 key",
        )
    advice = f"check that the node's {CA_CERTS_FILE} contains the CA that issued it; {_SEE_LOG}"
    if is_rejected:
        return TlsProblem(f"the node rejected {own}", advice)
    return TlsProblem(f"the node closed the TLS connection, and may have rejected {own}", advice)
