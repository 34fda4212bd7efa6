"""Tests that clusters under one shared root CA reject each other's certificates (invariant 57)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
import structlog

import kvwire
from kvapi.v1 import access_pb2
from kvclient import Credentials
from kvcommon.credentials import ANY_NODE
from kvcommon.tls_errors import explain_tls_failure
from kvcommon.transport import TRANSPORTS, async_channel
from kvctl.ca import CertificateAuthority
from kvctl.remote.connection_errors import diagnose_endpoint
from kvnode.api.listener import Listener
from kvnode.config.settings import Config, ConfigError
from kvnode.doctor.certificates import check_certificates
from kvnode.doctor.target import inspect_target
from kvnode.memory_budget import MemoryBudget
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import CALLER
from tests.support.pki import DAY, Issued, bundle

ROOT = Issued("root")
ORDERS = Issued("orders", ROOT, is_intermediate=True)
NEXT_ORDERS = Issued("orders", ROOT, is_intermediate=True)
"""The successor of `ORDERS`, with the same name and another key."""
BILLING = Issued("billing", ROOT, is_intermediate=True)
ANCHORS = {"intermediate": (ORDERS,), "root": (ROOT,), "both": (ROOT, ORDERS)}
WHO_AM_I = "/kvapi.v1.Access/WhoAmI"
OPTIONS = [("grpc.use_local_subchannel_pool", 1)]
FOREIGN = "does not belong to this cluster"


class Served(NamedTuple):
    """A node's listener that serves only the WhoAmI RPC."""

    address: str
    certificates: CertificateReloader
    authenticator: Authenticator


def config_of(directory: Path, transport: str = "kvwire", **security: str) -> Config:
    """Return the configuration of n1 with the given settings of the section `security`."""
    flags = {f"security.{name}": value for name, value in {"credentials": str(directory), **security}.items()}
    return Config.load(None, flags | {"node.transport": transport}, {}, "local")


@asynccontextmanager
async def serving(config: Config) -> AsyncIterator[Served]:
    """Run a node's listener with its authenticator and certificate reloader."""

    async def who_am_i(request: Any, context: Any) -> bytes:
        return str(CALLER.get()).encode()

    authenticator = Authenticator(config.security, Audit(asyncio.get_running_loop()))
    certificates = CertificateReloader(config, authenticator, lambda: port.reload_tls())
    port = Listener(config.node.transport, "127.0.0.1:0", authenticator, MemoryBudget())
    handler = grpc.unary_unary_rpc_method_handler(who_am_i, access_pb2.WhoAmIRequest.FromString)
    port.interceptor.add_registered_method_handlers("kvapi.v1.Access", {"WhoAmI": handler})
    try:
        yield Served(f"127.0.0.1:{await port.start()}", certificates, authenticator)
    finally:
        await port.server.stop(None)


async def answer(channel: Any, credentials: Credentials | None = None) -> str:
    """Return the authenticated principal, or the error as the SDK would explain it for `credentials`."""
    try:
        return str((await channel.unary_unary(WHO_AM_I)(b"", timeout=30)).decode())
    except grpc.RpcError as error:
        problem = explain_tls_failure(error.details() or "", credentials) if credentials else None
        return problem.cause if problem else f"{error.code().name}: {error.details()}"


async def call(node: Served, credentials: Credentials, transport: str = "kvwire", name: str = "") -> str:
    """Call as the SDK does, or with `name` as a peer does."""
    async with async_channel(transport, node.address, OPTIONS, credentials, name) as channel:
        return await answer(channel, credentials)


def trusting_channel(node: Served, holder: Issued) -> Any:
    """Open a channel that trusts every node under the root, so that only the node's check is tested."""
    credentials = kvwire.ssl_channel_credentials(ROOT.pem, holder.key_pem, holder.chain)
    return kvwire.secure_channel(node.address, credentials, [("grpc.ssl_target_name_override", ANY_NODE)])


async def response_to(node: Served, holder: Issued) -> str:
    """Return the node's response to a client with the certificate `holder`."""
    async with trusting_channel(node, holder) as channel:
        return await answer(channel)


