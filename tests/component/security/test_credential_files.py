"""Tests for credentials written by other tools: PEM variants, key types and premature renewals."""

from __future__ import annotations

import base64
import codecs
import shutil
import subprocess
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)

import kvclient
import kvwire
from kvclient import Credentials
from kvclient.errors import InvalidArgument
from kvcommon import auth_channel, x509
from kvcommon.transport import async_channel
from kvnode.config.settings import Config, ConfigError
from kvnode.security.tls import Tls
from tests.support.credentials import TOKEN, config_with, diagnosis
from tests.support.pki import DAY, KEYS, Issued

AUTHORITY = Issued("authority")
NODE = Issued("n1", AUTHORITY)
P_256_PARAMETERS = b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
FORMS: dict[str, Callable[[bytes], bytes]] = {
    "bag attributes": lambda text: (
        "Bag Attributes\n    friendlyName: Főtanúsítvány\n".encode() + text + b"# \xe9nd\n"
    ),
    "CRLF": lambda text: text.replace(b"\n", b"\r\n"),
    "BOM": lambda text: codecs.BOM_UTF8 + text,
    "UTF-16": lambda text: text.decode().encode("utf-16"),
    "EC PARAMETERS": lambda text: P_256_PARAMETERS + text,
    "no final newline": bytes.rstrip,
    "indented": lambda text: b"  " + text.replace(b"\n", b" \n  "),
    "one line": lambda text: text.replace(b"\n", b""),
    "old label": lambda text: text.replace(b" CERTIFICATE", b" X509 CERTIFICATE"),
}


def trusted_certificate(issued: Issued, settings: str) -> bytes:
    """Return the output of `openssl x509 -trustout`. `settings` is the trust settings' DER in hexadecimal."""
    body = base64.encodebytes(issued.certificate.public_bytes(Encoding.DER) + bytes.fromhex(settings))
    return b"-----BEGIN TRUSTED CERTIFICATE-----\n" + body + b"-----END TRUSTED CERTIFICATE-----\n"


@pytest.mark.parametrize("form", FORMS)
def test_pem_variants_are_accepted_by_the_sdk_the_node_and_kvwire(form: str, tmp_path: Path) -> None:
    """Both transports receive the strict form, and unchanged files are not mistaken for a renewal."""
    for path in NODE.write(tmp_path).iterdir():
        path.write_bytes(FORMS[form](path.read_bytes()))
    read = Credentials.read(tmp_path)
    assert (read.ca_certs, read.cert_chain, read.private_key) == (AUTHORITY.pem, NODE.pem, NODE.key_pem)
    assert read.renewed() is read
    assert diagnosis(tmp_path) == ""
    kvwire.ssl_channel_credentials(*map(FORMS[form], (AUTHORITY.pem, NODE.key_pem, NODE.pem)))


@pytest.mark.parametrize("key_type", ["ECDSA P-256", "RSA-2048"])
def test_traditional_key_may_share_a_file_with_its_certificate(key_type: str, tmp_path: Path) -> None:
    """The file is both tls.crt and tls.key, or only tls.crt."""
    node = Issued("n1", AUTHORITY, key_type)
    both = node.key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()) + node.pem
    node.write(tmp_path)
    for name in ("tls.crt", "tls.key"):
        (tmp_path / name).write_bytes(both)
        (tmp_path / name).chmod(0o600)
    assert diagnosis(tmp_path) == ""
    (tmp_path / "tls.key").unlink()
    assert diagnosis(tmp_path) == ""


