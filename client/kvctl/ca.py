"""A certificate authority (CA) for one cluster, stored in a directory.

The subdirectory `authority/` holds the CA's keys, and `NAME/` holds the credentials of the node or user NAME.
Certificates have P-256 keys, both key identifiers and key usages, as strict verifiers require (RFC 5280,
section 4.2.1).

A CA is self-signed or an intermediate. Its file holds its certificate, its issuer chain and its key. It is
rotated in three steps: `trust` the new CA, `sign` all certificates with it, and `retire` the old CA. The
files of each step must reach all nodes and clients before the next step.
"""

from __future__ import annotations

import ipaddress
import re
import time
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvcommon.atomic_write import atomic_write, sync
from kvcommon.cert_chain import expiries, trust_path
from kvcommon.certificates import URI, Certificate, read_certificates
from kvcommon.credential_expiry import DAY_S, Expiry
from kvcommon.credentials import (
    CA_CERTS_FILE,
    CERTIFICATE,
    KEY,
    TRUST_DOMAIN,
    TRUST_DOMAIN_FORM,
    TRUST_DOMAIN_URI,
    node_dns_name,
)
from kvcommon.interrupts import uninterrupted
from kvctl.cli.errors import usage
from kvwire.core.pem import private_key_pem

CA_DIR = "authority"
AUTHORITY_DAYS = 3650
DAYS = 365
STAGGER_SHARE = 7 / 365
"""The fraction of the lifetime by which each node's certificate outlasts the previous node's.

Staggering keeps a majority of the certificates from expiring at the same time.
"""
BACKDATED_S = 3600
"""Certificates are backdated by this many seconds, for hosts whose clocks are slow."""
_PEM = serialization.Encoding.PEM
_DNS_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")


