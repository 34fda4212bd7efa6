"""A cluster's certificate authority, in a directory: `authority/` has its keys, NAME/ the credentials of NAME.

Certificates have P-256 keys, both key ids and their key usages, as strict verifiers want them (RFC 5280, section 4.2.1).
An authority is replaced in three steps, each of which all holders must get before the next: `trust` the next
one, `sign` everything with it, `retire` the one before. An authority is self-signed, or an intermediate. Its file holds its
certificate, any issuers above it, and its key.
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

from kvcommon.cert_chain import expiries, trust_path
from kvcommon.certificates import URI, Certificate, read_certificates
from kvcommon.credential_expiry import DAY_S, Expiry
from kvcommon.credentials import (
    AUTHORITIES,
    CERTIFICATE,
    KEY,
    TRUST_DOMAIN,
    TRUST_DOMAIN_FORM,
    TRUST_DOMAIN_URI,
    node_dns_name,
)
from kvctl.atomic_write import atomic_write
from kvctl.cli.errors import usage
from kvctl.cli.files import sync
from kvctl.cli.interrupts import uninterrupted
from kvwire.core.pem import private_key_pem

OWN = "authority"
AUTHORITY_DAYS = 3650
DAYS = 365
STAGGER_SHARE = 7 / 365
"""Each node's certificate lasts this share of the lifetime longer than the previous node's, so no majority ends at once."""
BACKDATED_S = 3600
"""Certificates begin this early, for hosts whose clocks are behind."""
_PEM = serialization.Encoding.PEM
_DNS_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")


class Issuer:
    """An authority's certificate, the issuers above it, and its key. Raises a usage `Failure` if the file lacks them."""

    def __init__(self, path: Path) -> None:
        advice = "give one PEM file with the authority's certificate, any issuers above it, and its unencrypted key"
        self.text = path.read_bytes()
        self._path = path
        try:
            self.chain = trust_path(read_certificates(self.text), ())
            self.key: Any = serialization.load_pem_private_key(private_key_pem(self.text), None)
        except (ValueError, UnsupportedAlgorithm) as error:
            raise usage(f"{path} cannot be used as an authority: it {error}", advice) from None
        self._extensions = {type(one.value): one.value for one in self.chain[0].parsed.extensions}
        if not getattr(self._extensions.get(x509.BasicConstraints), "ca", False):
            raise usage(f"the first certificate in {path} is not that of an authority", advice)
        if self.key.public_key() != self.chain[0].parsed.public_key():
            raise usage(f"the key in {path} does not belong to its first certificate", advice)
        self.expires = min(one.expires for one in self.chain)

    def check_valid(self) -> None:
        """Raise a usage `Failure` unless the whole chain is valid now."""
        now = time.time()
        for one in self.chain:
            if not one.begins <= now < one.expires:
                state = "is not yet valid" if now < one.begins else Expiry(one.expires).describe(now)
                advice = (
                    "check this host's clock, or change to a valid authority: kvctl cert rotate CLUSTER trust"
                )
                raise usage(
                    f"the authority {one.subject!r} in {self._path} {state}; nothing was issued", advice
                )

    def sign(self, draft: x509.CertificateBuilder) -> bytes:
        """Sign a certificate, and return it in PEM, followed by the intermediate authorities that a verifier may need."""
        key_id: Any = self._extensions.get(x509.SubjectKeyIdentifier)
        key_id = key_id or x509.SubjectKeyIdentifier.from_public_key(self.key.public_key())
        draft = draft.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), critical=False
        )
        digest = (
            None
            if isinstance(self.key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
            else hashes.SHA256()
        )
        signed = draft.issuer_name(self.chain[0].parsed.subject).sign(self.key, digest)
        intermediates = [one.parsed for one in self.chain if not one.is_issued_by(one)]
        return b"".join(one.public_bytes(_PEM) for one in (signed, *intermediates))


class CertificateAuthority:
    """All methods raise a usage `Failure` for what cannot be done."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.shortened: list[str] = []
        """The names whose certificates this object has issued for less time than requested, because the authority ends."""
        self._current, self._next, self._former = (
            directory / OWN / f"{which}.pem" for which in ("current", "next", "former")
        )
        if not self._current.exists():
            raise usage(f"{directory} has no authority", "give the directory that kvctl cert new has written")

    @classmethod
    def create(
        cls, directory: Path, issuer: Path | None = None, trust_domain: str = ""
    ) -> CertificateAuthority:
        """Create the directory with the user admin. `issuer` is the file of an existing authority; by default one is made."""
        if directory.exists() and any(directory.iterdir()):
            raise usage(
                f"{directory} exists; nothing was changed",
                f"for another node: kvctl cert node {directory} NODE",
            )
        text = _authority_text(issuer)
        _check_trust_domain(trust_domain)
        (directory / OWN).mkdir(0o700, parents=True)
        _write(directory / OWN / "current.pem", text)
        authority = cls(directory)
        if trust_domain:
            authority.set_trust_domain(trust_domain)
        authority.issue("user", "admin")
        return authority

    @property
    def trust_domain(self) -> str:
        """The trust domain that new certificates name, or "" if there is none."""
        path = self.directory / OWN / TRUST_DOMAIN
        return path.read_text("utf-8").strip() if path.exists() else ""

    def set_trust_domain(self, trust_domain: str) -> None:
        """Name this trust domain in all certificates that are issued from now on."""
        _check_trust_domain(trust_domain)
        _write(self.directory / OWN / TRUST_DOMAIN, f"{trust_domain}\n".encode())

    def expiries(self) -> list[tuple[str, str, list[Expiry]]]:
        """Return the name, the kind and the expiries along the chain of each authority, node and user."""
        chains = [
            trust_path(_read(path), ()) for path in (self._current, self._next, self._former) if path.exists()
        ]
        found = [(OWN, OWN, expiries(chain)) for chain in chains]
        for name, one in self.issued.items():
            known = [
                *_read(self.directory / name / CERTIFICATE),
                *(link for chain in chains for link in chain),
            ]
            found.append((name, one.kind or OWN, expiries(trust_path(known, ()))))
        return found

    @property
    def trusted(self) -> list[Certificate]:
        """The one that signs first."""
        return [_read(path)[0] for path in (self._current, self._next, self._former) if path.exists()]

    @property
    def issued(self) -> dict[str, Certificate]:
        """By name."""
        return {path.parent.name: _read(path)[0] for path in sorted(self.directory.glob(f"*/{CERTIFICATE}"))}

    def issue(self, kind: str, name: str, hosts: Sequence[str] = (), days: float = 0) -> Path:
        """Write the credentials of a "node" or "user" with a new key, and return their directory.

        `hosts` are further names and addresses under which tools reach a node. The certificate lasts `days`, by default a year,
        and a node's a little longer (`STAGGER_SHARE`), but never longer than the authority's chain.
        """
        earlier = sum(kind == one.kind == "node" and other < name for other, one in self.issued.items())
        lifetime_s = (days or DAYS) * DAY_S * (1 + STAGGER_SHARE * earlier)
        now = time.time()
        return self._issue(kind, name, hosts, now - BACKDATED_S, now + lifetime_s)

    def _issue(self, kind: str, name: str, hosts: Sequence[str], begins: float, expires: float) -> Path:
        names = alternative_names(kind, name, hosts, self.trust_domain)
        if (before := self.issued.get(name)) is not None:
            if before.kind != kind:
                raise usage(f"{name} is a {before.kind} already", "choose another name")
            obsolete = [
                one for domain in before.trust_domains for one in alternative_names(kind, name, (), domain)
            ]
            names += [one for one in before.names if not self.trust_domain or one not in obsolete]
        issuer = Issuer(self._current)
        issuer.check_valid()
        if expires > issuer.expires:
            self.shortened.append(name)
        usages = [
            ExtendedKeyUsageOID.CLIENT_AUTH,
            *([ExtendedKeyUsageOID.SERVER_AUTH] if kind == "node" else []),
        ]
        key = ec.generate_private_key(ec.SECP256R1())
        draft = _draft(name, key, begins, min(expires, issuer.expires), signs=False)
        draft = draft.add_extension(x509.SubjectAlternativeName(dict.fromkeys(names)), critical=False)
        certificate = issuer.sign(draft.add_extension(x509.ExtendedKeyUsage(usages), critical=False))
        place = self.directory / name
        place.mkdir(0o700, exist_ok=True)
        # A new key does not work with the old certificate, so all files are on disk before the first one is replaced.
        with uninterrupted(), ExitStack() as stack:
            for file_name, content in (
                (CERTIFICATE, certificate),
                (KEY, _key_text(key)),
                (AUTHORITIES, self._bundle()),
            ):
                file = stack.enter_context(atomic_write(place / file_name, 0o600))
                file.write(content)
                sync(file)
        return place

    def trust(self, issuer: Path | None = None) -> None:
        """Add the next authority to every ca.crt. `issuer` is the file of an existing authority; by default one is made."""
        if self._former.exists():
            raise usage("the last rotation is not finished", f"kvctl cert rotate {self.directory} retire")
        if issuer or not self._next.exists():
            text = _authority_text(issuer)
            self._check_unrelated(read_certificates(text))
            _write(self._next, text)
        self._spread()

    def _check_unrelated(self, next_chain: list[Certificate]) -> None:
        """Refuse a next authority above or below the current one: nodes would accept only the lower of the two."""
        pairs = (next_chain, self.trusted[0]), (_read(self._current), next_chain[0])
        is_related = any(one != other and one.is_issued_by(other) for chain, other in pairs for one in chain)
        if is_related and not self.trust_domain:
            raise usage(
                "one of the two authorities is above the other, so old and new certificates would refuse each other; nothing "
                "was changed",
                "first give the cluster a trust domain: see 'Trust domains' in docs/security.md",
            )

    def sign(self) -> None:
        """The next authority signs from now on, and gives everybody a new certificate, which lasts no longer than the old
        one."""
        if not self._next.exists() and not self._former.exists():
            raise usage("there is no next authority", f"first: kvctl cert rotate {self.directory} trust")
        if self._next.exists():
            Issuer(self._next).check_valid()
            _write(self._former, self._current.read_bytes())
            self._next.replace(self._current)
        for name, certificate in self.issued.items():
            # The start is kept too, so that a certificate near its end does not pass for a fresh short-lived one.
            self._issue(certificate.kind, name, (), certificate.begins, certificate.expires)

    def retire(self) -> None:
        """Nobody trusts the authority before any more."""
        if self._next.exists() or not all(one.is_issued_by(self.trusted[0]) for one in self.issued.values()):
            raise usage(
                "certificates are still of the authority before",
                f"first: kvctl cert rotate {self.directory} sign",
            )
        self._former.unlink(missing_ok=True)
        self._spread()

    def _bundle(self) -> bytes:
        return b"".join(one.parsed.public_bytes(_PEM) for one in self.trusted)

    def _spread(self) -> None:
        for path in self.directory.glob(f"*/{AUTHORITIES}"):
            _write(path, self._bundle())


def alternative_names(
    kind: str, name: str, hosts: Sequence[str], trust_domain: str = ""
) -> list[x509.GeneralName]:
    """What a certificate says of its holder. Raises a usage `Failure`."""
    uri = f"kvnode:{kind}:{name}"
    if not URI.fullmatch(uri) or name == OWN or (kind, name) == ("node", "admin"):
        raise usage(f"{name!r} is no name for a {kind}", "take up to 63 letters, digits, '_', '.' or '-'")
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
            raise usage(f"{host!r} is no host's name or address") from None
        return x509.DNSName(host.removesuffix("."))


def _authority_text(path: Path | None) -> bytes:
    """Return the checked content of an authority's file, or without `path` that of a new self-signed authority."""
    if path is not None:
        issuer = Issuer(path)
        issuer.check_valid()
        return issuer.text
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"kvnode authority {x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()}"
    now = time.time()
    draft = _draft(name, key, now - BACKDATED_S, now + AUTHORITY_DAYS * DAY_S, signs=True).issuer_name(
        _subject(name)
    )
    draft = draft.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
    )
    return draft.sign(key, hashes.SHA256()).public_bytes(_PEM) + _key_text(key)


def _draft(
    name: str, key: ec.EllipticCurvePrivateKey, begins: float, expires: float, signs: bool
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
        digital_signature=True, key_cert_sign=signs, crl_sign=signs, **dict.fromkeys(unused, False)
    )
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(begins, UTC))
        .not_valid_after(datetime.fromtimestamp(expires, UTC))
        .add_extension(x509.BasicConstraints(ca=signs, path_length=0 if signs else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_text(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _read(path: Path) -> list[Certificate]:
    try:
        return read_certificates(path.read_bytes())
    except ValueError:
        raise usage(f"{path} is no certificate") from None


def _write(path: Path, content: bytes) -> None:
    with atomic_write(path, 0o600) as file:
        file.write(content)