def test_trusted_certificate_counts_only_if_it_is_trusted_for_tls() -> None:
    """The second CA is rejected for serverAuth, and the third is trusted only for emailProtection."""
    bundle = trusted_certificate(AUTHORITY, "300c300a06082b06010505070301")
    bundle += trusted_certificate(Issued("rejected"), "300ca00a06082b06010505070301")
    bundle += trusted_certificate(Issued("mail"), "300c300a06082b06010505070304")
    assert Credentials(bundle).ca_certs == AUTHORITY.pem


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        *(
            (
                "tls.key",
                NODE.key.private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"x")),
                "tls.key is encrypted",
            )
            for form in (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL)
        ),
        (
            "tls.key",
            NODE.key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
            "format OPENSSH PRIVATE KEY",
        ),
        ("tls.key", NODE.pem, "tls.key contains no PEM private key"),
        ("tls.key", Issued("n1", AUTHORITY, "Ed25519").key_pem, "tls.key is not the key of tls.crt"),
        ("tls.crt", NODE.certificate.public_bytes(Encoding.DER), "tls.crt contains no PEM certificate"),
        (
            "tls.crt",
            NODE.key_pem.replace(b"PRIVATE KEY", b"CERTIFICATE"),
            "tls.crt contains a corrupt certificate",
        ),
        ("ca.crt", AUTHORITY.pem + AUTHORITY.pem[:200], "ca.crt is truncated"),
    ],
    ids=[
        "encrypted",
        "encrypted traditional",
        "OpenSSH",
        "no key",
        "other type",
        "DER",
        "damaged",
        "truncated",
    ],
)
def test_unusable_file_error_names_the_file_and_the_cause(
    name: str, content: bytes, message: str, tmp_path: Path
) -> None:
    """The SDK and the doctor report the same message."""
    (NODE.write(tmp_path) / name).write_bytes(content)
    with pytest.raises(InvalidArgument, match=message):
        Credentials.read(tmp_path)
    assert message in diagnosis(tmp_path)


@pytest.mark.parametrize("key_type", KEYS)
def test_certificate_is_read_as_cryptography_wrote_it(key_type: str) -> None:
    """The certificate expires after 2049, so its two times have different encodings."""
    issued = Issued("n1", AUTHORITY, key_type, ends=36_500 * DAY)
    certificate = issued.certificate
    (read,) = x509.describe_certificates(issued.pem)
    assert (read.not_before, read.not_after) == (
        certificate.not_valid_before_utc,
        certificate.not_valid_after_utc,
    )
    assert read.key_type == key_type.removesuffix("-2048")
    assert read.issuer == x509.describe_certificates(AUTHORITY.pem)[0].subject != read.subject


@pytest.mark.parametrize("key_type", ["Ed448", "ECDSA secp256k1", "RSA-1024"])
def test_unsupported_key_is_rejected_by_name(key_type: str, tmp_path: Path) -> None:
    """The SDK rejects the key before it connects."""
    Issued("n1", AUTHORITY, key_type).write(tmp_path)
    with pytest.raises(InvalidArgument, match=f"key of type {key_type};"):
        Credentials.read(tmp_path)
    assert f"key of type {key_type};" in diagnosis(tmp_path)