class Issuer:
    """A CA's certificate, issuer chain and private key, loaded from a PEM file.

    The constructor raises a usage error if the file is incomplete or inconsistent.
    """

    def __init__(self, path: Path) -> None:
        advice = "pass one PEM file with the CA's certificate, its issuer chain and its unencrypted key"
        self.text = path.read_bytes()
        self._path = path
        try:
            self.chain = trust_path(read_certificates(self.text), ())
            self.key: Any = serialization.load_pem_private_key(private_key_pem(self.text), None)
        except (ValueError, UnsupportedAlgorithm) as error:
            raise usage(f"{path} cannot be used as a CA: it {error}", advice) from None
        self._extensions = {type(ext.value): ext.value for ext in self.chain[0].parsed.extensions}
        if not getattr(self._extensions.get(x509.BasicConstraints), "ca", False):
            raise usage(f"the first certificate in {path} is not a CA certificate", advice)
        if self.key.public_key() != self.chain[0].parsed.public_key():
            raise usage(f"the key in {path} does not match the file's first certificate", advice)
        self.expires = min(cert.expires for cert in self.chain)

    def check_valid(self) -> None:
        """Raise a usage error unless every certificate in the chain is valid now."""
        now = time.time()
        for cert in self.chain:
            if not cert.begins <= now < cert.expires:
                state = "is not yet valid" if now < cert.begins else Expiry(cert.expires).describe(now)
                advice = "check this host's clock, or rotate to a valid CA: kvctl cert rotate CLUSTER trust"
                raise usage(f"the CA {cert.subject!r} in {self._path} {state}; nothing was issued", advice)

    def sign(self, builder: x509.CertificateBuilder) -> bytes:
        """Sign a certificate and return it as PEM, followed by any intermediate CA certificates."""
        key_id: Any = self._extensions.get(x509.SubjectKeyIdentifier)
        key_id = key_id or x509.SubjectKeyIdentifier.from_public_key(self.key.public_key())
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), critical=False
        )
        digest = (
            None
            if isinstance(self.key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
            else hashes.SHA256()
        )
        signed = builder.issuer_name(self.chain[0].parsed.subject).sign(self.key, digest)
        intermediates = [cert.parsed for cert in self.chain if not cert.is_issued_by(cert)]
        return b"".join(cert.public_bytes(_PEM) for cert in (signed, *intermediates))


class CertificateAuthority:
    """Issues certificates and rotates the CA. Methods raise a usage error for invalid requests."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.shortened: list[str] = []
        """The names whose certificates expire earlier than requested, because the CA expires first."""
        self._current = directory / CA_DIR / "current.pem"
        self._next = directory / CA_DIR / "next.pem"
        self._former = directory / CA_DIR / "former.pem"
        if not self._current.exists():
            raise usage(
                f"{directory} does not contain a CA", "pass the directory that kvctl cert new created"
            )

    @classmethod
    def create(
        cls, directory: Path, issuer: Path | None = None, trust_domain: str = ""
    ) -> CertificateAuthority:
        """Create the directory with a CA and a certificate for the user admin.

        `issuer` is the PEM file of an existing CA. By default, a self-signed CA is generated.
        """
        if directory.exists() and any(directory.iterdir()):
            raise usage(
                f"{directory} is not empty; nothing was changed",
                f"to add a node, run kvctl cert node {directory} NODE",
            )
        text = _ca_pem(issuer)
        _check_trust_domain(trust_domain)
        (directory / CA_DIR).mkdir(0o700, parents=True)
        # The directory is often created inside a Git repository, which must not pick up the private keys.
        (directory / ".gitignore").write_text("*\n")
        _write(directory / CA_DIR / "current.pem", text)
        authority = cls(directory)
        if trust_domain:
            authority.set_trust_domain(trust_domain)
        authority.issue("user", "admin")
        return authority

    @property
    def trust_domain(self) -> str:
        """The trust domain of new certificates, or "" if there is none."""
        path = self.directory / CA_DIR / TRUST_DOMAIN
        return path.read_text("utf-8").strip() if path.exists() else ""

    def set_trust_domain(self, trust_domain: str) -> None:
        """Set the trust domain of all certificates that are issued from now on."""
        _check_trust_domain(trust_domain)
        _write(self.directory / CA_DIR / TRUST_DOMAIN, f"{trust_domain}\n".encode())

    def expiries(self) -> list[tuple[str, str, list[Expiry]]]:
        """Return the name, kind and chain expiry times of each CA, node and user."""
        chains = [
            trust_path(_read(path), ()) for path in (self._current, self._next, self._former) if path.exists()
        ]
        found = [(CA_DIR, CA_DIR, expiries(chain)) for chain in chains]
        for name, cert in self.issued.items():
            known = [
                *_read(self.directory / name / CERTIFICATE),
                *(link for chain in chains for link in chain),
            ]
            found.append((name, cert.kind or CA_DIR, expiries(trust_path(known, ()))))
        return found

    @property
    def trusted(self) -> list[Certificate]:
        """The trusted CA certificates, starting with the one that currently signs."""
        return [_read(path)[0] for path in (self._current, self._next, self._former) if path.exists()]

    @property
    def issued(self) -> dict[str, Certificate]:
        """The issued certificates, by node or user name."""
        return {path.parent.name: _read(path)[0] for path in sorted(self.directory.glob(f"*/{CERTIFICATE}"))}

    def issue(self, kind: str, name: str, hosts: Sequence[str] = (), days: float = 0) -> Path:
        """Write a new key and certificate, and return the directory that holds them.

        Args:
            kind: "node" or "user".
            name: The name of the node or user.
            hosts: Additional host names and addresses at which tools reach the node.
            days: The lifetime, or 0 for one year. Node lifetimes are staggered by `STAGGER_SHARE`. No
                certificate outlives the CA's chain.
        """
        earlier = sum(kind == cert.kind == "node" and other < name for other, cert in self.issued.items())
        lifetime_s = (days or DAYS) * DAY_S * (1 + STAGGER_SHARE * earlier)
        now = time.time()
        return self._issue(kind, name, hosts, now - BACKDATED_S, now + lifetime_s)

    def _issue(self, kind: str, name: str, hosts: Sequence[str], begins: float, expires: float) -> Path:
        names = alternative_names(kind, name, hosts, self.trust_domain)
        if (existing := self.issued.get(name)) is not None:
            if existing.kind != kind:
                raise usage(f"{name} already has a {existing.kind} certificate", "choose another name")
            obsolete = [
                san for domain in existing.trust_domains for san in alternative_names(kind, name, (), domain)
            ]
            names += [san for san in existing.names if not self.trust_domain or san not in obsolete]
        issuer = Issuer(self._current)
        issuer.check_valid()
        if expires > issuer.expires:
            self.shortened.append(name)
        usages = [
            ExtendedKeyUsageOID.CLIENT_AUTH,
            *([ExtendedKeyUsageOID.SERVER_AUTH] if kind == "node" else []),
        ]
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _certificate_builder(name, key, begins, min(expires, issuer.expires), is_ca=False)
        builder = builder.add_extension(x509.SubjectAlternativeName(dict.fromkeys(names)), critical=False)
        certificate = issuer.sign(builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False))
        directory = self.directory / name
        directory.mkdir(0o700, exist_ok=True)
        # A new key does not match the old certificate, so sync all files before replacing the first one.
        with uninterrupted(), ExitStack() as stack:
            for file_name, content in (
                (CERTIFICATE, certificate),
                (KEY, _key_pem(key)),
                (CA_CERTS_FILE, self._bundle()),
            ):
                file = stack.enter_context(atomic_write(directory / file_name, 0o600))
                file.write(content)
                sync(file)
        return directory

    def trust(self, issuer: Path | None = None) -> None:
        """Add the new CA to every ca.crt.

        `issuer` is the PEM file of an existing CA. By default, a self-signed CA is generated.
        """
        if self._former.exists():
            raise usage(
                "the previous CA rotation is not finished",
                f"first run kvctl cert rotate {self.directory} retire",
            )
        if issuer or not self._next.exists():
            text = _ca_pem(issuer)
            self._check_unrelated(read_certificates(text))
            _write(self._next, text)
        self._write_bundles()

    def _check_unrelated(self, next_chain: list[Certificate]) -> None:
        """Reject a new CA that is an ancestor or descendant of the current one.

        Without a trust domain, nodes would accept only certificates from the lower of the two.
        """
        pairs = (next_chain, self.trusted[0]), (_read(self._current), next_chain[0])
        is_related = any(
            cert != other and cert.is_issued_by(other) for chain, other in pairs for cert in chain
        )
        if is_related and not self.trust_domain:
            raise usage(
                "one CA is in the other's issuer chain, so old and new certificates would reject each other; "
                "nothing was changed",
                "first give the cluster a trust domain: see 'Trust domains' in docs/security.md",
            )

    def sign(self) -> None:
        """Make the new CA the signer and reissue all certificates without extending their lifetimes."""
        if not self._next.exists() and not self._former.exists():
            raise usage(
                "no CA rotation is in progress", f"first run kvctl cert rotate {self.directory} trust"
            )
        if self._next.exists():
            Issuer(self._next).check_valid()
            _write(self._former, self._current.read_bytes())
            self._next.replace(self._current)
        for name, certificate in self.issued.items():
            # Keep the start time too, so that a nearly expired certificate does not look like a new,
            # short-lived one.
            self._issue(certificate.kind, name, (), certificate.begins, certificate.expires)

    def retire(self) -> None:
        """Remove the old CA from every ca.crt."""
        if self._next.exists() or not all(
            cert.is_issued_by(self.trusted[0]) for cert in self.issued.values()
        ):
            raise usage(
                "some certificates are still signed by the old CA",
                f"first run kvctl cert rotate {self.directory} sign",
            )
        self._former.unlink(missing_ok=True)
        self._write_bundles()

    def _bundle(self) -> bytes:
        return b"".join(cert.parsed.public_bytes(_PEM) for cert in self.trusted)

    def _write_bundles(self) -> None:
        for path in self.directory.glob(f"*/{CA_CERTS_FILE}"):
            _write(path, self._bundle())


def alternative_names(
    kind: str, name: str, hosts: Sequence[str], trust_domain: str = ""
) -> list[x509.GeneralName]:
    """Return a certificate's subject alternative names. Raise a usage error for an invalid name or host."""
    uri = f"kvnode:{kind}:{name}"
    if not URI.fullmatch(uri) or name == CA_DIR or (kind, name) == ("node", "admin"):
        raise usage(f"{name!r} is not a valid {kind} name", "use up to 63 letters, digits, '_', '.' or '-'")
    uris = [uri, TRUST_DOMAIN_URI + trust_domain] if trust_domain else [uri]
    dns_names = [
        node_dns_name(node, domain) for domain in dict.fromkeys(("", trust_domain)) for node in (name, "")
    ]
    return [
        *map(x509.UniformResourceIdentifier, uris),
        *map(_host, (*dns_names, *hosts) if kind == "node" else ()),
    ]


def _check_trust_domain(trust_domain: str) -> None:
    if trust_domain and not TRUST_DOMAIN_FORM.fullmatch(trust_domain):
        raise usage(
            f"{trust_domain!r} is not a valid trust domain", "use up to 63 lowercase letters, digits or '-'"
        )


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]").partition("%")[0]))
    except ValueError:
        if not _DNS_NAME.fullmatch(host.removesuffix(".")):
            raise usage(f"{host!r} is not a valid host name or IP address") from None
        return x509.DNSName(host.removesuffix("."))


