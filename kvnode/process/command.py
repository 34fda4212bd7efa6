"""Parses the `kvnode` command line, loads the configuration and runs the subcommand.

The exit code is 0 on success, 1 if the configuration is invalid or the doctor found problems, and 2 for a
usage error. `run` and the commands that change data use the codes in `kvnode.process.exit_codes`.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import pwd
import re
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn

from kvcommon.addresses import redact_message
from kvnode import __version__
from kvnode.config.settings import PRESETS, Config, ConfigError
from kvnode.config.sources import CREDENTIALS_DIRECTORY
from kvnode.observability.systemd_journal import is_journal, priority
from kvnode.process.exit_codes import UNUSABLE_CONFIG

_SETTING = re.compile(r"--([A-Za-z_][A-Za-z0-9_-]*\.[A-Za-z0-9_.-]+)(?:=(.*))?", re.DOTALL)

_EPILOG = """
Settings are read from these sources, and later ones override earlier ones: the preset, the TOML file
(--config), systemd credentials (LoadCredential=section.field:FILE), environment variables
(KVNODE_SECTION__FIELD) and flags (--section.field VALUE).
`kvnode config dump --preset local` lists all settings.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    try:
        rest, flags = split_settings(given)
        options = build_parser().parse_args(rest)
        if options.command == "version":
            print(f"kvnode {__version__}")
            return 0
        if options.command == "salvage":
            from kvnode.process.restore import salvage

            earliest = dict(sorted(options.stop_before, reverse=True))
            return salvage(options.directories, options.yes, earliest)
        if options.command == "doctor":
            from kvnode.doctor.command import run_doctor

            load = partial(Config.load, options.config, flags, os.environ, options.preset)
            return run_doctor(load, options.config or "", options.user, options.output)
        environ = dict(os.environ)
        if getattr(options, "without_credentials", False):
            environ.pop(CREDENTIALS_DIRECTORY, None)
        config, origins = Config.load_with_origins(options.config, flags, environ, options.preset)
        if options.command == "config" and options.action == "check" and not options.settings_only:
            from kvnode.doctor.preflight import check_host

            check_host(config, with_certificates=not options.without_credentials)
    except ConfigError as error:
        for problem in error.problems:
            print(f"{priority('error') if is_journal(sys.stderr) else ''}kvnode: {problem}", file=sys.stderr)
        return UNUSABLE_CONFIG if given[:1] == ["run"] else 1
    if options.command == "force-new-cluster":
        from kvnode.process.force_new_cluster import run_force_new_cluster

        return run_force_new_cluster(config, options.yes, options.trust_users)
    if options.command == "restore":
        from kvcommon.interrupts import interruptible
        from kvnode.doctor.peers import running_peers
        from kvnode.process.restore import restore

        find_peers = running_peers if options.on_every_node else None
        with interruptible():
            return restore(
                config,
                options.file,
                options.at,
                options.identity,
                options.allow_underreplicated,
                options.trust_users,
                find_peers,
            )
    if options.command == "run":
        _load_server()(config, lambda: Config.load(options.config, flags, os.environ, options.preset))
    elif options.action == "check":
        print(f"ok: {config.summary()}")
    elif options.output == "json":
        names = [f"{section}.{name}" for section, values in config.model_dump().items() for name in values]
        document = {
            "config": config.model_dump(mode="json"),
            "origins": {name: origins.origin(name) for name in names},
        }
        print(json.dumps(document, indent=2))
    else:
        print(config.to_toml(origins), end="")
    return 0


def _load_server() -> Callable[[Config, Callable[[], Config]], None]:
    """Import the server and return `run_node`. Deferring the import lets other commands start quickly."""
    # structlog would import rich, which is slow to load, for tracebacks that the server does not use.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    gc.disable()  # Imports create almost no garbage, so collecting would only delay the start.
    from kvnode.process.daemon import run_node

    gc.freeze()
    gc.enable()
    return run_node


