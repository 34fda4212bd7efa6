"""TLS credentials for servers and channels, built from PEM data, with ALPN for HTTP/2.

grpcio's credential objects are opaque, so kvwire has its own, with factory functions of the same names.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from kvwire.core.pem import certificates_pem, private_key_pem

ALPN = ["h2"]
_ALTERNATIVES = {"DNS": "peer_dns", "IP Address": "peer_ip", "URI": "peer_uri", "email": "peer_email"}


class ServerCredentials:
    """The TLS configuration of a server port.

    Each new connection reads `context`, so assigning a new context rotates the certificates.

    Args:
        context: The TLS context. With None, all connections are plaintext.
        allow_plaintext: Also accept plaintext connections, which are recognized by their first byte.
    """

    def __init__(self, context: ssl.SSLContext | None, allow_plaintext: bool = False) -> None:
        self.context = context
        self.allow_plaintext = allow_plaintext


class ChannelCredentials:
    """The TLS configuration of a client channel."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.context = context
        self.check_chain: Callable[[Sequence[bytes]], None] | None = None
        """An extra check of the server's verified chain, in DER and leaf first. Raises OSError to reject it.
        """

    def check_server(self, tls: ssl.SSLObject | ssl.SSLSocket) -> None:
        """Apply `check_chain` to a completed handshake. Raises OSError if it rejects the server."""
        if self.check_chain is not None:
            self.check_chain(tls.get_verified_chain())


def ssl_server_credentials(
    private_key_certificate_chain_pairs: Sequence[tuple[bytes, bytes]],
    root_certificates: bytes | None = None,
    require_client_auth: bool = False,
) -> ServerCredentials:
    """Create server credentials, like `grpc.ssl_server_credentials`.

    Args:
        private_key_certificate_chain_pairs: Pairs of a private key and its certificate chain, in PEM.
        root_certificates: The PEM certificates of the authorities that sign client certificates.
        require_client_auth: Reject clients that have no valid certificate.

    Returns:
        Credentials for `Server.add_secure_port`.

    Raises:
        ValueError: There is no key pair, `require_client_auth` is set without `root_certificates`, or the PEM
            data is invalid.
    """
    if not private_key_certificate_chain_pairs:
        raise ValueError("At least one private key-certificate chain pair is required!")
    if require_client_auth and root_certificates is None:
        raise ValueError("Illegal to require client auth without providing root certificates!")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _harden(context)
    for key, chain in private_key_certificate_chain_pairs:
        _load(context, key, chain)
    if root_certificates is not None:
        context.load_verify_locations(cadata=certificates_pem(root_certificates).decode())
        # As in grpcio, a client certificate is requested only if it is required.
        context.verify_mode = ssl.CERT_REQUIRED if require_client_auth else ssl.CERT_NONE
    return ServerCredentials(context)


def ssl_channel_credentials(
    root_certificates: bytes | None = None,
    private_key: bytes | None = None,
    certificate_chain: bytes | None = None,
) -> ChannelCredentials:
    """Create channel credentials, like `grpc.ssl_channel_credentials`.

    Args:
        root_certificates: The PEM certificates of the trusted authorities. Defaults to those of the system.
        private_key: The client's private key in PEM, for mutual TLS.
        certificate_chain: The client's certificate chain in PEM, for mutual TLS.

    Returns:
        Credentials for `secure_channel`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _harden(context)
    if root_certificates is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(cadata=certificates_pem(root_certificates).decode())
    if private_key is not None and certificate_chain is not None:
        _load(context, private_key, certificate_chain)
    return ChannelCredentials(context)


def auth_context(transport: asyncio.BaseTransport) -> dict[str, list[bytes]]:
    """Return the security properties of a connection's peer, under the keys that grpcio uses."""
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    if tls is None:
        return {"transport_security_type": [b"insecure"], "security_level": [b"TSI_SECURITY_NONE"]}
    properties = {"transport_security_type": [b"ssl"], "security_level": [b"TSI_PRIVACY_AND_INTEGRITY"]}
    certificate: dict[str, Any] = tls.getpeercert() or {}
    if not certificate:
        return properties
    for part in certificate.get("subject", ()):
        properties.setdefault("x509_common_name", []).extend(
            value.encode() for key, value in part if key == "commonName"
        )
    for kind, value in certificate.get("subjectAltName", ()):
        properties.setdefault("x509_subject_alternative_name", []).append(value.encode())
        if kind in _ALTERNATIVES:
            properties.setdefault(_ALTERNATIVES[kind], []).append(value.encode())
    properties["x509_pem_cert"] = [
        ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True) or b"").encode()
    ]
    return {key: values for key, values in properties.items() if values}


def _harden(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(ALPN)
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    # As in grpcio and Go, every trusted certificate is a trust anchor, even if it is not self-signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def _create_memory_file() -> int:
    """Return the descriptor of a new file in memory, or -1 if the system cannot create one."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("pair.pem")
    # conda-forge builds Python for an old C library, but the one that it runs with has the function.
    import ctypes

    memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)
    close_on_exec = 1
    return -1 if memfd_create is None else int(memfd_create(b"pair.pem", close_on_exec))


def _load(context: ssl.SSLContext, key: bytes, chain: bytes) -> None:
    """Load a private key and its certificate chain into `context`.

    The ssl module reads keys only from files, so this uses a short-lived file that other users cannot read.
    """
    pair = private_key_pem(key) + certificates_pem(chain)
    if os.path.isdir("/proc/self/fd") and (descriptor := _create_memory_file()) >= 0:
        with open(descriptor, "wb", buffering=0) as file:
            file.write(pair)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        return
    with tempfile.TemporaryDirectory(prefix="kvwire-") as directory:
        path = Path(directory) / "pair.pem"
        path.touch(mode=0o600)
        path.write_bytes(pair)
        context.load_cert_chain(path)
