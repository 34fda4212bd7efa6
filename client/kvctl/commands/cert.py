"""`kvctl cert new | node | user | renew | rotate | list`: certificates, in a directory. None of them talks to a cluster."""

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

from kvctl.cli.errors import check_name, usage
from kvctl.cli.interrupts import uninterrupted
from kvctl.cli.options import SECURITY, Context, app, command, parse_endpoints
from kvctl.cli.output import Notice, Result
from kvctl.cli.table import Table
from kvctl.node_config import config_of

if TYPE_CHECKING:
    from kvctl.ca import CertificateAuthority

Place = Annotated[
    Path, typer.Argument(metavar="CLUSTER", help="The directory of its certificates, named as the cluster.")
]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Who it is for.")]
Hosts = Annotated[
    list[str] | None, typer.Option("--host", help="Another name or address of a node, for tools as grpcurl.")
]
Days = Annotated[
    int,
    typer.Option("--days", min=0, max=3650, show_default=False, help="How long it lasts (default: a year)."),
]
IssuerFile = Annotated[
    Path | None,
    typer.Option(
        "--issuer",
        metavar="FILE",
        exists=True,
        dir_okay=False,
        help="Sign with an existing authority: a PEM file with its certificate, any issuers above it, and its key.",
    ),
]
TrustDomain = Annotated[
    str,
    typer.Option(
        "--trust-domain", metavar="NAME", help="Name this trust domain in these and all later certificates."
    ),
]
HAND_OUT = (
    "bring each directory to its holder; nodes and clients that run take new files within a second or two"
)

group = typer.Typer(no_args_is_help=True, help="Make and renew the certificates of nodes and users.")
app.add_typer(group, name="cert", rich_help_panel=SECURITY)


class Step(StrEnum):
    """Of a rotation."""

    TRUST = "trust"
    SIGN = "sign"
    RETIRE = "retire"


def _open(place: Path) -> CertificateAuthority:
    from kvctl.ca import CertificateAuthority

    return CertificateAuthority(place)