def split_settings(arguments: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the other arguments, and the values of `--section.field VALUE` and `--section.field=VALUE`
    flags.

    Raises:
        ConfigError: A flag has no value.
    """
    rest: list[str] = []
    flags: dict[str, str] = {}
    remaining = iter(arguments)
    for argument in remaining:
        match = _SETTING.fullmatch(argument)
        if not match:
            rest.append(argument)
            continue
        section, _, field = match[1].partition(".")
        if not field.startswith(("members.", "seeds.")):  # Node names may contain hyphens.
            field = field.replace("-", "_")
        path = f"{section.replace('-', '_')}.{field}"
        value = match[2] if match[2] is not None else next(remaining, None)
        if value is None:
            raise ConfigError([f"{path}: a value is missing after --{match[1]}"])
        flags[path] = value
    return rest, flags


def _uid(user: str) -> int:
    try:
        return int(user) if user.isdecimal() else pwd.getpwnam(user).pw_uid
    except KeyError:
        raise argparse.ArgumentTypeError(f"there is no user {user!r} on this host") from None


def _log_position(text: str) -> tuple[int, int]:
    if not (match := re.fullmatch(r"(\d+):([1-9]\d*)", text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a shard and a log index, such as 3:1742")
    return int(match[1]), int(match[2])


class _Parser(argparse.ArgumentParser):
    """An argument parser that redacts passwords from its error messages."""

    def error(self, message: str) -> NoReturn:
        super().error(redact_message(message))


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of all arguments except the settings, which `split_settings` removes first."""
    source = _Parser(add_help=False)
    source.add_argument("--config", metavar="FILE", help="read the settings from this TOML file")
    source.add_argument(
        "--preset",
        default="",
        choices=["", *PRESETS],
        metavar="NAME",
        help=f"start from a preset group of settings: {', '.join(PRESETS)}",
    )
    parser = _Parser(
        "kvnode", description="Run and maintain a node of a replicated key-value store.", epilog=_EPILOG
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    add_command = partial(commands.add_parser, parents=[source], epilog=_EPILOG)
    add_command("run", help="run this node until SIGTERM")
    force = add_command(
        "force-new-cluster",
        help="make this node a one-node cluster after a majority of disks is permanently lost",
    )
    _add_confirmation(force, "what would be lost")
    restore = add_command("restore", help="create a new cluster from a backup (run on one node)")
    restore.add_argument(
        "file",
        metavar="PATH",
        help=(
            "the file or URL of a backup, or - for standard input; a directory or a URL such as "
            "s3://bucket/prefix/ means its newest verified backup"
        ),
    )
    restore.add_argument(
        "--at",
        type=_time_ms,
        metavar="TIME",
        help="restore the last cut up to this time, such as 15m (ago), 14:30 or 2026-03-01T14:30:00Z",
    )
    restore.add_argument("--identity", metavar="FILE", help="decrypt with the private key of age in FILE")
    restore.add_argument(
        "--allow-underreplicated",
        action="store_true",
        help="accept writes before the data has been replicated to the other nodes",
    )
    restore.add_argument(
        "--on-every-node",
        action="store_true",
        help=(
            "for a script that runs on all nodes: restore only on the first member by name, and only if "
            "its data directory is empty"
        ),
    )
    for command in (force, restore):
        command.add_argument(
            "--trust-users",
            action="store_true",
            help=(
                "do not suspend users; use this only if no user was deleted or restricted in the lost period"
            ),
        )
    salvage = commands.add_parser(
        "salvage", help="build a backup from surviving data directories and write it to standard output"
    )
    salvage.add_argument(
        "directories",
        nargs="+",
        metavar="DIR",
        help="the data directory of a stopped node; only a flush that a crash interrupted is undone",
    )
    salvage.add_argument(
        "--stop-before",
        action="append",
        default=[],
        type=_log_position,
        metavar="SHARD:INDEX",
        help="leave out a log entry that crashes every replica, and the shard's later entries; repeatable",
    )
    _add_confirmation(salvage, "what may be lost")
    config = commands.add_parser("config", help="check or print the settings")
    actions = config.add_subparsers(dest="action", required=True, metavar="ACTION")
    add_action = partial(actions.add_parser, parents=[source], epilog=_EPILOG)
    check = add_action("check", help="check that the node can start on this host")
    check.add_argument(
        "--settings-only", action="store_true", help="do not check this host's files and addresses"
    )
    check.add_argument(
        "--without-credentials",
        action="store_true",
        help="skip systemd credentials, which only the node itself may read",
    )
    dump = add_action("dump", help="print all settings with the source of each value")
    _add_output(dump, "toml")
    doctor = add_command("doctor", help="check the configuration, host, data and peers for problems")
    doctor.add_argument(
        "--user",
        type=_uid,
        metavar="USER",
        help="the user that the node runs as (default: the owner of the data directory)",
    )
    _add_output(doctor, "table")
    commands.add_parser("version", help="print the version")
    return parser


def _time_ms(text: str) -> int:
    from kvcommon.times import TIME_FORMS, time_ms_of

    if (time_ms := time_ms_of(text, time.time())) is None:
        raise argparse.ArgumentTypeError(f"expected {TIME_FORMS}, such as 15m, but got {text!r}")
    return time_ms


def _add_confirmation(command: argparse.ArgumentParser, report: str) -> None:
    text = f"confirm with the cluster id; without it, only report {report}"
    command.add_argument("--yes", default="", metavar="CLUSTER_ID", help=text)


def _add_output(command: argparse.ArgumentParser, default: str) -> None:
    text = f"format (default: {default})"
    command.add_argument("-o", "--output", choices=[default, "json"], default=default, help=text)