@pytest.mark.slow
@pytest.mark.parametrize("server", TRANSPORTS)
@pytest.mark.parametrize("client", TRANSPORTS)
@pytest.mark.parametrize("anchors", ANCHORS)
async def test_cluster_works_with_any_of_its_cas_as_the_trust_anchor(
    anchors: str, client: str, server: str, tmp_path: Path
) -> None:
    """Both a user and a peer are recognized."""
    trusted = ANCHORS[anchors]
    async with serving(config_of(Issued("n1", ORDERS).write(tmp_path, *trusted), server)) as node:
        assert await call(node, Issued("admin", ORDERS).credentials(*trusted), client) == "user admin"
        assert await call(node, Issued("n2", ORDERS).credentials(*trusted), client, "n1") == "node n2"


@pytest.mark.parametrize("server", TRANSPORTS)
@pytest.mark.parametrize("anchors", ["root", "both"])
async def test_node_refuses_other_issuers_under_the_root(anchors: str, server: str, tmp_path: Path) -> None:
    """The issuers are a sibling CA, a sibling with the name of the cluster's CA, and the root itself."""
    async with serving(config_of(Issued("n1", ORDERS).write(tmp_path, *ANCHORS[anchors]), server)) as node:
        for issuer in (BILLING, NEXT_ORDERS, ROOT):
            for name in ("admin", "n2"):
                refusal = await response_to(node, Issued(name, issuer))
                assert refusal.startswith("UNAUTHENTICATED")
                assert f"{FOREIGN}: its issuer '{issuer.subject.rfc4514_string()}'" in refusal


@pytest.mark.parametrize("client", TRANSPORTS)
@pytest.mark.parametrize("issuer", [BILLING, NEXT_ORDERS, ROOT], ids=["sibling", "namesake", "root"])
async def test_client_does_not_call_a_node_of_another_cluster(
    issuer: Issued, client: str, tmp_path: Path
) -> None:
    """A client without a certificate knows its cluster only by the intermediate in ca.crt."""
    async with serving(config_of(Issued("n1", issuer).write(tmp_path, ROOT))) as node:
        for own in (Issued("admin", ORDERS).credentials(ROOT), Credentials(bundle(ROOT, ORDERS))):
            assert "a shared root is not enough" in await call(node, own, client)
        assert "a shared root is not enough" in await call(
            node, Issued("n2", ORDERS).credentials(ROOT), client, "n1"
        )


async def test_root_two_levels_above_the_intermediate_does_not_count(tmp_path: Path) -> None:
    """Only tls.crt links the two CAs. Without that link the node cannot tell, and the doctor warns."""
    policy = Issued("policy", ROOT, is_intermediate=True)
    orders = Issued("orders", policy, is_intermediate=True)
    own = Issued("n1", orders)
    async with serving(config := config_of(own.write(tmp_path, orders, ROOT))) as node:
        assert await response_to(node, Issued("admin", orders)) == "user admin"
        assert FOREIGN in await response_to(node, Issued("admin", ROOT))
    async with serving(config_of(Issued("n1", BILLING).write(tmp_path / "billing", ROOT))) as node:
        assert "a shared root is not enough" in await call(
            node, Issued("admin", orders).credentials(orders, ROOT)
        )
    (tmp_path / "tls.crt").write_bytes(own.pem)
    assert any(
        "in addition to an intermediate" in finding.found
        for finding in check_certificates(inspect_target(config, "", None))
    )


async def test_cluster_directly_under_the_root_refuses_one_under_an_intermediate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node always refuses. A client can refuse only with kvwire, as grpcio hides the node's chain."""
    async with serving(config_of(Issued("n1", ROOT).write(tmp_path))) as node:
        assert FOREIGN in await response_to(node, Issued("admin", BILLING))
    admin = Issued("admin", ROOT)
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", str(admin.write(tmp_path / "admin")))
    async with serving(config_of(Issued("n1", BILLING).write(tmp_path, ROOT))) as node:
        assert "a shared root is not enough" in await call(node, admin.credentials())
        assert "a shared root is not enough" in str(await asyncio.to_thread(diagnose_endpoint, node.address))
        assert FOREIGN in await call(node, admin.credentials(), "grpcio")