def _listed(authority: CertificateAuthority, names: list[str] | None, *notes: str) -> Result:
    from kvcommon.credential_expiry import DAY_S, most_urgent

    now = time.time()
    rows: list[list[object]] = []
    data = []
    for name, kind, expiries in authority.expiries():
        if names and name not in names:
            continue
        earliest = min(expiries)
        left_s = int(earliest.ends - now)
        state = most_urgent(expiries, now).urgency(now).name.lower()
        directory = str(authority.directory / name)
        rows.append([name, kind, earliest.describe(now), state, directory])
        left = {"days_left": left_s // DAY_S, "seconds_left": left_s}
        data.append({"name": name, "kind": kind, **left, "state": state, "directory": directory})
    if authority.shortened:
        cure = f"replace it in time: kvctl cert rotate {authority.directory} trust"
        notes = (
            f"shortened to the end of the authority's chain: {', '.join(authority.shortened)}; {cure}",
            *notes,
        )
    table = Table(["name", "kind", "validity", "state", "directory"], rows)
    return Result({"certificates": data, "shortened": authority.shortened}, [table, *map(Notice, notes)])


@command(group, "new")
def new(
    call: Context,
    place: Place,
    nodes: Annotated[
        list[str], typer.Argument(metavar="NODE=HOST:PORT...", help="Each node, and where it listens.")
    ],
    hosts: Hosts = None,
    shards: Annotated[
        int, typer.Option("--shards", min=1, max=1024, help="For the nodes' configurations.")
    ] = 8,
    issuer: IssuerFile = None,
    trust_domain: TrustDomain = "",
) -> Result:
    """Write all that a secure cluster needs: an authority, the user admin, and each node's configuration and certificate."""
    from kvcommon.addresses import is_loopback
    from kvctl.ca import CertificateAuthority, alternative_names

    cluster_id = place.resolve().name
    members = dict[str, str]()
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", cluster_id):
        raise usage(
            f"{cluster_id!r} is no name for a cluster", "for example: kvctl cert new orders n1=10.0.0.1:7401"
        )
    for name, _, address in sorted(node.partition("=") for node in nodes):
        if not address or name in members or address in members.values():
            raise usage(
                f"{name} needs a name and an address of its own",
                "for example: n1=10.0.0.1:7401 n2=10.0.0.2:7401",
            )
        members[name] = parse_endpoints(address, name)[0]
        alternative_names("node", name, hosts or ())
    # A cluster on loopback addresses runs on this machine only, so its files are used where they are written.
    home = place.resolve() if all(map(is_loopback, members.values())) else None
    with uninterrupted(), _emptied_on_error(place):
        authority = CertificateAuthority.create(place, issuer, trust_domain)
        for name, address in members.items():
            authority.issue("node", name, [address.rpartition(":")[0], *(hosts or ())])
            config = config_of(
                name, cluster_id, shards, members, has_tls=True, home=home, trust_domain=trust_domain
            )
            (place / f"{name}.toml").write_text(config, "utf-8")
    first = next(iter(members))
    if home:
        start = f"start each node on this machine, for example: kvnode run --config {place / first}.toml"
    else:
        start = f"{first}'s host gets {first}.toml and {first}/ into /etc/kvnode, readable for the group kvnode; and so on"
    return _listed(
        authority,
        None,
        start,
        f"then: kvctl status --endpoints {members[first]} --credentials {place / 'admin'}",
        f"keep {place / 'authority'} off the nodes: whoever has it may do everything",
    )


@command(group, "node")
def node(call: Context, place: Place, name: Name, hosts: Hosts = None, days: Days = 0) -> Result:
    """Write the certificate of one more node."""
    (authority := _open(place)).issue("node", name, hosts or (), days)
    return _listed(
        authority, [name], f"to take it in: kvctl node add {name}=HOST:PORT --config {place / name}.toml"
    )


@command(group, "user")
def user(call: Context, place: Place, name: Name, days: Days = 0) -> Result:
    """Write a user's certificate."""
    (authority := _open(place)).issue("user", name, days=days)
    return _listed(
        authority, [name], f"it counts while the cluster knows the user: kvctl user set {name} ROLE"
    )


@command(group, "renew")
def renew(
    call: Context,
    place: Place,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="Whose; by default everybody's.")
    ] = None,
    days: Days = 0,
    trust_domain: TrustDomain = "",
) -> Result:
    """Write new certificates, with new keys. The old ones count until their end."""
    issued = (authority := _open(place)).issued
    for name in names or ():
        check_name("certificate", name, issued)
    if trust_domain:
        authority.set_trust_domain(trust_domain)
    for name in names or issued:
        authority.issue(issued[name].kind, name, days=days)
    return _listed(authority, names, HAND_OUT)


@command(group, "rotate")
def rotate(
    call: Context,
    place: Place,
    step: Annotated[Step, typer.Argument(help="In this order.")],
    issuer: IssuerFile = None,
) -> Result:
    """Replace the authority, in three steps. Everybody must have the files of one before the next."""
    if issuer and step is not Step.TRUST:
        raise usage(
            f"--issuer does not apply to the step {step}",
            f"kvctl cert rotate {place} trust --issuer {issuer}",
        )
    authority = _open(place)
    with uninterrupted():
        if step is Step.TRUST:
            authority.trust(issuer)
        else:
            getattr(authority, step)()
    following = {Step.TRUST: Step.SIGN, Step.SIGN: Step.RETIRE}.get(step)
    then = (
        f"when all have them: kvctl cert rotate {place} {following}"
        if following
        else "then no older certificate counts"
    )
    return _listed(authority, None, HAND_OUT, then)


@command(group, "list", "ls")
def list_(call: Context, place: Place) -> Result:
    """Show the certificates in the directory, and how long they last."""
    return _listed(_open(place), None)


@contextmanager
def _emptied_on_error(directory: Path) -> Iterator[None]:
    """Remove what the block has added to a directory if it cannot write everything, so that the command can be repeated."""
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
