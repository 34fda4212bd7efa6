"""Authenticates each call by its bearer token, or else by the connection's verified TLS certificate.

Every node authenticates calls by itself, using the access rules in its cluster map. There is no login state,
so a restart does not invalidate any client. Secrets, even incorrect ones, never appear in errors or logs.

Invariant 60: a password, a common name or a port's own client CA yields a principal only on a keyspace's
port, and that principal has no permission outside the keyspace.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from kvapi.v1.access_pb2 import AccessRules, AccessToken
from kvcommon.addresses import is_loopback
from kvcommon.credential_expiry import Expiry, Urgency, most_urgent
from kvcommon.credentials import TOKEN_FORM
from kvcommon.keyspaces import prefix_of
from kvcommon.member_names import node_of
from kvnode.config.settings import Security
from kvnode.errors import ErrorKind, Unauthenticated, Unavailable
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of
from kvnode.security.active_calls import ActiveCalls
from kvnode.security.audit import FIRST_USE, Audit
from kvnode.security.principal import ALL, ANONYMOUS, Permissions, Principal
from kvnode.security.rbac import (
    ADMIN,
    ETCD_NAME_SIZE_MAX,
    keyspace_of,
    keyspaces_with_users,
    password_of,
    permissions_of,
    user_of,
)

if TYPE_CHECKING:
    from kvcommon.certificates import Certificate
    from kvnode.security.port_tls import PortTls
    from kvnode.security.tls import Tls

Connection = Mapping[str, Sequence[bytes]]
CACHE_SIZE_MAX: Final = 10_000
CACHED_PEM_SIZE_BYTES_MAX: Final = 4_096
"""A larger certificate is cached by its hash, because a port's client CA can issue any number of them."""
SERIAL_DIGITS_MAX: Final = 40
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
        self.ports: dict[str, PortTls] = {}
        """The TLS configuration of each keyspace whose port has its own."""
        self.map = ClusterMap()
        self.rules = AccessRules()
        self.has_current_rules = False
        """True once the node has asked its peers for the current access rules.

        Until then, the rules on its disk may still contain a revoked token.
        """
        self.plaintext_calls = 0
        """The number of plaintext calls that were accepted although TLS is configured."""
        self._tokens: dict[str, AccessToken] = {}
        self._keyspaces_with_users: set[str] = set()
        self._principals: dict[tuple[str, str | bytes], Principal] = {}
        """The known callers, by the keyspace of the port and by their token or certificate."""
        self._holders: dict[tuple[str, bytes], Principal] = {}
        """The holders of certificates from the ports' own client CAs, regardless of any users."""
        self._last_used: dict[str, tuple[Principal, float]] = {}

    def configure(self, settings: Security, tls: Tls | None) -> None:
        """Apply new settings and certificates, from the next call on and also on open connections."""
        self.settings = settings
        self.tls = tls
        self._principals.clear()

    def configure_port(self, port: PortTls) -> None:
        """Apply the new certificates of a keyspace's port."""
        self.ports[port.keyspace] = port
        self._principals.clear()
        self._holders.clear()

    def apply_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Apply the rules of a newer map, also to the calls in flight."""
        has_new_rules = cluster_map.access.epoch != self.rules.epoch
        self.map = cluster_map
        self.rules = cluster_map.access
        self._tokens = {token.id: token for token in self.rules.tokens}
        self._keyspaces_with_users = keyspaces_with_users(self.rules)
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

    def tls_of(self, keyspace: str) -> Tls | PortTls | None:
        """Return the TLS configuration of a keyspace's port."""
        return self.ports.get(keyspace) or self.tls

    def has_users(self, keyspace: str) -> bool:
        """Return True if clients can log in on a keyspace's port."""
        if keyspace in self.ports:
            return self.ports[keyspace].access == "users"
        return self.tls is not None or keyspace in self._keyspaces_with_users

    def access_to(self, keyspace: str) -> str:
        """Return who may use a keyspace's port at present, as a value of the setting `etcd.access`."""
        if keyspace in self.ports:
            return self.ports[keyspace].access
        return "users" if self._requires_tls(keyspace) or keyspace in self._keyspaces_with_users else "anyone"

    def password_for(self, user: str, connection: Connection, peer: str) -> AccessToken | None:
        """Return the record with which to check the password of a keyspace's user, if it has one.

        This raises the errors of `authenticate` if no token would be accepted on the connection, so that such
        a client cannot try passwords.
        """
        self._check_connection(connection, keyspace_of(user), peer)
        self._require_current_rules()
        return password_of(self.rules, user)

    def authenticate(
        self, connection: Connection, metadata: Iterable[tuple[str, Any]], peer: str, keyspace: str = ""
    ) -> Principal:
        """Return the principal that makes a call.

        Args:
            connection: The call's gRPC `auth_context()`.
            metadata: The request headers.
            peer: The call's gRPC `peer()`.
            keyspace: The keyspace on whose port the call has arrived, or empty for the node's own port.

        Raises:
            Unauthenticated: The credentials are missing, unknown or expired.
            Unavailable: This node does not have the current access rules.
        """
        authorization = ""
        for key, value in metadata:
            if key == "authorization":
                authorization = value
        port = self.ports.get(keyspace)
        is_open = port is None and "kvt_" not in authorization and keyspace not in self._keyspaces_with_users
        if keyspace and is_open and (self.tls is None or _is_plaintext(connection)):
            self._require_current_rules()  # The keyspace may have got its first user while the node was down.
        if self.tls is None and is_open:
            return ANONYMOUS
        try:
            holder = self._check_connection(connection, keyspace, peer)
            if port is not None and port.access != "users":
                return holder or _with_whole_keyspace(keyspace, "", "no credentials", [])
            if _is_plaintext(connection):
                if is_open:
                    self.plaintext_calls += 1
                    self._record_use(peer.rpartition(":")[0], ANONYMOUS, peer, 0.0)
                    return ANONYMOUS
                self._check_plaintext_token(authorization, peer)
            pem = connection.get("x509_pem_cert", (b"",))[0]
            caller = self._principals.get((keyspace, authorization or _cache_key(pem)))
            caller = caller or self._look_up(keyspace, authorization, pem)
            return self._check_expiry(caller, peer)
        except Unauthenticated as error:
            if not authorization:  # etcd's clients would try to replace a token that they do not have.
                error.metadata.setdefault("kind", ErrorKind.NO_TOKEN.value)
            raise

    def _requires_tls(self, keyspace: str) -> bool:
        return keyspace in self.ports or (self.tls is not None and self.settings.tls_mode == "require")

    def _check_connection(self, connection: Connection, keyspace: str, peer: str) -> Principal | None:
        """Check what a port requires of every client. Return the holder of a required certificate."""
        if _is_plaintext(connection) and self._requires_tls(keyspace):
            raise Unauthenticated("this node requires TLS; connect with TLS and a certificate or a token")
        port = self.ports.get(keyspace)
        if port is None or not port.requires_certificate:
            return None
        pem = connection.get("x509_pem_cert", (b"",))[0]
        if not pem:
            raise Unauthenticated(
                f"this port requires a certificate from the CA in etcd.client_ca_file.{keyspace}",
                kind=ErrorKind.NO_TOKEN,
            )
        holder = self._holders.get((keyspace, _cache_key(pem)))
        if holder is None:
            if len(self._holders) >= CACHE_SIZE_MAX:
                self._holders.clear()
            certificate = _parse(pem)
            holder = self._holders[keyspace, _cache_key(pem)] = _with_whole_keyspace(
                keyspace,
                certificate.common_name[:ETCD_NAME_SIZE_MAX],
                _foreign_credential(certificate, keyspace),
                port.expiries_of(certificate),
            )
        return self._check_expiry(holder, peer)

    def _check_plaintext_token(self, authorization: str, peer: str) -> None:
        if "kvt_" not in authorization or is_loopback(unquote(peer.partition(":")[2])):
            return
        # etcd accepts passwords in plaintext, and the password's token is worth no more than the password.
        form = TOKEN_FORM.search(authorization)
        known = self._tokens.get(form[1]) if form else None
        if known is None or not known.from_password:
            raise Unauthenticated(
                "tokens are accepted only over TLS; revoke this token, because it was sent in plaintext"
            )

    def _check_expiry(self, caller: Principal, peer: str) -> Principal:
        now = self.wall_clock()
        if now >= caller.expires:
            advice = f"to replace it, run: kvctl cert renew CLUSTER {caller.name}"
            if caller.token:
                advice = f"to replace it, run: kvctl token new {caller.name}"
            elif keyspace_of(caller.name):
                advice = "get a new one from its CA"
            raise Unauthenticated(f"{caller.credential} of {caller} has expired; {advice}")
        self._record_use(caller.credential, caller, peer, now)
        return caller

    def _look_up(self, keyspace: str, authorization: str, pem: bytes) -> Principal:
        if not authorization and not pem:
            raise Unauthenticated("the call has neither a certificate nor a token", kind=ErrorKind.NO_USER)
        if len(self._principals) >= CACHE_SIZE_MAX:
            self._principals.clear()
        caller = self._by_token(authorization) if authorization else self._by_certificate(pem, keyspace)
        home = keyspace_of(caller.name)
        if home != keyspace and (home or keyspace in self.ports):
            where = f"the port of keyspace {home}" if home else "ports that have the node's certificate"
            raise Unauthenticated(f"{caller} can connect only to {where}")
        self._principals[keyspace, authorization or _cache_key(pem)] = caller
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

    def _by_certificate(self, pem: bytes, keyspace: str) -> Principal:
        certificate = _parse(pem)
        if keyspace in self.ports:
            return self._by_common_name(certificate, keyspace, self.ports[keyspace].expiries_of(certificate))
        name = certificate.name
        credential = f"certificate {certificate.parsed.serial_number:x}"
        tls = self.tls
        if tls is None:
            raise Unauthenticated("this node no longer uses TLS; reconnect without credentials")
        # A certificate with other names, such as a web server's, was not issued for a user.
        has_only_common_name = bool(keyspace) and not certificate.names
        if (name or has_only_common_name) and (reason := tls.rejection_reason(certificate)):
            holder = f" of {certificate.kind} {name}" if name else ""
            raise Unauthenticated(f"{credential}{holder} does not belong to this cluster: {reason}")
        expiries = tls.expiries_of(certificate)
        if has_only_common_name:
            return self._by_common_name(certificate, keyspace, expiries)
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

    def _by_common_name(self, certificate: Certificate, keyspace: str, expiries: list[Expiry]) -> Principal:
        """Return the keyspace's user of that name. The cluster's CA may also name a user of the cluster."""
        self._require_current_rules()
        common_name = certificate.common_name
        if not common_name or len(common_name) > ETCD_NAME_SIZE_MAX:
            raise Unauthenticated(
                "the certificate does not identify a user: it needs exactly one common name"
            )
        name = f"{keyspace}/{common_name}"
        # A name has only one meaning, or deleting the keyspace's user would promote its certificate.
        if keyspace not in self.ports and keyspace not in self._keyspaces_with_users:
            if common_name != ADMIN and "/" not in common_name and user_of(self.rules, common_name):
                name = common_name
        caller = self._user(name, _foreign_credential(certificate, keyspace), expiries, "")
        return replace(caller, permissions=caller.permissions.within(prefix_of(keyspace)))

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

    def expiry_warnings(self, now: float) -> dict[str, tuple[Urgency, str]]:
        """Return the expiry warning of each port with its own certificate, and under "" that of the node."""
        warnings = {keyspace: port.expiry_warning(now) for keyspace, port in self.ports.items()}
        if self.tls is not None:
            warnings[""] = self.tls.expiry_warning(now)
        return warnings

    def expiries(self, now: float) -> dict[tuple[str, str], Expiry]:
        """Return the expiries of this node's certificates, their CAs, and each recent user's most urgent
        credential.

        The keys are pairs of the kind of credential and the name of the user or the keyspace.
        """
        found = {(kind, ""): expiry for kind, expiry in self.tls.expiries(now).items()} if self.tls else {}
        for keyspace, port in self.ports.items():
            found.update({(kind, keyspace): expiry for kind, expiry in port.expiries().items()})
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


