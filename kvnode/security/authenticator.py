"""Authenticates each call by its bearer token, or else by the connection's verified TLS certificate.

Every node authenticates calls by itself, using the access rules in its cluster map. There is no login state,
so a restart does not invalidate any client. Secrets, even incorrect ones, never appear in errors or logs.
"""

from __future__ import annotations

import hashlib
import hmac
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from kvapi.v1.access_pb2 import AccessRules, AccessToken
from kvcommon.addresses import is_loopback
from kvcommon.credential_expiry import Expiry, most_urgent
from kvcommon.credentials import TOKEN_FORM
from kvcommon.member_names import node_of
from kvnode.config.settings import Security
from kvnode.errors import Unauthenticated, Unavailable
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of
from kvnode.security.active_calls import ActiveCalls
from kvnode.security.audit import FIRST_USE, Audit
from kvnode.security.principal import ALL, ANONYMOUS, Permissions, Principal
from kvnode.security.rbac import ADMIN, permissions_of, user_of

if TYPE_CHECKING:
    from kvnode.security.tls import Tls

CACHE_SIZE_MAX: Final = 10_000
IN_USE_S: Final = 600.0
"""A credential appears in the metrics for this many seconds after its last call."""


class Authenticator:
    """Authenticates the callers of one node. `wall_clock` returns the Unix time in seconds."""

    def __init__(self, settings: Security, audit: Audit, wall_clock: Callable[[], float] = time.time) -> None:
        self.settings = settings
        self.audit = audit
        self.wall_clock = wall_clock
        self.active_calls = ActiveCalls(wall_clock)
        self.tls: Tls | None = None
        self.map = ClusterMap()
        self.rules = AccessRules()
        self.has_current_rules = False
        """True once the node has asked its peers for the current access rules.

        Until then, the rules on its disk may still contain a revoked token.
        """
        self.plaintext_calls = 0
        """The number of plaintext calls that were accepted although TLS is configured."""
        self._tokens: dict[str, AccessToken] = {}
        self._principals: dict[str | bytes, Principal] = {}
        self._last_used: dict[str, tuple[Principal, float]] = {}

    def configure(self, settings: Security, tls: Tls | None) -> None:
        """Apply new settings and certificates, from the next call on and also on open connections."""
        self.settings = settings
        self.tls = tls
        self._principals.clear()

    def apply_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Apply the rules of a newer map, also to the calls in flight."""
        has_new_rules = cluster_map.access.epoch != self.rules.epoch
        self.map = cluster_map
        self.rules = cluster_map.access
        self._tokens = {token.id: token for token in self.rules.tokens}
        self._principals.clear()
        if has_new_rules:
            self.active_calls.reauthorize_all()

    def is_removed(self, node: str) -> bool:
        """Return True if the node was removed, or may have been in a period that was lost in a restore.

        The certificate of such a node is still valid.
        """
        if member_of(self.map, node) is not None:
            return False
        return self.map.has_lost_history or node in map(node_of, self.map.taken)

    def authenticate(
        self, connection: Mapping[str, Sequence[bytes]], metadata: Iterable[tuple[str, Any]], peer: str
    ) -> Principal:
        """Return the principal that makes a call.

        Args:
            connection: The call's gRPC `auth_context()`.
            metadata: The request headers.
            peer: The call's gRPC `peer()`.

        Raises:
            Unauthenticated: The credentials are missing, unknown or expired.
            Unavailable: This node does not have the current access rules.
        """
        authorization = ""
        for key, value in metadata:
            if key == "authorization":
                authorization = value
        if self.tls is None and "kvt_" not in authorization:
            return ANONYMOUS
        is_plaintext = b"ssl" not in connection.get("transport_security_type", ())
        try:
            if is_plaintext and self._accept_as_anonymous(authorization, peer):
                return ANONYMOUS
            return self._verify_credential(connection, authorization, peer)
        except Unauthenticated as error:
            if not authorization:  # etcd's clients would try to replace a token that they do not have.
                error.metadata.setdefault("kind", "no_token")
            raise

    def _verify_credential(
        self, connection: Mapping[str, Sequence[bytes]], authorization: str, peer: str
    ) -> Principal:
        presented = authorization or connection.get("x509_pem_cert", (b"",))[0]
        caller = self._principals.get(presented) or self._look_up(presented)
        now = self.wall_clock()
        if now >= caller.expires:
            command = (
                f"kvctl token new {caller.name}"
                if caller.token
                else f"kvctl cert renew CLUSTER {caller.name}"
            )
            raise Unauthenticated(
                f"{caller.credential} of {caller} has expired; to replace it, run: {command}"
            )
        self._record_use(caller.credential, caller, peer, now)
        return caller

    def _accept_as_anonymous(self, authorization: str, peer: str) -> bool:
        """Return True if a plaintext call is accepted as anonymous, or False if its token must be checked."""
        if self.tls is not None and self.settings.tls_mode == "require":
            raise Unauthenticated("this node requires TLS; connect with TLS and a certificate or a token")
        if "kvt_" not in authorization:
            self.plaintext_calls += 1
            self._record_use(peer.rpartition(":")[0], ANONYMOUS, peer, 0.0)
            return True
        if not is_loopback(unquote(peer.partition(":")[2])):
            raise Unauthenticated(
                "tokens are accepted only over TLS; revoke this token, because it was sent in plaintext"
            )
        return False

    def _look_up(self, presented: str | bytes) -> Principal:
        if not presented:
            raise Unauthenticated("the call has neither a certificate nor a token", kind="no_user")
        if len(self._principals) >= CACHE_SIZE_MAX:
            self._principals.clear()
        caller = self._principals[presented] = (
            self._by_token(presented) if isinstance(presented, str) else self._by_certificate(presented)
        )
        return caller

    def _by_token(self, authorization: str) -> Principal:
        scheme, _, token = authorization.partition(" ")
        form = TOKEN_FORM.fullmatch(token)
        if form is None or scheme.lower() != "bearer":
            raise Unauthenticated(
                "the authorization header must be 'Bearer TOKEN', with a token from kvctl token new"
            )
        self._require_current_rules()
        known = self._tokens.get(form[1])
        if known is None or not hmac.compare_digest(known.sha256, hashlib.sha256(token.encode()).digest()):
            raise Unauthenticated(
                f"token {form[1]} is unknown: it is incorrect, was revoked, or belongs to another cluster"
            )
        expiry = Expiry(known.expires_ms / 1000, (known.expires_ms - known.created_ms) / 1000)
        return self._user(known.user, f"token {known.id}", [expiry], known.id)

    def _by_certificate(self, pem: bytes) -> Principal:
        # Imported lazily, so that a node without TLS does not load `cryptography`.
        from kvcommon.certificates import read_certificates

        try:
            certificate = read_certificates(pem)[0]
        except ValueError:
            raise Unauthenticated("the client certificate cannot be parsed") from None
        name = certificate.name
        credential = f"certificate {certificate.parsed.serial_number:x}"
        tls = self.tls
        if tls is None:
            raise Unauthenticated("this node no longer uses TLS; reconnect without credentials")
        if name and (reason := tls.rejection_reason(certificate)):
            raise Unauthenticated(
                f"{credential} of {certificate.kind} {name} does not belong to this cluster: {reason}"
            )
        expiries = tls.expiries_of(certificate)
        if certificate.kind == "node":
            keys = ALL if member_of(self.map, name) is not None else ()
            return Principal(
                "node",
                name,
                Permissions(keys, keys, operate=not self.is_removed(name), peer=True),
                credential,
                min(expiries).expires_at,
            )
        if not name:
            raise Unauthenticated(
                "the certificate does not identify a user: it needs exactly one subject alternative name "
                "URI:kvnode:user:NAME"
            )
        if name != ADMIN:
            self._require_current_rules()
        return self._user(name, credential, expiries, "")

    def _user(self, name: str, credential: str, expiries: list[Expiry], token: str) -> Principal:
        user = user_of(self.rules, name)
        if user is None:
            raise Unauthenticated(
                f"the cluster has no user {name}; an admin can create it with: kvctl user set {name} ROLE"
            )
        if user.suspended and not token:
            raise Unauthenticated(
                f"user {name} is suspended because the cluster was restored; an admin must check its roles "
                f"and run: kvctl user resume {name}"
            )
        return Principal(
            "user",
            name,
            permissions_of(self.rules, user),
            credential,
            min(expiries).expires_at,
            token,
            user.number,
            tuple(expiries),
            user.first_number or user.number,
        )

    def _require_current_rules(self) -> None:
        if not self.has_current_rules:
            raise Unavailable(
                "this node is starting and does not have the current access rules yet; try again"
            )

    def _record_use(self, credential: str, caller: Principal, peer: str, now: float) -> None:
        if credential not in self._last_used:
            if len(self._last_used) >= CACHE_SIZE_MAX:
                self._last_used.clear()
            self.audit.record(FIRST_USE, caller=str(caller), credential=caller.credential, peer=peer)
        self._last_used[credential] = caller, now

    def expiries(self, now: float) -> dict[tuple[str, str], Expiry]:
        """Return the expiries of this node's certificate, its CA, and each recent user's most urgent
        credential.

        The keys are pairs of the kind of credential and the user name.
        """
        found = {(kind, ""): expiry for kind, expiry in self.tls.expiries(now).items()} if self.tls else {}
        for caller, used in self._last_used.values():
            if caller.kind != "user" or now >= used + IN_USE_S:
                continue
            # Skip a credential that became due only after its last use. It is probably a short-lived
            # certificate that was replaced in time.
            is_due = most_urgent(caller.expiries, now).urgency(now)
            if is_due and not most_urgent(caller.expiries, used).urgency(used):
                continue
            key = "token" if caller.token else "user", caller.name
            found[key] = most_urgent([found.get(key, caller.expiries[0]), *caller.expiries], now)
        return found
