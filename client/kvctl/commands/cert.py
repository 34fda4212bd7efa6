"""The `kvctl cert` commands, which manage certificates in a local directory without contacting a cluster."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvcommon.interrupts import uninterrupted
from kvctl.cli.errors import check_name, usage
from kvctl.cli.options import SECURITY, Context, command, command_group, parse_endpoints
from kvctl.cli.output import Notice, Result
from kvctl.cli.table import Table
from kvctl.node_config import render_config

if TYPE_CHECKING:
    from kvctl.ca import CertificateAuthority

ClusterDir = Annotated[
    Path, typer.Argument(metavar="CLUSTER", help="Certificate directory. Its name is the cluster id.")
]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the node or user.")]
Hosts = Annotated[
    list[str] | None,
    typer.Option("--host", help="Additional host name or address of the node, for tools such as grpcurl."),
]
Days = Annotated[
    float,
    typer.Option(
        "--days",
        metavar="DAYS",
        min=0,
        max=3650,
        show_default=False,
        help="Lifetime of the certificate (default: one year).",
    ),
]
IssuerFile = Annotated[
    Path | None,
    typer.Option(
        "--issuer",
        metavar="FILE",
        exists=True,
        dir_okay=False,
        help="Sign with an existing CA: a PEM file with its certificate, issuer chain and key.",
    ),
]
TrustDomain = Annotated[
    str,
    typer.Option(
        "--trust-domain", metavar="NAME", help="Trust domain to include in these and all later certificates."
    ),
]
DISTRIBUTE_HINT = (
    "copy each directory to its node or user; running nodes and clients reload the files within two seconds"
)

group = command_group("cert", SECURITY, "Create and renew the certificates of nodes and users.")


class Step(StrEnum):
    """A step of a CA rotation."""

    TRUST = "trust"
    SIGN = "sign"
    RETIRE = "retire"


def _open(cluster_dir: Path) -> CertificateAuthority:
    from kvctl.ca import CertificateAuthority

    return CertificateAuthority(cluster_dir)


def _certificates_result(authority: CertificateAuthority, names: list[str] | None, *notes: str) -> Result:
    from kvcommon.credential_expiry import DAY_S, most_urgent

    now = time.time()
    rows: list[list[object]] = []
    data = []
    for name, kind, expiries in authority.expiries():
        if names and name not in names:
            continue
        earliest = min(expiries)
        left_s = int(earliest.expires_at - now)
        state = most_urgent(expiries, now).urgency(now).name.lower()
        directory = str(authority.directory / name)
        rows.append([name, kind, earliest.describe(now), state, directory])
        left = {"days_left": left_s // DAY_S, "seconds_left": left_s}
        data.append({"name": name, "kind": kind, **left, "state": state, "directory": directory})
    if authority.shortened:
        advice = f"rotate the CA before it expires: kvctl cert rotate {authority.directory} trust"
        notes = (
            f"shortened to the expiry of the CA's chain: {', '.join(authority.shortened)}; {advice}",
            *notes,
        )
    table = Table(["name", "kind", "validity", "state", "directory"], rows)
    return Result({"certificates": data, "shortened": authority.shortened}, [table, *map(Notice, notes)])


@command(group, "new")
def new(
    context: Context,
    cluster_dir: ClusterDir,
    nodes: Annotated[
        list[str], typer.Argument(metavar="NODE=HOST:PORT...", help="Name and listen address of each node.")
    ],
    hosts: Hosts = None,
    shards: Annotated[
        int | None,
        typer.Option(
            "--shards",
            min=1,
            max=1024,
            help="Number of shards (default: 1 for up to three nodes, and otherwise two per node).",
        ),
    ] = None,
    issuer: IssuerFile = None,
    trust_domain: TrustDomain = "",
) -> Result:
    """Create a CA, the user admin, and a certificate and configuration file for each node."""
    from kvcommon.addresses import is_loopback
    from kvctl.ca import CertificateAuthority, alternative_names

    cluster_id = cluster_dir.resolve().name
    members = dict[str, str]()
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", cluster_id):
        raise usage(
            f"{cluster_id!r} is not a valid cluster name",
            "for example: kvctl cert new orders n1=10.0.0.1:7401",
        )
    for name, _, address in sorted(node.partition("=") for node in nodes):
        if not address or name in members or address in members.values():
            raise usage(
                f"node {name} needs a unique name and a unique address",
                "for example: n1=10.0.0.1:7401 n2=10.0.0.2:7401",
            )
        members[name] = parse_endpoints(address, name)[0]
        alternative_names("node", name, hosts or ())
    # A cluster on loopback addresses runs on this machine only, so its files are used where they are written.
    home = cluster_dir.resolve() if all(map(is_loopback, members.values())) else None
    with uninterrupted(), _emptied_on_error(cluster_dir):
        authority = CertificateAuthority.create(cluster_dir, issuer, trust_domain)
        for name, address in members.items():
            authority.issue("node", name, [address.rpartition(":")[0], *(hosts or ())])
            config = render_config(
                name, cluster_id, shards or 0, members, has_tls=True, home=home, trust_domain=trust_domain
            )
            (cluster_dir / f"{name}.toml").write_text(config, "utf-8")
    first = next(iter(members))
    if home:
        start = (
            f"start each node on this machine, for example: kvnode run --config {cluster_dir / first}.toml"
        )
    else:
        start = (
            f"copy {first}.toml and {first}/ to /etc/kvnode on {first}'s host, "
            "readable by the group kvnode; repeat for each node"
        )
    return _certificates_result(
        authority,
        None,
        start,
        f"then: kvctl status --endpoints {members[first]} --credentials {cluster_dir / 'admin'}",
        f"keep {cluster_dir / 'authority'} off the nodes: its key grants full access to the cluster",
    )


@command(group, "node")
def node(
    context: Context, cluster_dir: ClusterDir, name: Name, hosts: Hosts = None, days: Days = 0
) -> Result:
    """Issue a certificate for an additional node."""
    authority = _open(cluster_dir)
    authority.issue("node", name, hosts or (), days)
    return _certificates_result(
        authority,
        [name],
        f"to add the node, run kvctl node add {name}=HOST:PORT --config {cluster_dir / name}.toml",
    )


@command(group, "user")
def user(context: Context, cluster_dir: ClusterDir, name: Name, days: Days = 0) -> Result:
    """Issue a certificate for a user."""
    authority = _open(cluster_dir)
    authority.issue("user", name, days=days)
    return _certificates_result(
        authority, [name], f"the certificate is accepted only if the user exists: kvctl user set {name} ROLE"
    )


@command(group, "renew")
def renew(
    context: Context,
    cluster_dir: ClusterDir,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="Nodes and users to renew (default: all).")
    ] = None,
    days: Days = 0,
    trust_domain: TrustDomain = "",
) -> Result:
    """Issue new certificates with new keys. The old certificates stay valid until they expire."""
    authority = _open(cluster_dir)
    issued = authority.issued
    for name in names or ():
        check_name("certificate", name, issued)
    if trust_domain:
        authority.set_trust_domain(trust_domain)
    for name in names or issued:
        authority.issue(issued[name].kind, name, days=days)
    return _certificates_result(authority, names, DISTRIBUTE_HINT)


@command(group, "rotate")
def rotate(
    context: Context,
    cluster_dir: ClusterDir,
    step: Annotated[Step, typer.Argument(help="Step to perform: first trust, then sign, then retire.")],
    issuer: IssuerFile = None,
) -> Result:
    """Replace the CA in three steps.

    trust adds the new CA to every ca.crt, sign reissues all certificates with it, and retire removes the old
    CA. Distribute the files to all nodes and clients after each step.
    """
    if issuer and step is not Step.TRUST:
        raise usage(
            f"--issuer does not apply to the step {step}",
            f"kvctl cert rotate {cluster_dir} trust --issuer {issuer}",
        )
    authority = _open(cluster_dir)
    with uninterrupted():
        if step is Step.TRUST:
            authority.trust(issuer)
        else:
            getattr(authority, step)()
    following = {Step.TRUST: Step.SIGN, Step.SIGN: Step.RETIRE}.get(step)
    then = (
        f"once all have the new files, run kvctl cert rotate {cluster_dir} {following}"
        if following
        else "after that, certificates from the old CA are rejected"
    )
    return _certificates_result(authority, None, DISTRIBUTE_HINT, then)


@command(group, "list", "ls")
def list_(context: Context, cluster_dir: ClusterDir) -> Result:
    """List the certificates in the directory and when they expire."""
    return _certificates_result(_open(cluster_dir), None)


@contextmanager
def _emptied_on_error(directory: Path) -> Iterator[None]:
    """Remove what the block added to `directory` if a write fails, so that the command can be repeated."""
    before = set(directory.glob("*"))
    try:
        yield
    except OSError:
        for path in set(directory.glob("*")) - before:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        raise
