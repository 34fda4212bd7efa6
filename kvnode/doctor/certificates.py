"""The node's certificates: whether they fit, who can read them, and how long they last."""

from __future__ import annotations

import os
import time

from kvcommon.credential_expiry import Urgency
from kvcommon.credentials import AUTHORITIES, CERTIFICATE, KEY, PLAIN, Credentials
from kvcommon.errors import InvalidArgument
from kvcommon.x509 import GRPCIO_ISSUER_KEY_TYPES, GRPCIO_KEY_TYPES, describe_certificates, issuer_key_types
from kvnode.config.settings import Config, ConfigError, Security
from kvnode.doctor.finding import Finding, ok, problem, warning
from kvnode.doctor.target import Target, as_user
from kvnode.security.tls import Tls, peer_credentials

NAME = "certificates"


def credentials_of(config: Config) -> Credentials:
    """With which the node calls its peers, as far as they can be read."""
    security = config.security
    try:
        credentials = (
            Credentials.read(security.credentials)
            if security.credentials and security.plain != "use"
            else PLAIN
        )
        credentials.check_transport(config.node.transport)
    except InvalidArgument:
        return PLAIN
    return peer_credentials(credentials, security) if credentials.ca_certs else PLAIN


def check_certificates(subject: Target) -> list[Finding]:
    """Nothing where it has none. Forks where the service's user is somebody else: no threads yet."""
    config = subject.config
    directory = subject.config.security.credentials
    if not directory:
        return []
    try:
        tls = Tls(config)
    except ConfigError as error:
        found, _, advice = error.problems[0].partition(". For ")
        return [
            problem(
                NAME,
                found,
                f"For {advice}" if advice else "Copy the node's directory of kvctl cert there, whole",
            )
        ]
    findings = []
    now = time.time()
    for whose, expiry in tls.expiries(now).items():
        found = f"that of the {whose} {expiry.describe(now)}"
        urgency = expiry.urgency(now)
        judge = problem if urgency is Urgency.CRITICAL else warning
        findings.append(judge(NAME, found, f"Run: {tls.cure(whose)}") if urgency else ok(NAME, found))
    findings += _check_trust(tls, config.security)
    findings += _check_key_types(tls.credentials)
    files = [
        path
        for name in (AUTHORITIES, CERTIFICATE, KEY)
        if os.path.exists(path := os.path.join(directory, name))
    ]
    cure = f"As root: chgrp -R {subject.user} {directory} && chmod -R u=rwX,g=rX,o= {directory}"
    if (
        as_user(subject.uid, lambda: "yes" if all(os.access(file, os.R_OK) for file in files) else "no")
        == "no"
    ):
        findings.append(
            problem(NAME, f"{directory} cannot be read by {subject.user}, whom the node runs as", cure)
        )
    elif os.stat(files[-1]).st_mode & 0o004:
        findings.append(warning(NAME, f"the mode of {files[-1]} lets everybody read it", cure))
    if config.security.plain != "refuse":
        found = f"security.plain is {config.security.plain!r}: whoever calls without TLS may do everything"
        findings.append(warning(NAME, found, "Go on to 'refuse', as docs/security.md says"))
    return findings


def _check_trust(tls: Tls, security: Security) -> list[Finding]:
    """Warn if ca.crt or the settings let in more than this cluster's own certificates."""
    findings = []
    issuer = tls.issuers[0]
    if above := [one for one in tls.authorities if one not in tls.issuers]:
        found = f"{AUTHORITIES} contains {above[0].subject!r}, which may also vouch for other clusters: "
        if security.trust_domain:
            found += f"every authority below it can issue certificates for the trust domain {security.trust_domain}"
        else:
            found += "this node refuses their certificates, but a client that trusts only it cannot tell their nodes from ours"
        findings.append(
            warning(
                NAME, found, f"Give nodes and clients a {AUTHORITIES} with {issuer.subject!r} in its place"
            )
        )
    siblings = [
        one for one in tls.issuers[1:] if not one.is_issued_by(one) and not tls.path[0].is_issued_by(one)
    ]
    if siblings := [one for one in siblings if one.expires > time.time()]:
        found = f"{AUTHORITIES} contains another intermediate authority, {siblings[0].subject!r}, whose certificates count here"
        findings.append(
            warning(NAME, found, "Remove it, unless it issues certificates for this cluster only")
        )
    roots = [one for one in tls.issuers[1:] if one.is_issued_by(one)]
    if roots and not above and not issuer.is_issued_by(issuer):
        found = f"{AUTHORITIES} contains the root {roots[0].subject!r} beside an intermediate, and its certificates count here"
        findings.append(
            warning(NAME, found, "Remove it, unless the cluster is changing from or to that authority")
        )
    if security.trust_domain and not security.trust_domain_required:
        found = "security.trust_domain_required is false: certificates that name no trust domain still count"
        findings.append(
            warning(NAME, found, f"Remove that setting when all certificates name {security.trust_domain}")
        )
    elif not security.trust_domain and (named := tls.path[0].trust_domains):
        found = f"{CERTIFICATE} names the trust domain {named[0]}, but certificates that name none also count"
        findings.append(warning(NAME, found, f'Set security.trust_domain = "{named[0]}"'))
    return findings


def _check_key_types(own: Credentials) -> list[Finding]:
    key_type = describe_certificates(own.cert_chain)[0].key_type
    if key_type not in GRPCIO_KEY_TYPES:
        found = f"{CERTIFICATE} has a key of type {key_type}"
    elif unsupported := set(issuer_key_types(own.cert_chain, own.ca_certs)) - set(GRPCIO_ISSUER_KEY_TYPES):
        found = f"the authority of {CERTIFICATE} has a key of type {min(unsupported)}"
    else:
        return []
    found += ": clients and nodes that use grpcio cannot connect to this node"
    return [warning(NAME, found, "If there are any, replace that key by one of type ECDSA P-256")]
