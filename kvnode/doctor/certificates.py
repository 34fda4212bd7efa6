"""The node's certificates: whether they fit, who can read them, and how long they last."""

from __future__ import annotations

import os
import time

from kvclient.credentials import AUTHORITIES, CERTIFICATE, KEY, PLAIN, Credentials
from kvclient.errors import InvalidArgument
from kvclient.x509 import GRPCIO_ISSUER_KEY_TYPES, GRPCIO_KEY_TYPES, describe_certificates, issuer_key_types
from kvnode.config.settings import Config, ConfigError
from kvnode.doctor.finding import Finding, ok, problem, warning
from kvnode.doctor.subject import Subject, as_user
from kvnode.security.tls import Tls

NAME = "certificates"
WARNING_DAYS, PROBLEM_DAYS = 30, 7


def credentials_of(config: Config) -> Credentials:
    """With which the node calls its peers, as far as they can be read."""
    security = config.security
    try:
        credentials = Credentials.read(security.credentials) if security.credentials and security.plain != "use" else PLAIN
        credentials.check_transport(config.node.transport)
    except InvalidArgument:
        return PLAIN
    return credentials


def check_certificates(subject: Subject) -> list[Finding]:
    """Nothing where it has none. Forks where the service's user is somebody else: no threads yet."""
    config, directory = subject.config, subject.config.security.credentials
    if not directory:
        return []
    try:
        tls = Tls(config)
    except ConfigError as error:
        found, _, advice = error.problems[0].partition(". For ")
        return [problem(NAME, found, f"For {advice}" if advice else "Copy the node's directory of kvctl cert there, whole")]
    findings = []
    cures = {"node": f"renew {config.cluster.id} {config.node.name}", "authority": f"rotate {config.cluster.id} trust"}
    for whose, expires in tls.expires.items():
        days = (expires - time.time()) / 86_400
        found, judge = f"that of the {whose} ends in {days:.0f} days", problem if days < PROBLEM_DAYS else warning
        findings.append(ok(NAME, found) if days >= WARNING_DAYS else judge(NAME, found, f"Run: kvctl cert {cures[whose]}"))
    findings += _check_key_types(tls.credentials)
    files = [path for name in (AUTHORITIES, CERTIFICATE, KEY) if os.path.exists(path := os.path.join(directory, name))]
    cure = f"As root: chgrp -R {subject.user} {directory} && chmod -R u=rwX,g=rX,o= {directory}"
    if as_user(subject.uid, lambda: "yes" if all(os.access(file, os.R_OK) for file in files) else "no") == "no":
        findings.append(problem(NAME, f"{directory} cannot be read by {subject.user}, whom the node runs as", cure))
    elif os.stat(files[-1]).st_mode & 0o004:
        findings.append(warning(NAME, f"the mode of {files[-1]} lets everybody read it", cure))
    if config.security.plain != "refuse":
        found = f"security.plain is {config.security.plain!r}: whoever calls without TLS may do everything"
        findings.append(warning(NAME, found, "Go on to 'refuse', as docs/security.md says"))
    return findings


def _check_key_types(own: Credentials) -> list[Finding]:
    key_type = describe_certificates(own.certificate)[0].key_type
    if key_type not in GRPCIO_KEY_TYPES:
        found = f"{CERTIFICATE} has a key of type {key_type}"
    elif unsupported := set(issuer_key_types(own.certificate, own.authorities)) - set(GRPCIO_ISSUER_KEY_TYPES):
        found = f"the authority of {CERTIFICATE} has a key of type {min(unsupported)}"
    else:
        return []
    found += ": clients and nodes that use grpcio cannot connect to this node"
    return [warning(NAME, found, "If there are any, replace that key by one of type ECDSA P-256")]
