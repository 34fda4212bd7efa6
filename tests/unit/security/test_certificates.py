"""Tests for the certificates that `kvctl cert` issues and for the errors about mismatched ones."""

from __future__ import annotations

import shutil
from ipaddress import ip_address
from pathlib import Path

import pytest
import trustme
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

import kvclient
from kvclient.errors import InvalidArgument
from kvctl.ca import CertificateAuthority
from kvctl.cli.errors import CliError
from kvnode.config.settings import Config, ConfigError
from tests.support.credentials import TOKEN, diagnosis


@pytest.fixture
def authority(tmp_path: Path) -> CertificateAuthority:
    """Return a CA that has issued certificates for n1 and n2."""
    ca = CertificateAuthority.create(tmp_path / "orders")
    ca.issue("node", "n1", ["10.0.0.1"])
    ca.issue("node", "n2")
    return ca


def test_certificates_pass_a_strict_verifier_and_expire_on_different_days(
    authority: CertificateAuthority,
) -> None:
    """A renewed certificate keeps its hosts, and only the owner can read the files."""
    directory = authority.issue("node", "n1")
    issued = authority.issued
    policy = PolicyBuilder().store(Store([authority.trusted[0].parsed]))
    policy.build_server_verifier(x509.IPAddress(ip_address("10.0.0.1"))).verify(issued["n1"].parsed, [])
    policy.build_client_verifier().verify(issued["admin"].parsed, [])
    assert round((issued["n2"].expires - issued["n1"].expires) / 86_400) == 7
    assert {path.stat().st_mode & 0o077 for path in authority.directory.glob("*/*")} == {0}
    assert (authority.directory / ".gitignore").read_text() == "*\n"
    assert diagnosis(directory) == ""


def test_ca_rotation_steps_are_idempotent_and_must_run_in_order(authority: CertificateAuthority) -> None:
    for wrong, right in (
        (authority.sign, authority.trust),
        (authority.retire, authority.sign),
        (authority.trust, authority.retire),
    ):
        with pytest.raises(CliError):
            wrong()
        right()
        right()
        assert diagnosis(authority.directory / "n1") == ""
    assert len(authority.trusted) == 1


def test_doctor_reports_a_mismatched_certificate_ca_or_key(
    authority: CertificateAuthority, tmp_path: Path
) -> None:
    own = authority.directory / "n1"
    assert "was issued for node n2" in diagnosis(authority.directory / "n2")
    assert "was issued for user admin" in diagnosis(authority.directory / "admin")
    shutil.copy(CertificateAuthority.create(tmp_path / "other").directory / "admin/ca.crt", own)
    assert "would be rejected" in diagnosis(own)
    shutil.copy(authority.directory / "n2/tls.key", own)
    assert "tls.key is not the key of tls.crt" in diagnosis(own)
    assert "ca.crt is missing" in diagnosis(tmp_path)


def test_old_certificate_without_alternative_names_is_explained(tmp_path: Path) -> None:
    """In-house CAs have long issued certificates with only a common name."""
    old = trustme.CA()  # The CA's own certificate has no subject alternative names.
    for name, blob in (("ca.crt", old.cert_pem), ("tls.crt", old.cert_pem), ("tls.key", old.private_key_pem)):
        blob.write_to_path(tmp_path / name)
    assert "has only a common name and no subject alternative names, which grpcurl and all Go" in diagnosis(
        tmp_path
    )


@pytest.mark.parametrize(
    "listen", ["10.0.0.1:7401", "0.0.0.0:7401", "[::]:7401", "kv1.example.com:7401", "0:7401"]
)
def test_non_loopback_listener_requires_tls_or_allow_insecure(listen: str) -> None:
    """Certificates alone are not enough while the node also accepts plaintext connections."""
    flags = {"node.listen": listen, "node.advertise": "10.0.0.1:7401"}
    with pytest.raises(ConfigError, match=r"kvctl cert new.*allow_insecure"):
        Config.load(None, flags, {}, "local")
    with pytest.raises(ConfigError, match="allow_insecure"):
        Config.load(None, flags | {"security.credentials": "n1", "security.tls_mode": "prefer"}, {}, "local")
    for remedy in ({"security.credentials": "n1"}, {"security.allow_insecure": "true"}):
        Config.load(None, flags | remedy, {}, "local")


def test_sdk_never_prints_a_token_or_sends_it_in_plaintext() -> None:
    """A token in the URI is rejected without being repeated in the error."""
    credentials = kvclient.Credentials(token=TOKEN)
    with (
        pytest.raises(InvalidArgument, match="only with TLS") as clear,
        kvclient.connect_sync("kv://10.0.0.1:7401", credentials=credentials),
    ):
        pass
    with pytest.raises(InvalidArgument, match="KVCLIENT_TOKEN") as address:
        kvclient.connect_sync(f"kv://127.0.0.1:7401?token={TOKEN}")
    assert "bbbb" not in f"{credentials} {clear.value} {address.value}"
