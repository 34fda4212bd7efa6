"""Tells who calls: by a token, else by the certificate of the connection, which TLS has verified.

Every node can tell by itself, from the rules in its map, and does so for each call: nobody logs in, and no restart cuts anybody
off. No secret gets into a message or a log, not even a wrong one.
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
from kvnode.config.settings import Security
from kvnode.errors import PermissionDenied, Unauthenticated, Unavailable
from kvnode.observability.rpc import ACCESS_EPOCH, HOPS
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of, node_of
from kvnode.security.active_calls import ActiveCalls
from kvnode.security.audit import FIRST_USE, Audit
from kvnode.security.principal import ALL, ANONYMOUS, Permissions, Principal
from kvnode.security.rbac import ADMIN, rights_of, user_of

if TYPE_CHECKING:
    from kvnode.security.tls import Tls

REMEMBERED_MAX: Final = 10_000
IN_USE_S: Final = 600.0
"""For so long after its last call a credential is in the metrics."""


class Authenticator:
    """Identifies the callers of one process. `wall_clock` returns the Unix time in seconds."""

    def __init__(self, settings: Security, audit: Audit, wall_clock: Callable[[], float] = time.time) -> None:
        self.settings = settings
        self.audit = audit
        self.wall_clock = wall_clock
        self.active_calls = ActiveCalls(wall_clock)
        self.tls: Tls | None = None
        self.map = ClusterMap()
        self.rules = AccessRules()
        self.is_informed = False
        """Whether its peers were asked for the rules since the start: those on the disk may have a token that is revoked."""
        self.plain_calls = 0
        """Those that were let in although there is TLS."""
        self._tokens: dict[str, AccessToken] = {}
        self._known: dict[str | bytes, Principal] = {}
        self._used: dict[str, tuple[Principal, float]] = {}

    def configure(self, settings: Security, tls: Tls | None) -> None:
        """Apply new settings and certificates, from the next call on and also on open connections."""
        self.settings = settings
        self.tls = tls
        self._known.clear()

    def follow(self, cluster_map: ClusterMap) -> None:
        """Apply the rules of a newer map, also to the calls in flight."""
        has_new_rules = cluster_map.access.epoch != self.rules.epoch
        self.map = cluster_map
        self.rules = cluster_map.access
        self._tokens = {token.id: token for token in self.rules.tokens}
        self._known.clear()
        if has_new_rules:
            self.active_calls.reauthorize_all()

    def is_removed(self, node: str) -> bool:
        """Return True for a node that was removed, or may have been in a time that was lost. Its certificate is still valid."""
        if member_of(self.map, node) is not None:
            return False
        return self.map.has_lost_history or node in map(node_of, self.map.taken)

    def identify(
        self, connection: Mapping[str, Sequence[bytes]], metadata: Iterable[tuple[str, Any]], peer: str
    ) -> Principal:
        """`connection` and `peer` as grpc's `auth_context()` and `peer()`. Raises `Unauthenticated`; `PermissionDenied` for
        what only nodes say; `Unavailable` where another node knows better."""
        authorization = ""
        is_forwarded = False
        epoch = "0"
        for key, value in metadata:
            if key == "authorization":
                authorization = value
            elif key == HOPS:
                is_forwarded = True
            elif key == ACCESS_EPOCH:
                epoch = value
        if self.tls is None and "kvt_" not in authorization:
            caller = ANONYMOUS
        elif b"ssl" not in connection.get("transport_security_type", ()) and self._is_anybody(
            authorization, peer
        ):
            caller = ANONYMOUS
        else:
            caller = self._authenticate(connection, authorization, peer)
        if is_forwarded and not caller.rights.peer:
            raise PermissionDenied(f"{caller} may not send {HOPS}: only nodes forward")
        if is_forwarded and epoch.isdecimal() and int(epoch[:20]) < self.rules.epoch:
            raise Unavailable(
                "the node that forwarded the request authorized it by rules that have changed since; try again"
            )
        return caller

    def _authenticate(
        self, connection: Mapping[str, Sequence[bytes]], authorization: str, peer: str
    ) -> Principal:
        shown = authorization or connection.get("x509_pem_cert", (b"",))[0]
        caller = self._known.get(shown) or self._recognise(shown)
        now = self.wall_clock()
        if now >= caller.expires:
            cure = (
                f"kvctl token new {caller.name}"
                if caller.token
                else f"kvctl cert renew CLUSTER {caller.name}"
            )
            raise Unauthenticated(f"{caller.credential} of {caller} has expired: {cure}")
        self._use(caller.credential, caller, peer, now)
        return caller

    def _is_anybody(self, authorization: str, peer: str) -> bool:
        """On a plain connection. False: its token says who it is."""
        if self.tls is not None and self.settings.plain == "refuse":
            raise Unauthenticated("this node takes calls only with TLS, and a certificate or a token")
        if "kvt_" not in authorization:
            self.plain_calls += 1
            self._use(peer.rpartition(":")[0], ANONYMOUS, peer, 0.0)
            return True
        if not is_loopback(unquote(peer.partition(":")[2])):
            raise Unauthenticated("a token is taken only with TLS; this one was sent in the clear: revoke it")
        return False

    def _recognise(self, shown: str | bytes) -> Principal:
        if not shown:
            raise Unauthenticated("the call has neither a certificate nor a token")
        if len(self._known) >= REMEMBERED_MAX:
            self._known.clear()
        caller = self._known[shown] = (
            self._by_token(shown) if isinstance(shown, str) else self._by_certificate(shown)
        )
        return caller

    def _by_token(self, authorization: str) -> Principal:
        scheme, _, token = authorization.partition(" ")
        form = TOKEN_FORM.fullmatch(token)
        if form is None or scheme.lower() != "bearer":
            raise Unauthenticated("authorization is not 'Bearer TOKEN', with one of kvctl token new")
        self._check_informed()
        known = self._tokens.get(form[1])
        if known is None or not hmac.compare_digest(known.sha256, hashlib.sha256(token.encode()).digest()):
            raise Unauthenticated(
                f"token {form[1]} is not known: it is wrong, revoked, or of another cluster"
            )
        expiry = Expiry(known.expires_ms / 1000, (known.expires_ms - known.created_ms) / 1000)
        return self._user(known.user, f"token {known.id}", [expiry], known.id)

    def _by_certificate(self, pem: bytes) -> Principal:
        from kvcommon.certificates import (
            read_certificates,  # (A node without TLS starts without `cryptography`.)
        )

        try:
            certificate = read_certificates(pem)[0]
        except ValueError:
            raise Unauthenticated("the certificate cannot be read") from None
        name = certificate.name
        credential = f"certificate {certificate.parsed.serial_number:x}"
        tls = self.tls
        if tls is None:
            raise Unauthenticated("this node does not use TLS any more; connect again without credentials")
        if name and (why := tls.why_foreign(certificate)):
            raise Unauthenticated(
                f"{credential} of {certificate.kind} {name} does not belong to this cluster: {why}"
            )
        expiries = tls.expiries_of(certificate)
        if certificate.kind == "node":
            keys = ALL if member_of(self.map, name) is not None else ()
            return Principal(
                "node",
                name,
                Permissions(keys, keys, operate=not self.is_removed(name), peer=True),
                credential,
                min(expiries).ends,
            )
        if not name:
            raise Unauthenticated(
                "the certificate does not say whose it is, by one alternative name URI:kvnode:user:NAME"
            )
        if name != ADMIN:
            self._check_informed()
        return self._user(name, credential, expiries, "")

    def _user(self, name: str, credential: str, expiries: list[Expiry], token: str) -> Principal:
        user = user_of(self.rules, name)
        if user is None:
            raise Unauthenticated(
                f"the cluster has no user {name}; an admin makes it: kvctl user set {name} ROLE"
            )
        if user.suspended and not token:
            raise Unauthenticated(
                f"user {name} is suspended since the cluster was restored; an admin checks its roles and runs: kvctl user "
                f"resume {name}"
            )
        return Principal(
            "user",
            name,
            rights_of(self.rules, user),
            credential,
            min(expiries).ends,
            token,
            user.number,
            tuple(expiries),
        )

    def _check_informed(self) -> None:
        if not self.is_informed:
            raise Unavailable("this node is starting, and does not know yet who may do what; try again")

    def _use(self, credential: str, caller: Principal, peer: str, now: float) -> None:
        if credential not in self._used:
            if len(self._used) >= REMEMBERED_MAX:
                self._used.clear()
            self.audit.note(FIRST_USE, caller=str(caller), credential=caller.credential, peer=peer)
        self._used[credential] = caller, now

    def expiries(self, now: float) -> dict[tuple[str, str], Expiry]:
        """Return the expiries of this node and its authority, and each recent user's most urgent one, by kind and user."""
        found = {(kind, ""): expiry for kind, expiry in self.tls.expiries(now).items()} if self.tls else {}
        for caller, used in self._used.values():
            if caller.kind != "user" or now >= used + IN_USE_S:
                continue
            # A short-lived certificate that was replaced in time becomes due while it is still remembered here.
            if most_urgent(caller.expiries, now).urgency(now) and not most_urgent(
                caller.expiries, used
            ).urgency(used):
                continue
            whose = "token" if caller.token else "user", caller.name
            found[whose] = most_urgent([found.get(whose, caller.expiries[0]), *caller.expiries], now)
        return found