def write_rsa_pss(directory: Path) -> None:
    """Write the credentials of n1 with an RSA-PSS key, which `cryptography` cannot make."""
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    (NODE.write(directory) / "ca.key").write_bytes(AUTHORITY.key_pem)
    command = (
        "openssl req -config /dev/null -newkey rsa-pss -nodes -keyout tls.key -out tls.crt -subj /CN=n1"
        " -days 365 -CA ca.crt -CAkey ca.key"
        " -addext subjectAltName=URI:kvnode:node:n1,DNS:n1.node.kvnode,DNS:node.kvnode"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


@pytest.mark.parametrize(
    "key_type", ["Ed25519", "ECDSA P-521", pytest.param("RSA-PSS", marks=pytest.mark.slow)]
)
def test_key_that_grpcio_lacks_is_rejected_only_where_grpcio_is_chosen(key_type: str, tmp_path: Path) -> None:
    """A node with kvwire accepts the key, and the doctor warns about clients that use grpcio."""
    if key_type == "RSA-PSS":
        write_rsa_pss(tmp_path)
    else:
        Issued("n1", AUTHORITY, key_type).write(tmp_path)
    Tls(config_with(tmp_path))
    assert diagnosis(tmp_path).startswith(
        f"warning: tls.crt has a key of type {key_type}: clients and nodes that use grpcio"
    )
    with pytest.raises(ConfigError, match=f"{key_type}, which the transport grpcio"):
        Tls(
            Config.load(
                None, {"security.credentials": str(tmp_path), "node.transport": "grpcio"}, {}, "local"
            )
        )
    for connect in (kvclient.connect, kvclient.connect_sync):
        with pytest.raises(InvalidArgument, match=f"{key_type}, which the transport grpcio"):
            connect(f"kv://127.0.0.1:9?transport=grpcio&credentials={tmp_path}")


def test_grpcio_node_rejects_a_ca_with_an_unsupported_key(tmp_path: Path) -> None:
    """grpcio verifies certificates that Ed25519 has signed, but not those of Ed448."""
    config = Config.load(
        None, {"security.credentials": str(tmp_path), "node.transport": "grpcio"}, {}, "local"
    )
    Issued("n1", Issued("authority", key_type="Ed25519")).write(tmp_path)
    Tls(config)
    Issued("n1", Issued("authority", key_type="Ed448")).write(tmp_path)
    with pytest.raises(ConfigError, match="CA with a key of type Ed448"):
        Tls(config)
    assert diagnosis(tmp_path).startswith("warning: the CA of tls.crt has a key of type Ed448")


def test_ca_with_a_small_rsa_key_is_rejected_by_name(tmp_path: Path) -> None:
    """OpenSSL itself reports only an internal error."""
    assert "key of type RSA-1024" in diagnosis(
        Issued("n1", Issued("authority", key_type="RSA-1024")).write(tmp_path)
    )


def open_channel(credentials: Credentials, transport: str = "kvwire") -> Any:
    """Open a channel that reloads its credentials from their directory. It does not connect."""
    return auth_channel.authenticated(
        partial(async_channel, transport, "127.0.0.1:9", ()), "127.0.0.1:9", credentials
    )


def in_use(channel: Any) -> Credentials:
    """Return the credentials of the channel's next call."""
    channel.inner()
    return auth_channel.credentials_of(channel)


async def test_client_keeps_its_valid_certificate_until_the_new_one_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile a new token is picked up, and a newly opened channel also gets the last valid certificate."""
    monkeypatch.setattr(auth_channel, "RELOAD_INTERVAL_S", 0)
    first = Credentials.read(Issued("admin", AUTHORITY, begins=-9 * DAY, ends=-DAY).write(tmp_path))
    valid = Issued("admin", AUTHORITY)
    early = Issued("admin", AUTHORITY, begins=DAY)
    channel = open_channel(first)
    valid.write(tmp_path)
    assert in_use(channel).cert_chain == valid.pem
    of_early_root = Issued("admin", Issued("next root", begins=DAY))
    for invalid in (Issued("admin", AUTHORITY, begins=-9 * DAY, ends=-DAY), of_early_root, early):
        invalid.write(tmp_path)
        assert in_use(channel).cert_chain == valid.pem
    (tmp_path / "token").write_text(TOKEN, encoding="utf-8-sig")
    later = open_channel(first)
    assert (in_use(later).cert_chain, in_use(later).token) == (valid.pem, TOKEN)
    monkeypatch.setattr(
        x509, "datetime", type("Later", (datetime,), {"now": lambda zone: datetime.now(UTC) + 2 * DAY})
    )
    assert in_use(channel).cert_chain == early.pem
    await channel.close()
    await later.close()


async def test_grpcio_client_keeps_its_certificate_if_the_new_key_is_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_channel, "RELOAD_INTERVAL_S", 0)
    first = Credentials.read(Issued("admin", AUTHORITY).write(tmp_path))
    channel = open_channel(first, "grpcio")
    Issued("admin", AUTHORITY, "Ed25519").write(tmp_path)
    assert in_use(channel) == first
    await channel.close()