@pytest.mark.parametrize("client", TRANSPORTS)
async def test_client_with_only_the_root_and_no_certificate_still_connects(
    client: str, tmp_path: Path
) -> None:
    """An expired intermediate that is left in the client's ca.crt has no effect."""
    expired = Issued("former", ROOT, begins=-9 * DAY, ends=-DAY, is_intermediate=True)
    async with serving(config_of(Issued("n1", ORDERS).write(tmp_path))) as node:
        for authorities in (ROOT.pem, bundle(ROOT, expired)):
            assert "neither a certificate nor a token" in await call(node, Credentials(authorities), client)


async def test_intermediate_is_rotated_by_listing_both(tmp_path: Path) -> None:
    """An open connection loses its identity when its issuer is retired, even if the root stays in ca.crt."""
    config = config_of(Issued("n1", ORDERS).write(tmp_path, ROOT, ORDERS, NEXT_ORDERS))
    async with serving(config) as node, trusting_channel(node, Issued("admin", ORDERS)) as old:
        for own in (Issued("n1", ORDERS), Issued("n1", NEXT_ORDERS)):
            own.write(tmp_path, ROOT, ORDERS, NEXT_ORDERS)
            node.certificates.configure(config)
            assert await answer(old) == "user admin"
            for issuer in (ORDERS, NEXT_ORDERS):
                assert (
                    await call(node, Issued("n2", issuer).credentials(ROOT, ORDERS, NEXT_ORDERS), name="n1")
                    == "node n2"
                )
        own.write(tmp_path, ROOT, NEXT_ORDERS)
        node.certificates.configure(config)
        assert FOREIGN in await answer(old)


async def test_change_of_the_issuer_without_listing_it_is_logged(tmp_path: Path) -> None:
    """No trust anchor is removed, so the connection stays open and only the authenticator can reject it."""
    config = config_of(Issued("n1", ORDERS).write(tmp_path, ROOT))
    async with serving(config) as node, trusting_channel(node, Issued("admin", ORDERS)) as old:
        assert await answer(old) == "user admin"
        Issued("n1", NEXT_ORDERS).write(tmp_path, ROOT)
        with structlog.testing.capture_logs() as lines:
            node.certificates.configure(config)
        assert "will reject the new certificate" in lines[0]["event"]
        assert FOREIGN in await answer(old)


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_trust_domain_separates_clusters_that_share_a_ca(transport: str, tmp_path: Path) -> None:
    """Nodes and clients require the trust domain of each other. Any CA below ca.crt may issue it."""
    directory = Issued("n1", ROOT, trust_domain="orders").write(tmp_path)
    async with serving(config_of(directory, transport, trust_domain="orders")) as node:
        for issuer in (ROOT, NEXT_ORDERS):
            assert (
                await call(node, Issued("admin", issuer, trust_domain="orders").credentials(ROOT), transport)
                == "user admin"
            )
        assert await call(node, node.certificates.for_peers, transport, "n1") == "node n1"
        assert "names no trust domain" in await response_to(node, Issued("admin", ROOT))
        assert "names the trust domain 'billing'" in await response_to(
            node, Issued("n2", ROOT, trust_domain="billing")
        )
        billing = Issued("n1", ROOT, trust_domain="billing").write(tmp_path / "billing")
        (billing / "trust_domain").write_text("billing\n")
        for foreign in (
            Issued("admin", ROOT, trust_domain="billing").credentials(),
            Credentials.read(billing),
            replace(Issued("admin", ROOT).credentials(), trust_domain="billing"),
        ):
            assert "expected node in the trust domain billing" in await call(node, foreign, transport)
        (billing / "trust_domain").unlink()
        async with serving(config_of(billing, trust_domain="billing")) as peer:
            assert "in the trust domain billing" in await call(
                node, peer.certificates.for_peers, transport, "n1"
            )