def _ca_pem(path: Path | None) -> bytes:
    """Return the validated contents of a CA file, or a new self-signed CA if `path` is None."""
    if path is not None:
        issuer = Issuer(path)
        issuer.check_valid()
        return issuer.text
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"kvnode authority {x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()}"
    now = time.time()
    builder = _certificate_builder(
        name, key, now - BACKDATED_S, now + AUTHORITY_DAYS * DAY_S, is_ca=True
    ).issuer_name(_subject(name))
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(_PEM) + _key_pem(key)


def _certificate_builder(
    name: str, key: ec.EllipticCurvePrivateKey, begins: float, expires: float, is_ca: bool
) -> x509.CertificateBuilder:
    unused = (
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "encipher_only",
        "decipher_only",
    )
    usage = x509.KeyUsage(
        digital_signature=True, key_cert_sign=is_ca, crl_sign=is_ca, **dict.fromkeys(unused, False)
    )
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(begins, UTC))
        .not_valid_after(datetime.fromtimestamp(expires, UTC))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _read(path: Path) -> list[Certificate]:
    try:
        return read_certificates(path.read_bytes())
    except ValueError:
        raise usage(f"{path} is not a valid PEM certificate") from None


def _write(path: Path, content: bytes) -> None:
    with atomic_write(path, 0o600) as file:
        file.write(content)
