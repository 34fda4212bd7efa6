"""Finds what would not work after a migration. It only reads from etcd and from the kvnode cluster.

Invariant: unless the operator allows it, a migration never admits a client that etcd rejects for lack of a
password or certificate. What cannot be determined counts as protected in etcd, and as open in kvnode.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Literal
from urllib.parse import urlsplit

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.cluster_pb2 import StatusResponse
from kvapi.v1.keyspaces_pb2 import KEYSPACE_STATE_FOLLOWING
from kvclient._requests import KEY_SIZE_BYTES_MAX
from kvcommon.hashing import shard_of
from kvcommon.key_text import quote_key
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING, TXN_OPERATIONS_CEILING, prefix_of
from kvctl.cli.errors import CliError, ExitCode, successes
from kvctl.cli.format import count_text, size_text
from kvctl.migration.etcd_cluster import EtcdCluster
from kvctl.migration.follower import refused
from kvctl.migration.users import CopiedRules, copy_rules, list_rules, read_rules
from kvctl.remote.admin import Admin
from kvctl.remote.keyspaces import KeyspaceClient

LEASES_MAX = 1_600_000
USERS_MAX = 1_000
RULES_SIZE_BYTES_MAX = 256 * 1024
"""The three limits above are those of the nodes."""
KEY_OVERHEAD_BYTES = 100
"""The approximate space that a node needs for a key in addition to its name and value."""
LISTED_KEYS_MAX = 100
GRPC_OVERHEAD_BYTES = 512 * 1024
"""etcd accepts gRPC messages that exceed its --max-request-bytes by this much."""
HANDSHAKE_TIMEOUT_S = 3.0
STATUS_ATTEMPTS_MAX = 2
"""A reset connection must not make a node count as down."""
SILENT_REMEDY = "start the node, or add an address that leads to it to --endpoints"


@dataclass(frozen=True)
class Finding:
    """One thing that would not work. An error blocks the migration, and a note applies to every one."""

    level: Literal["error", "warning", "note"]
    subject: str
    problem: str
    remedy: str


NOTES = (
    Finding(
        "note",
        "api",
        "a keyspace cannot take snapshots or change members, users and roles through etcd's API",
        "use kvctl backup, node, user and role in your jobs",
    ),
    Finding("note", "api", "a keyspace has no v2 API and no /metrics", "read the nodes' own metrics"),
)


@dataclass(frozen=True)
class Protection:
    """What etcd demands from its clients."""

    has_tls: bool
    has_users: bool
    requires_certificate: bool


def protection_of(source: EtcdCluster) -> Protection:
    """Find out how etcd protects its data."""
    has_users = _has_users(source)
    if not source.has_tls:
        # kvctl may be using a local plaintext listener, while the applications need certificates.
        listed = source.call("Cluster/MemberList", pb.EtcdMemberListRequest(), pb.EtcdMemberListResponse)
        has_tls = any(url.startswith("https:") for member in listed.members for url in member.clientURLs)
        return Protection(has_tls, has_users, has_tls)
    if source.access.certificate is not None:
        with source.connect_again(replace(source.access, certificate=None, key=None)) as anonymous:
            try:
                _has_users(anonymous)
            except CliError:
                return Protection(True, has_users, True)
    return Protection(True, has_users, False)


def _has_users(source: EtcdCluster) -> bool:
    """Try to log in without a name, because etcd 3.4 has no `AuthStatus`."""
    try:
        source.call("Auth/Authenticate", pb.EtcdAuthenticateRequest(), pb.EtcdAuthenticateResponse)
    except CliError as error:
        if error.code is ExitCode.UNAVAILABLE:
            raise
        return "authentication is not enabled" not in error.message
    return True


def _ignores_common_names(source: EtcdCluster) -> bool:
    """Return False if etcd takes the user from a client certificate, which needs --client-cert-auth."""
    with source.connect_again(replace(source.access, user="")) as without_login:
        try:
            without_login.revision()
        except CliError as error:
            if error.code is ExitCode.UNAVAILABLE:
                raise
            return "permission denied" not in error.message
    return False


def _statuses(keyspace: KeyspaceClient) -> tuple[dict[str, StatusResponse], list[str]]:
    """Return the status of each node that responds, and the names of the others."""
    nodes: dict[str, StatusResponse] = {}
    for _ in range(STATUS_ATTEMPTS_MAX):
        statuses = {member.name: status for member, status in keyspace.call_admin(Admin.statuses).items()}
        nodes = dict(sorted((nodes | successes(statuses)).items()))
        if not (silent := sorted(statuses.keys() - nodes.keys())):
            break
    return nodes, silent


class Check:
    """Compares one etcd cluster with the kvnode cluster that is to replace it."""

    def __init__(
        self, source: EtcdCluster, keyspace: KeyspaceClient, show: Callable[[str], None], *, allow_open: bool
    ) -> None:
        self._source = source
        self._keyspace = keyspace
        self._name = keyspace.name
        self._show = show
        self._allow_open = allow_open
        self._revision = source.revision()
        self._protection = protection_of(source)
        self._rules = read_rules(source, keyspace.name) if self._protection.has_users else CopiedRules()
        self._ignores_common_names = self._protection.has_users and _ignores_common_names(source)
        self._status = keyspace.find()
        self._shard = shard_of(prefix_of(self._name), len(keyspace.call_admin(Admin.topology).shards))
        self._current_rules = list_rules(keyspace)
        self._nodes, self._silent = _statuses(keyspace)
        self._serving = {name: node for name, node in self._nodes.items() if self._name in node.etcd_ports}

    def findings(self, *, reads_keys: bool) -> list[Finding]:
        """Return the findings, with the errors first."""
        found = [*self._state(), *self._ports(), *self._openness(), *self._credentials(), *self._users()]
        found += [*self._limits(), *(self._keys() if reads_keys else ()), *NOTES]
        return sorted(found, key=lambda finding: ("error", "warning", "note").index(finding.level))

    def prepare(self, report: Callable[[str], None]) -> None:
        """Raise `CliError` if an error blocks the migration. Otherwise copy the users and roles."""
        # After the initial copy, the keyspace itself refuses a change that is too large.
        findings = self.findings(reads_keys=self._status is None or self._status.info.compacted <= 0)
        if errors := [finding for finding in findings if finding.level == "error"]:
            more = f"; kvctl etcd check lists {len(errors) - 1} more" if errors[1:] else ""
            raise refused(errors[0].problem, errors[0].remedy + more)
        for finding in findings:
            if finding.level == "warning":
                report(f"warning: {finding.problem}; {finding.remedy}")
        if self._protection.has_users:
            copy_rules(self._keyspace, self._rules, report)

    def urls(self) -> list[str]:
        """Return the URLs of the keyspace's ports."""
        return [self._url(node) for node in self._serving.values()]

    def _url(self, node: StatusResponse) -> str:
        port = node.etcd_ports[self._name]
        return (
            f"{'https' if port.access or node.HasField('certificate_expires_s') else 'http'}://{port.address}"
        )

    def _state(self) -> Iterator[Finding]:
        if self._status is not None and self._status.info.state != KEYSPACE_STATE_FOLLOWING:
            yield Finding(
                "error",
                "keyspace",
                f"keyspace {self._name} exists, and does not follow etcd",
                "if you have promoted it, the migration is complete; otherwise drop it, or use another name",
            )
        alarms = self._source.call("Maintenance/Alarm", pb.EtcdAlarmRequest(), pb.EtcdAlarmResponse).alarms
        if any(each.alarm == each.CORRUPT for each in alarms):
            yield Finding("error", "etcd", "etcd reports that its data is corrupt", "repair etcd first")

    def _ports(self) -> Iterator[Finding]:
        remedy = f"set etcd.listen.{self._name}, and restart the nodes one at a time"
        if not self._serving:
            yield Finding("error", "port", f"no node has a port for keyspace {self._name}", remedy)
        elif without := sorted(self._nodes.keys() - self._serving.keys()):
            yield Finding("warning", "port", f"the keyspace has no port on {', '.join(without)}", remedy)
        if self._silent:
            yield Finding("warning", "port", f"{', '.join(self._silent)} did not respond", SILENT_REMEDY)

    def _openness(self) -> Iterator[Finding]:
        etcd = self._protection
        if not (etcd.has_users or etcd.requires_certificate):
            return
        gaps: dict[tuple[str, str], list[str]] = {}
        for name in self._silent:
            gaps.setdefault(("did not respond, and may accept any client", SILENT_REMEDY), []).append(name)
        for name, node in self._nodes.items():
            if gap := self._gap(node):
                gaps.setdefault(gap, []).append(name)
        demand = "authenticates its users" if etcd.has_users else "requires client certificates"
        for (problem, remedy), names in gaps.items():
            text = f"etcd {demand}, but kvnode {problem} (on {', '.join(names)})"
            if self._allow_open:
                yield Finding("warning", "authentication", text, remedy)
            else:
                yield Finding("error", "authentication", text, f"{remedy}, or pass --allow-open")
        for name in self._native_users():
            text = f"kvnode's user {name} has a role that includes keys of keyspace {self._name}"
            yield Finding("warning", "authentication", text, "narrow the role unless that is intended")

    def _gap(self, node: StatusResponse) -> tuple[str, str] | None:
        """Return how a node admits clients that etcd rejects, and the remedy."""
        etcd = self._protection
        name = self._name
        if node.accepts_anonymous:
            return (
                "serves all keys without a password or certificate on its own port",
                "turn on TLS in kvnode",
            )
        if name not in node.etcd_ports:
            return None
        port = node.etcd_ports[name]
        if port.access == "anyone":
            return "admits anyone to the keyspace", f"change etcd.access.{name}"
        if etcd.has_users and port.access == "any-certificate":
            return "lets any certificate do everything in the keyspace", f'set etcd.access.{name} to "users"'
        if etcd.has_users and etcd.requires_certificate and not port.requires_certificate:
            return "accepts a password without a client certificate", f"set etcd.client_ca_file.{name}"
        if port.requires_certificate and self._ignores_common_names:
            return (
                "accepts a certificate's common name in place of a password",
                "if etcd has --client-cert-auth and does the same, pass a --from-cert with a common name",
            )
        return None

    def _native_users(self) -> list[str]:
        """Return the cluster's own users who can read keys of the keyspace, apart from its admins."""
        rules = self._current_rules
        own = prefix_of(self._name)
        reaching = {
            role.name
            for role in rules.roles
            if not role.admin
            and any(own.startswith(prefix) or prefix.startswith(own) for prefix in (*role.read, *role.write))
        }
        return [
            user.name for user in rules.users if "/" not in user.name and reaching.intersection(user.roles)
        ]

    def _credentials(self) -> Iterator[Finding]:
        """Report why clients that work with etcd would be rejected."""
        found: dict[tuple[str, str], list[str]] = {}
        for name, node in self._serving.items():
            for problem in self._obstacles(node):
                found.setdefault(problem, []).append(name)
        for (text, remedy), names in found.items():
            yield Finding("warning", "credentials", f"{text} (on {', '.join(names)})", remedy)

    def _obstacles(self, node: StatusResponse) -> Iterator[tuple[str, str]]:
        etcd = self._protection
        name = self._name
        port = node.etcd_ports[name]
        url = self._url(node)
        has_tls = url.startswith("https:")
        if etcd.has_tls and not has_tls:
            yield "etcd uses TLS, but the keyspace's port does not", f"set etcd.cert_file.{name}"
        elif not etcd.has_tls and (port.access or not node.accepts_anonymous):
            yield "the keyspace's port requires TLS, but etcd does not", "configure TLS in the clients"
        elif self._source.has_tls and (failure := self._handshake_failure(url)):
            yield f"a TLS connection to {url} fails: {failure}", f"check etcd.cert_file.{name}"
        if etcd.requires_certificate and has_tls and not port.requires_certificate:
            yield "the port does not know the CA of etcd's clients", f"set etcd.client_ca_file.{name}"
        if port.requires_certificate and not etcd.requires_certificate:
            yield "the port requires client certificates, but etcd does not", "give the clients certificates"
        rules = self._current_rules
        has_users = name in rules.closed_keyspaces or any(u.name.startswith(f"{name}/") for u in rules.users)
        admits_users = port.access == "users" if port.access else has_users or not node.accepts_anonymous
        if admits_users and not etcd.has_users:
            yield "the port admits only users, but etcd has none", f"create users, or set etcd.access.{name}"

    def _handshake_failure(self, url: str) -> str:
        """Connect with the files that work with etcd, and return the error, or "" if there is none."""
        access = self._source.access
        target = urlsplit(url)
        try:
            context = ssl.create_default_context(cafile=access.ca)
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # etcd's clients are not that strict.
            if access.certificate is not None:
                context.load_cert_chain(access.certificate, access.key)
            with socket.create_connection((target.hostname, target.port or 0), HANDSHAKE_TIMEOUT_S) as plain:
                context.wrap_socket(plain, server_hostname=target.hostname).close()
        except OSError as error:
            return getattr(error, "verify_message", "") or str(error)
        return ""

    def _users(self) -> Iterator[Finding]:
        rules = self._rules
        if not self._protection.has_users:
            return
        for text in rules.left_out:
            remedy = (
                "it is not copied, so use prefixes with read or readwrite in etcd, or add a role in kvnode"
            )
            yield Finding("warning", "permission", text, remedy)
        current = self._current_rules
        users = {user.name: user for user in (*rules.users, *current.users)}
        roles = {role.name: role for role in (*current.roles, *rules.roles)}
        size_bytes = sum(each.ByteSize() for each in (*users.values(), *roles.values(), *current.tokens))
        if len(users) > USERS_MAX or size_bytes > RULES_SIZE_BYTES_MAX:
            yield Finding(
                "error",
                "users",
                f"the cluster would have {len(users):,} users and {size_text(size_bytes)} of rules, but "
                f"the limits are {USERS_MAX:,} and {size_text(RULES_SIZE_BYTES_MAX)}",
                "delete users or roles",
            )
        with_password = {token.user for token in current.tokens if token.from_password}
        for user in rules.users:
            if user.name not in with_password:
                yield Finding(
                    "warning",
                    "password",
                    f"user {user.name} has no password, because etcd does not reveal it",
                    f"if it needs one, run kvctl user password {user.name} once follow has started",
                )

    def _limits(self) -> Iterator[Finding]:
        if (leases := len(self._source.leases())) > LEASES_MAX:
            problem = f"etcd has {leases:,} leases, but a shard holds at most {LEASES_MAX:,}"
            yield Finding("error", "leases", problem, "let keys share leases")
        probes = {
            f"--max-txn-ops is above {TXN_OPERATIONS_CEILING:,}": [b"k"] * (TXN_OPERATIONS_CEILING + 1),
            f"--max-request-bytes is above {REQUEST_SIZE_BYTES_CEILING:,}": [
                bytes(REQUEST_SIZE_BYTES_CEILING + GRPC_OVERHEAD_BYTES)
            ],
        }
        for text, keys in probes.items():
            if self._accepts(keys):
                problem = f"etcd's {text}, which is the most that a keyspace allows"
                yield Finding("warning", "limit", problem, "make sure that no client needs more")

    def _accepts(self, keys: list[bytes]) -> bool:
        """Return False if a transaction that names these keys exceeds a limit of etcd. It reads nothing."""
        request = pb.EtcdTxnRequest(failure=[{"request_range": {"key": key}} for key in keys])
        try:
            self._source.call("KV/Txn", request, pb.EtcdTxnResponse)
        except CliError as error:
            if any(text in error.message for text in ("too many operations", "larger than max")):
                return False
            raise
        return True

    def _keys(self) -> Iterator[Finding]:
        key_size_max = KEY_SIZE_BYTES_MAX - len(prefix_of(self._name))
        oversized = size_bytes = 0
        for number, item in enumerate(self._source.keys(self._revision)):
            if number % 1_000 == 0:
                self._show(f"Checking revision {self._revision} … {number:,} keys")
            key_size, value_size = len(item.key), len(item.value)
            size_bytes += key_size + value_size + KEY_OVERHEAD_BYTES
            if key_size > key_size_max:
                problem = f"is too long: it has {key_size:,} bytes, but the limit is {key_size_max:,}"
            elif value_size > REQUEST_SIZE_BYTES_CEILING:
                problem = f"has a value of {value_size:,} bytes; the limit is {REQUEST_SIZE_BYTES_CEILING:,}"
            else:
                continue
            oversized += 1
            if oversized <= LISTED_KEYS_MAX:
                yield Finding("error", "size", f"key {quote_key(item.key)} {problem}", "shorten or delete it")
        if oversized > LISTED_KEYS_MAX:
            problem = f"{count_text(oversized - LISTED_KEYS_MAX, 'further key')} exceed these limits"
            yield Finding("error", "size", problem, "shorten or delete them")
        yield from self._space(size_bytes - (self._status.info.size_bytes if self._status else 0))

    def _space(self, needed_bytes: int) -> Iterator[Finding]:
        for name, node in self._nodes.items():
            room_bytes = max(0, node.store_limit_bytes - node.store_used_bytes)
            if any(each.shard == self._shard for each in node.shards) and room_bytes < needed_bytes:
                problem = f"the keys need {size_text(needed_bytes)}, but {name} has {size_text(room_bytes)}"
                yield Finding("error", "space", problem, "give the node more space")
