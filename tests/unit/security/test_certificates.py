"""What `kvctl cert` writes, and what a node and its doctor say of certificates that do not fit."""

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
    """With n1 and n2."""
    made = CertificateAuthority.create(tmp_path / "orders")
    made.issue("node", "n1", ["10.0.0.1"])
    made.issue("node", "n2")
    return made


def test_certificates_pass_a_strict_verifier_and_end_on_different_days(
    authority: CertificateAuthority,
) -> None:
    """Renewed ones keep their hosts; keys are their owner's alone."""
    place = authority.issue("node", "n1")
    issued = authority.issued
    policy = PolicyBuilder().store(Store([authority.trusted[0].parsed]))
    policy.build_server_verifier(x509.IPAddress(ip_address("10.0.0.1"))).verify(issued["n1"].parsed, [])
    policy.build_client_verifier().verify(issued["admin"].parsed, [])
    assert round((issued["n2"].expires - issued["n1"].expires) / 86_400) == 7
    assert {path.stat().st_mode & 0o077 for path in authority.directory.glob("*/*")} == {0}
    assert diagnosis(place) == ""


def test_steps_of_a_rotation_out_of_order_are_refused(authority: CertificateAuthority) -> None:
    """Each may be repeated."""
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


def test_files_that_do_not_fit_are_named(authority: CertificateAuthority, tmp_path: Path) -> None:
    """Another node's, another authority's, another key."""
    own = authority.directory / "n1"
    assert "was issued for node n2" in diagnosis(authority.directory / "n2")
    assert "was issued for user admin" in diagnosis(authority.directory / "admin")
    shutil.copy(CertificateAuthority.create(tmp_path / "other").directory / "admin/ca.crt", own)
    assert "would be rejected" in diagnosis(own)
    shutil.copy(authority.directory / "n2/tls.key", own)
    assert "tls.key is not the key of tls.crt" in diagnosis(own)
    assert "ca.crt is missing" in diagnosis(tmp_path)


def test_old_certificate_without_alternative_names_is_explained(tmp_path: Path) -> None:
    """As in-house authorities have made them for long."""
    old = trustme.CA()  # (Its own certificate is such a one.)
    for name, blob in (("ca.crt", old.cert_pem), ("tls.crt", old.cert_pem), ("tls.key", old.private_key_pem)):
        blob.write_to_path(tmp_path / name)
    assert "has only a common name and no subject alternative names, which grpcurl and all Go" in diagnosis(
        tmp_path
    )


@pytest.mark.parametrize(
    "listen", ["10.0.0.1:7401", "0.0.0.0:7401", "[::]:7401", "kv1.example.com:7401", "0:7401"]
)
def test_node_beyond_loopback_without_protection_names_the_two_ways_on(listen: str) -> None:
    """Certificates that plain connections get around are none."""
    flags = {"node.listen": listen, "node.advertise": "10.0.0.1:7401"}
    with pytest.raises(ConfigError, match=r"kvctl cert new.*allow_insecure"):
        Config.load(None, flags, {}, "local")
    with pytest.raises(ConfigError, match="allow_insecure"):
        Config.load(None, flags | {"security.credentials": "n1", "security.tls_mode": "prefer"}, {}, "local")
    for way in ({"security.credentials": "n1"}, {"security.allow_insecure": "true"}):
        Config.load(None, flags | way, {}, "local")


def test_token_is_neither_shown_by_the_sdk_nor_sent_in_the_clear() -> None:
    """Not in an address either."""
    credentials = kvclient.Credentials(token=TOKEN)
    with (
        pytest.raises(InvalidArgument, match="only with TLS") as clear,
        kvclient.connect_sync("kv://10.0.0.1:7401", credentials=credentials),
    ):
        pass
    with pytest.raises(InvalidArgument, match="KVCLIENT_TOKEN") as address:
        kvclient.connect_sync(f"kv://127.0.0.1:7401?token={TOKEN}")
    assert "bbbb" not in f"{credentials} {clear.value} {address.value}"
