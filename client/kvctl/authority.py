"""A cluster's certificate authority, in a directory: `authority/` has its keys, NAME/ the credentials of NAME.

Certificates have P-256 keys, both key ids and their key usages, as strict verifiers want them (RFC 5280, section 4.2.1).
An authority is replaced in three steps, each of which all holders must get before the next: `trust` the next
one, `sign` everything with it, `retire` the one before.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvclient.certificates import URI, Certificate, read_certificates
from kvclient.credentials import ANY_NODE, AUTHORITIES, CERTIFICATE, KEY
from kvctl.failures import usage
from kvctl.files import sync
from kvctl.interrupts import uninterrupted
from kvctl.replacing import replaced

OWN = "authority"
AUTHORITY_DAYS, DAYS = 3650, 365
STAGGER_DAYS = 7
"""Each node's certificate lasts so much longer than that of the one before: no majority ends on one day."""
BACKDATED = timedelta(hours=1)
"""For hosts whose clocks are behind."""
_PEM = serialization.Encoding.PEM
_DNS_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")


class Authority:
    """All methods raise a usage `Failure` for what cannot be done."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._current, self._next, self._former = (directory / OWN / f"{which}.pem" for which in ("current", "next", "former"))
        if not self._current.exists():
            raise usage(f"{directory} has no authority", "give the directory that kvctl cert new has written")

    @classmethod
    def create(cls, directory: Path) -> Authority:
        """A new one, with the user admin."""
        if directory.exists() and any(directory.iterdir()):
            raise usage(f"{directory} exists; nothing was changed", f"for another node: kvctl cert node {directory} NODE")
        (directory / OWN).mkdir(0o700, parents=True)
        _write(directory / OWN / "current.pem", _new_authority())
        authority = cls(directory)
        authority.issue("user", "admin")
        return authority

    @property
    def trusted(self) -> list[Certificate]:
        """The one that signs first."""
        return [_read(path) for path in (self._current, self._next, self._former) if path.exists()]

    @property
    def issued(self) -> dict[str, Certificate]:
        """By name."""
        return {path.parent.name: _read(path) for path in sorted(self.directory.glob(f"*/{CERTIFICATE}"))}

    def issue(self, kind: str, name: str, hosts: Sequence[str] = (), days: float = 0) -> Path:
        """Writes the credentials of a "node" or "user" with a new key, and answers their directory. `hosts`: names and
        addresses under which others than kvclient reach a node, besides those that it had."""
        names, issued = alternative_names(kind, name, hosts), self.issued
        if name in issued and issued[name].kind != kind:
            raise usage(f"{name} is a {issued[name].kind} already", "choose another name")
        names = list(dict.fromkeys([*names, *(issued[name].names if name in issued else ())]))
        earlier = sum(kind == one.kind == "node" and other < name for other, one in issued.items())
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if kind == "node" else [])]
        signer: Any = serialization.load_pem_private_key(self._current.read_bytes(), None)
        key = ec.generate_private_key(ec.SECP256R1())
        draft = _draft(name, key, signer, days or DAYS + STAGGER_DAYS * earlier).issuer_name(self.trusted[0].parsed.subject)
        draft = draft.add_extension(x509.SubjectAlternativeName(names), False).add_extension(
            x509.ExtendedKeyUsage(usages), False
        )
        place = self.directory / name
        place.mkdir(0o700, exist_ok=True)
        certificate = draft.sign(signer, hashes.SHA256()).public_bytes(_PEM)
        # A new key does not work with the old certificate, so all files are on disk before the first one is replaced.
        with uninterrupted(), ExitStack() as stack:
            for file_name, content in ((CERTIFICATE, certificate), (KEY, _key_text(key)), (AUTHORITIES, self._bundle())):
                file = stack.enter_context(replaced(place / file_name, 0o600))
                file.write(content)
                sync(file)
        return place

    def trust(self) -> None:
        """Makes the next authority, and has everybody trust it besides."""
        if self._former.exists():
            raise usage("the last rotation is not finished", f"kvctl cert rotate {self.directory} retire")
        if not self._next.exists():
            _write(self._next, _new_authority())
        self._spread()

    def sign(self) -> None:
        """The next authority signs from now on, and gives everybody a new certificate, which lasts no longer than the old
        one."""
        if not self._next.exists() and not self._former.exists():
            raise usage("there is no next authority", f"first: kvctl cert rotate {self.directory} trust")
        if self._next.exists():
            _write(self._former, self._current.read_bytes())
            self._next.replace(self._current)
        for name, certificate in self.issued.items():
            left_days = (certificate.expires - datetime.now(UTC).timestamp()) / 86_400
            self.issue(certificate.kind, name, days=max(left_days, -BACKDATED / timedelta(days=2)))

    def retire(self) -> None:
        """Nobody trusts the authority before any more."""
        if self._next.exists() or not all(one.is_issued_by(self.trusted[0]) for one in self.issued.values()):
            raise usage("certificates are still of the authority before", f"first: kvctl cert rotate {self.directory} sign")
        self._former.unlink(missing_ok=True)
        self._spread()

    def _bundle(self) -> bytes:
        return b"".join(one.parsed.public_bytes(_PEM) for one in self.trusted)

    def _spread(self) -> None:
        for path in self.directory.glob(f"*/{AUTHORITIES}"):
            _write(path, self._bundle())


def alternative_names(kind: str, name: str, hosts: Sequence[str]) -> list[x509.GeneralName]:
    """What a certificate says of its holder. Raises a usage `Failure`."""
    uri = f"kvnode:{kind}:{name}"
    if not URI.fullmatch(uri) or name == OWN or (kind, name) == ("node", "admin"):
        raise usage(f"{name!r} is no name for a {kind}", "take up to 63 letters, digits, '_', '.' or '-'")
    own = (f"{name}.{ANY_NODE}", ANY_NODE, *hosts) if kind == "node" else ()
    return [x509.UniformResourceIdentifier(uri), *map(_host, own)]


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]").partition("%")[0]))
    except ValueError:
        if not _DNS_NAME.fullmatch(host.removesuffix(".")):
            raise usage(f"{host!r} is no host's name or address") from None
        return x509.DNSName(host.removesuffix("."))


def _new_authority() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"kvnode authority {x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()}"
    draft = _draft(name, key, key, AUTHORITY_DAYS).issuer_name(_subject(name))
    return draft.sign(key, hashes.SHA256()).public_bytes(_PEM) + _key_text(key)


def _draft(
    name: str, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey, days: float
) -> x509.CertificateBuilder:
    now, signs = datetime.now(UTC), key is signer
    unused = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement", "encipher_only", "decipher_only")
    usage = x509.KeyUsage(digital_signature=True, key_cert_sign=signs, crl_sign=signs, **dict.fromkeys(unused, False))
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=signs, path_length=0 if signs else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_text(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _read(path: Path) -> Certificate:
    try:
        return read_certificates(path.read_bytes())[0]
    except ValueError:
        raise usage(f"{path} is no certificate") from None


def _write(path: Path, content: bytes) -> None:
    with replaced(path, 0o600) as file:
        file.write(content)
