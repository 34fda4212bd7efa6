"""Checks the node's TLS certificates: validity, expiry, trusted CAs, key types and file permissions."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

from kvcommon.credential_expiry import Urgency
from kvcommon.credentials import CA_CERTS_FILE, CERTIFICATE, KEY, NO_CREDENTIALS, Credentials
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import GRPCIO_ISSUER_KEY_TYPES, GRPCIO_KEY_TYPES, describe_certificates, issuer_key_types
from kvnode.config.settings import Config, ConfigError, Security
from kvnode.doctor.finding import Finding, ok, problem, warning
from kvnode.doctor.target import Target, as_user
from kvnode.security.port_tls import PortTls
from kvnode.security.tls import CERTIFICATE_LABELS, Tls, peer_credentials

NAME = "certificates"


def credentials_of(config: Config) -> Credentials:
    """Return the credentials with which the node calls its peers, or plaintext if they cannot be read."""
    security = config.security
    if not security.credentials or security.tls_mode == "allow":
        return NO_CREDENTIALS
    try:
        credentials = Credentials.read(security.credentials)
        credentials.check_transport(config.node.transport)
    except InvalidArgument:
        return NO_CREDENTIALS
    return peer_credentials(credentials, security) if credentials.ca_certs else NO_CREDENTIALS


def check_certificates(target: Target) -> list[Finding]:
    """Check the certificates, if TLS is configured. This may fork, so call it before starting threads."""
    findings = _check_node(target)
    for keyspace in target.config.etcd.cert_file:
        findings += _check_port(target, keyspace)
    return findings


def _check_port(target: Target, keyspace: str) -> Iterator[Finding]:
    """Check the own certificate and the client CA of a keyspace's port."""
    config = target.config
    try:
        port = PortTls(config.etcd, keyspace)
    except ConfigError as error:
        yield problem(NAME, error.problems[0], "Give the port the same PEM files as etcd had")
        return
    now = time.time()
    for urgency, found, file in port.describe_expiries(now):
        report = problem if urgency is Urgency.CRITICAL else warning
        yield report(NAME, found, f"Replace {file}") if urgency else ok(NAME, found)
    if now < port.certificate.begins:
        found = f"the port certificate of keyspace {keyspace} is not yet valid"
        yield problem(NAME, found, "Check the clocks of this host and of the CA")
    host = config.etcd_address(keyspace).rpartition(":")[0].strip("[]").lower()
    names = {str(name.value).lower() for name in port.certificate.names}
    if not names & {host, f"*.{host.partition('.')[2]}"}:
        found = (
            f"the port certificate of keyspace {keyspace} lacks the name {host}, which the node advertises"
        )
        yield warning(NAME, found, f"Add that name, or set etcd.advertise.{keyspace} to one that it has")
    if port.access != "anyone" and not config.security.credentials:
        found = f"every process of this host can use keyspace {keyspace} through {config.node.listen}"
        yield warning(NAME, found, "Set security.credentials (kvctl cert new)")
    tables = config.etcd.client_ca_file, config.etcd.cert_file, config.etcd.key_file
    files = [table[keyspace] for table in tables if keyspace in table]
    advice = f"As root: chgrp {target.user} {' '.join(files)} && chmod o=,g+r {' '.join(files)}"
    yield from _check_permissions(target, f"a file of the port of keyspace {keyspace}", files, advice)


def _check_node(target: Target) -> list[Finding]:
    config = target.config
    directory = config.security.credentials
    if not directory:
        return []
    try:
        tls = Tls(config)
    except ConfigError as error:
        found, _, repair = error.problems[0].partition(". For ")
        copy = "Copy the node's whole directory from `kvctl cert` to that path"
        return [problem(NAME, found, f"For {repair}" if repair else copy)]
    findings = []
    now = time.time()
    for kind, expiry in tls.expiries(now).items():
        found = f"{CERTIFICATE_LABELS[kind]} {expiry.describe(now)}"
        urgency = expiry.urgency(now)
        report = problem if urgency is Urgency.CRITICAL else warning
        findings.append(
            report(NAME, found, f"Run: {tls.renew_command(kind)}") if urgency else ok(NAME, found)
        )
    findings += _check_trust(tls, config.security)
    findings += _check_key_types(tls.credentials)
    paths = [os.path.join(directory, name) for name in (CA_CERTS_FILE, CERTIFICATE, KEY)]
    advice = f"As root: chgrp -R {target.user} {directory} && chmod -R u=rwX,g=rX,o= {directory}"
    findings += _check_permissions(target, directory, list(filter(os.path.exists, paths)), advice)
    if config.security.tls_mode != "require":
        found = f"security.tls_mode is {config.security.tls_mode!r}: clients without TLS have full access"
        findings.append(warning(NAME, found, "Complete the migration to 'require' (see docs/security.md)"))
    return findings


