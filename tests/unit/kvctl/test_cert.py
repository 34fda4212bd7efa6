"""Tests that `kvctl cert` respects the chain and the lifetime of the CA that it signs with."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvcommon.certificates import read_certificates
from kvctl.ca import CertificateAuthority
from kvctl.cli.errors import CliError
from kvnode.config.settings import Config
from kvnode.security.tls import Tls
from tests.support.credentials import diagnosis
from tests.support.kvctl_runner import Run
from tests.support.pki import DAY, Issued

ROOT = Issued("root", ends=3650 * DAY)


def issuer_file(directory: Path, authority: Issued, root: Issued = ROOT) -> Path:
    """Write the file that `--issuer` takes."""
    path = directory / "issuer.pem"
    path.write_bytes(authority.chain + root.pem + authority.key_pem)
    return path


def cert(run: Run, *arguments: object) -> Any:
    """Run `kvctl cert` and return its JSON output."""
    done = run("cert", *map(str, arguments), "-o", "json")
    assert done.code == 0, done.err
    return done.json


@pytest.mark.parametrize("key_type", ["ECDSA P-256", "RSA-2048", "Ed25519"])
def test_kvctl_issues_with_an_intermediate(key_type: str, run: Run, tmp_path: Path) -> None:
    """tls.crt has the chain, ca.crt has only the intermediate, and the config requires the trust domain."""
    own = Issued("orders", ROOT, key_type, ends=900 * DAY, is_intermediate=True)
    directory = tmp_path / "orders"
    made = cert(
        run,
        "new",
        directory,
        "n1=127.0.0.1:7401",
        "--issuer",
        issuer_file(tmp_path, own),
        "--trust-domain",
        "orders",
    )
    assert made["shortened"] == []
    assert (directory / "n1/ca.crt").read_bytes() == own.pem
    assert read_certificates((directory / "n1/tls.crt").read_bytes())[1:] == read_certificates(own.pem)
    assert Tls(Config.load(directory / "n1.toml", {}, {}, "local")).for_peers.trust_domain == "orders"


def test_kvctl_reports_certificate_shortened_by_its_chain(run: Run, tmp_path: Path) -> None:
    """The root expires in ten days, so even a new certificate is listed with a warning."""
    root = Issued("root", begins=-900 * DAY, ends=10 * DAY)
    directory = tmp_path / "orders"
    CertificateAuthority.create(
        directory, issuer_file(tmp_path, Issued("orders", root, is_intermediate=True), root)
    )
    assert cert(run, "user", directory, "alice", "--days", 1)["shortened"] == []
    renewed = cert(run, "renew", directory, "admin")
    assert renewed["shortened"] == ["admin"]
    assert [(one["days_left"], one["state"]) for one in renewed["certificates"]] == [(9, "warning")]
    assert (
        CertificateAuthority(directory).issued["admin"].parsed.not_valid_after_utc
        == root.certificate.not_valid_after_utc
    )


def test_expired_ca_issues_nothing_and_can_be_replaced(run: Run, tmp_path: Path) -> None:
    """The replacement is an intermediate too."""
    authority = CertificateAuthority.create(tmp_path / "orders")
    authority.issue("node", "n1")
    expired = issuer_file(
        tmp_path, Issued("expired", ROOT, begins=-9 * DAY, ends=-3 * DAY, is_intermediate=True)
    )
    (authority.directory / "authority/current.pem").write_bytes(expired.read_bytes())
    for refused in (lambda: authority.issue("user", "admin"), lambda: authority.trust(expired)):
        with pytest.raises(CliError, match="expired 3 days ago; nothing was issued"):
            refused()
    following = Issued("next", ROOT, ends=900 * DAY, is_intermediate=True)
    cert(run, "rotate", authority.directory, "trust", "--issuer", issuer_file(tmp_path, following))
    authority.sign()
    authority.retire()
    assert (authority.directory / "n1/ca.crt").read_bytes() == following.pem
    assert diagnosis(authority.directory / "n1") == ""


def test_issuer_file_without_valid_ca_is_rejected(tmp_path: Path) -> None:
    user = Issued("admin", ROOT)
    for text, words in (
        (ROOT.pem, "no PEM private key"),
        (ROOT.pem + user.key_pem, "does not match"),
        (user.pem + user.key_pem, "not a CA certificate"),
    ):
        (tmp_path / "issuer.pem").write_bytes(text)
        with pytest.raises(CliError, match=words):
            CertificateAuthority.create(tmp_path / "orders", tmp_path / "issuer.pem")
    assert not (tmp_path / "orders").exists()


def test_node_expiries_are_staggered_and_rotation_keeps_validity(tmp_path: Path) -> None:
    """One-day certificates expire about half an hour apart."""
    authority = CertificateAuthority.create(tmp_path / "orders")
    for name in ("n1", "n2"):
        authority.issue("node", name, days=1)
    before = {name: (one.begins, one.expires) for name, one in authority.issued.items()}
    assert 25 * 60 < before["n2"][1] - before["n1"][1] < 35 * 60
    authority.trust()
    authority.sign()
    assert {name: (one.begins, one.expires) for name, one in authority.issued.items()} == before


@pytest.mark.parametrize("upwards", [False, True])
def test_rotation_between_a_root_and_its_intermediate_needs_a_trust_domain(
    upwards: bool, tmp_path: Path
) -> None:
    """Without one, the step `sign` would lock out all holders of old certificates."""
    below = Issued("orders", ROOT, is_intermediate=True)
    current, following = (below, ROOT) if upwards else (ROOT, below)
    authority = CertificateAuthority.create(tmp_path / "orders", issuer_file(tmp_path, current))
    with pytest.raises(CliError, match="in the other's issuer chain"):
        authority.trust(issuer_file(tmp_path, following))
    assert len(authority.trusted) == 1
    authority.set_trust_domain("orders")
    authority.trust(issuer_file(tmp_path, following))