async def test_node_without_a_trust_domain_refuses_certificates_that_name_one(tmp_path: Path) -> None:
    """As a result, one cluster's adoption of a trust domain already keeps its certificates out of others."""
    async with serving(config_of(Issued("n1", ROOT).write(tmp_path))) as node:
        assert "has no security.trust_domain" in await response_to(
            node, Issued("admin", ROOT, trust_domain="billing")
        )


async def test_trust_domain_is_adopted_without_refusing_a_member(tmp_path: Path) -> None:
    """After each step in docs/security.md, the node works with peers that have not taken that step yet."""
    authority = CertificateAuthority.create(tmp_path / "orders")
    directory = authority.issue("node", "n1")
    adopting = config_of(directory, trust_domain="orders", trust_domain_required="false")
    required = config_of(directory, trust_domain="orders")
    admin = Credentials.read(authority.directory / "admin")
    async with serving(config_of(directory)) as node:

        async def step(config: Config, renews: bool = False) -> None:
            async with serving(before[0]) as peer:
                if renews:
                    authority.set_trust_domain("orders")
                    authority.issue("node", "n1")
                node.certificates.configure(config)
                assert await call(node, peer.certificates.for_peers, name="n1") == "node n1"
                assert await call(peer, node.certificates.for_peers, name="n1") == "node n1"
            before[0] = config

        before = [config_of(directory)]
        await step(adopting)
        with pytest.raises(ConfigError, match="does not match the trust domain orders"):
            node.certificates.configure(required)
        await step(adopting, renews=True)
        renewed = Credentials.read(authority.issue("user", "admin"))
        assert [await call(node, admin), await call(node, renewed)] == ["user admin", "user admin"]
        await step(required)
        assert await call(node, renewed) == "user admin"
        assert "names no trust domain" in await call(node, admin)


async def test_open_connection_is_rejected_once_its_issuer_expires(tmp_path: Path) -> None:
    """TLS checks the chain only during the handshake."""
    ending = Issued("ending", ROOT, ends=DAY, is_intermediate=True)
    config = config_of(Issued("n1", ORDERS).write(tmp_path, ORDERS, ending))
    async with serving(config) as node, trusting_channel(node, Issued("admin", ending)) as channel:
        assert await answer(channel) == "user admin"
        later = time.time() + 2 * DAY.total_seconds()
        node.authenticator.wall_clock = lambda: later
        assert "has expired" in await answer(channel)


@pytest.mark.parametrize(
    ("trusted", "domain", "security", "message"),
    [
        ((ORDERS,), "", {}, ""),
        ((ORDERS,), "orders", {"trust_domain": "orders"}, ""),
        ((ROOT,), "", {}, "contains 'CN=root', which may also sign for other clusters"),
        ((ROOT, ORDERS), "orders", {"trust_domain": "orders"}, "every CA below it can issue"),
        ((ORDERS, BILLING), "", {}, "another intermediate CA, 'CN=billing'"),
        ((ORDERS,), "orders", {}, "certificates without a trust domain are also accepted"),
        (
            (ORDERS,),
            "",
            {"trust_domain": "orders", "trust_domain_required": "false"},
            "without a trust domain are still accepted",
        ),
        ((ORDERS,), "billing", {"trust_domain": "orders"}, "does not match the trust domain orders"),
    ],
)
def test_doctor_reports_more_trust_than_the_cluster_needs(
    trusted: tuple[Issued, ...], domain: str, security: dict[str, str], message: str, tmp_path: Path
) -> None:
    """The doctor reports nothing if ca.crt holds only the cluster's own intermediate."""
    config = config_of(Issued("n1", ORDERS, trust_domain=domain).write(tmp_path, *trusted), **security)
    found = [
        finding.found
        for finding in check_certificates(inspect_target(config, "", None))
        if finding.severity != "ok"
    ]
    assert [message in finding for finding in found] == ([True] if message else [])