def _check_permissions(target: Target, subject: str, files: list[str], advice: str) -> Iterator[Finding]:
    """Check that the service user can read the files, and that others cannot read the last, the key."""
    can_read = as_user(target.uid, lambda: "yes" if all(os.access(file, os.R_OK) for file in files) else "no")
    if can_read == "no":
        found = f"{subject} cannot be read by {target.user}, the user that the node runs as"
        yield problem(NAME, found, advice)
    elif os.stat(files[-1]).st_mode & 0o004:
        yield warning(NAME, f"{files[-1]} is readable by all users", advice)


def _check_trust(tls: Tls, security: Security) -> Iterator[Finding]:
    """Warn if ca.crt or the settings accept more than this cluster's own certificates."""
    issuer = tls.issuers[0]
    if above := [ca for ca in tls.authorities if ca not in tls.issuers]:
        found = f"{CA_CERTS_FILE} contains {above[0].subject!r}, which may also sign for other clusters: "
        if security.trust_domain:
            found += f"every CA below it can issue certificates for the trust domain {security.trust_domain}"
        else:
            found += (
                "this node rejects their certificates, but a client that trusts only that CA cannot tell "
                "their nodes from this cluster's"
            )
        advice = f"Replace it with {issuer.subject!r} in the {CA_CERTS_FILE} of all nodes and clients"
        yield warning(NAME, found, advice)
    siblings = [ca for ca in tls.issuers[1:] if not ca.is_issued_by(ca) and not tls.path[0].is_issued_by(ca)]
    if siblings := [ca for ca in siblings if ca.expires > time.time()]:
        found = (
            f"{CA_CERTS_FILE} contains another intermediate CA, {siblings[0].subject!r}, whose certificates "
            "this node accepts"
        )
        yield warning(NAME, found, "Remove it, unless it issues certificates for this cluster only")
    roots = [ca for ca in tls.issuers[1:] if ca.is_issued_by(ca)]
    if roots and not above and not issuer.is_issued_by(issuer):
        found = (
            f"{CA_CERTS_FILE} contains the root CA {roots[0].subject!r} in addition to an intermediate CA, "
            "and this node accepts its certificates"
        )
        yield warning(NAME, found, "Remove it, unless the cluster is migrating from or to that CA")
    if security.trust_domain and not security.trust_domain_required:
        found = (
            "security.trust_domain_required is false: certificates without a trust domain are still accepted"
        )
        yield warning(NAME, found, f"Remove that setting when all certificates name {security.trust_domain}")
    elif not security.trust_domain and (named := tls.path[0].trust_domains):
        found = (
            f"{CERTIFICATE} names the trust domain {named[0]}, but certificates without a trust domain are "
            "also accepted"
        )
        yield warning(NAME, found, f'Set security.trust_domain = "{named[0]}"')


def _check_key_types(own: Credentials) -> list[Finding]:
    key_type = describe_certificates(own.cert_chain)[0].key_type
    if key_type not in GRPCIO_KEY_TYPES:
        found = f"{CERTIFICATE} has a key of type {key_type}"
    elif unsupported := set(issuer_key_types(own.cert_chain, own.ca_certs)) - set(GRPCIO_ISSUER_KEY_TYPES):
        found = f"the CA of {CERTIFICATE} has a key of type {min(unsupported)}"
    else:
        return []
    found += ": clients and nodes that use grpcio cannot connect to this node"
    return [warning(NAME, found, "If you use grpcio, replace that key with an ECDSA P-256 key")]