def _is_plaintext(connection: Connection) -> bool:
    return b"ssl" not in connection.get("transport_security_type", ())


def _cache_key(pem: bytes) -> bytes:
    return pem if len(pem) <= CACHED_PEM_SIZE_BYTES_MAX else hashlib.sha256(pem).digest()


def _parse(pem: bytes) -> Certificate:
    # Imported lazily, so that a node without TLS does not load `cryptography`.
    from kvcommon.certificates import read_certificates

    try:
        return read_certificates(pem)[0]
    except ValueError:
        raise Unauthenticated("the client certificate cannot be parsed") from None


def _foreign_credential(certificate: Certificate, keyspace: str) -> str:
    """Describe a certificate with its port, because another CA may reuse the serial number of an admin."""
    serial = f"{certificate.parsed.serial_number:x}"
    return f"certificate {serial[:SERIAL_DIGITS_MAX]} on the port of {keyspace}"


def _with_whole_keyspace(keyspace: str, name: str, credential: str, expiries: list[Expiry]) -> Principal:
    """Return the principal of a client on a port that has no users."""
    whole = (prefix_of(keyspace),)
    expires = min(expiries).expires_at if expiries else math.inf
    return Principal(
        "user",
        f"{keyspace}/{name}",
        Permissions(whole, whole),
        credential,
        expires,
        expiries=tuple(expiries),
        shared_name=f"{keyspace}/",
    )
