"""Compares the generated references in the built site with the code."""

from __future__ import annotations

import argparse
import inspect
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import kvapi.v1
import kvclient
from kvctl.cli.errors import ExitCode
from kvnode import errors
from kvnode.config.settings import Config
from kvnode.metrics.definitions import FAMILIES
from kvnode.process import exit_codes
from kvnode.process.command import build_parser, split_settings
from kvnode.process.reload import RELOADABLE
from tests.site.outline import outline_of
from tests.support.kvctl_runner import PROGRAM
from tools.doc_tables import query_name


def sections_of(site: Path, *names: str) -> dict[str, str]:
    """Return the text below each heading of the reference pages, by anchor."""
    outlines = [outline_of(site / "reference" / f"{name}.html") for name in names]
    return {anchor: text for outline in outlines for anchor, text in outline.sections.items()}


def words_of(text: str) -> set[str]:
    return set(re.findall(r"[\w-]+", text))


def test_no_section_is_left_ungenerated(site: Path) -> None:
    assert [
        page.name for page in site.glob("reference/**/*.html") if "<code>make docs</code>" in page.read_text()
    ] == []


def test_every_public_name_of_the_sdk_is_documented(site: Path) -> None:
    sections = sections_of(site, "sdk/asyncio", "sdk/blocking", "sdk/types", "sdk/exceptions")
    names = [name for name in kvclient.__all__ if name != "errors"]
    names += [f"hashing.{name}" for name in kvclient.hashing.__all__]
    for name in kvclient.__all__:
        cls = getattr(kvclient, name)
        if inspect.isclass(cls):
            # The page shows the members that exceptions inherit only once.
            bases = [cls] if issubclass(cls, Exception) else cls.__mro__
            names += [
                f"{name}.{member}"
                for base in bases
                if base.__module__.startswith(("kvclient", "kvcommon"))
                for member, value in vars(base).items()
                if not member.startswith("_") and (inspect.isfunction(value) or isinstance(value, property))
            ]
    assert {"AsyncClient.put", "Client.put", "Value.text"} <= set(names)
    assert [name for name in names if f"kvclient.{name}" not in sections] == []


def test_examples_in_docstrings_are_shown_as_code(site: Path) -> None:
    words = outline_of(site / "reference/sdk/asyncio.html").words
    assert "Example:" not in words
    assert words[words.index("Examples:") :][:4] == ["Examples:", "<pre>", "async", "with"]


def _kvctl_commands(command: Any, name: str) -> Iterator[tuple[str, Any]]:
    for child in getattr(command, "commands", {}).values():
        yield f"{name} {child.name}", child
        if not child.hidden:
            yield from _kvctl_commands(child, f"{name} {child.name}")


def test_every_command_and_option_of_kvctl_is_documented(site: Path) -> None:
    sections = sections_of(site, "kvctl")
    aliases = ", ".join(text.partition("Aliases: ")[2] for text in sections.values())
    commands = dict(_kvctl_commands(PROGRAM, "kvctl"))
    assert "kvctl cluster up" in commands
    for name, command in commands.items():
        if command.hidden:
            assert name in aliases
            continue
        documented = words_of(f"{sections[name.replace(' ', '-')]} {sections['common-options']}")
        options = {flag for option in command.params if not option.hidden for flag in option.opts}
        assert {flag for flag in options if flag.startswith("-")} <= documented, name


def _kvnode_commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parser._actions:
        if isinstance(action.choices, dict):
            for child in action.choices.values():
                yield child
                yield from _kvnode_commands(child)


def test_every_command_and_option_of_kvnode_is_documented(site: Path) -> None:
    sections = sections_of(site, "kvnode")
    commands = list(_kvnode_commands(build_parser()))
    assert "kvnode config check" in [command.prog for command in commands]
    for command in commands:
        options = set(re.findall(r"(?<!\S)--[\w-]+", command.format_help().partition("\nSettings are")[0]))
        table = sections[command.prog.replace(" ", "-")].partition("Argument Description")[2]
        assert options - {"--help"} <= words_of(table), command.prog


def test_every_setting_is_documented_with_a_variable_and_a_flag_that_work(site: Path) -> None:
    sections = sections_of(site, "settings")
    for section, values in Config.load(None, {}, {}, "local").model_dump(mode="json").items():
        for name, value in values.items():
            path = f"{section}.{name}"
            text = sections[path]
            assert ("Reloadable: yes" in text) == (path in RELOADABLE or section == "security"), path
            variable, flag = re.search(r"Variable: (\S+) · Flag: (\S+)", text).groups()
            if isinstance(value, dict):
                node, value = next(iter(value.items()), ("n2", "127.0.0.1:7402"))
                variable, flag = variable.replace("NAME", node.upper()), flag.replace("NAME", node)
            given = "" if name == "otlp_headers" else str(value)
            given = "users" if path == "etcd.access" else given
            port = ("listen", "cert_file", "key_file") if section == "etcd" else ()
            needed = {
                f"KVNODE_ETCD__{other.upper()}__N2": "127.0.0.1:7402" for other in port if other != name
            }
            _, origins = Config.load_with_origins(None, {}, {variable: given, **needed}, "local")
            assert variable in origins.origin(path)
            _, origins = Config.load_with_origins(None, split_settings([flag, given])[1], needed, "local")
            assert flag in origins.origin(path)


@pytest.mark.parametrize(
    ("setting", "facts"),
    [
        ("storage.scrub_bytes_per_s", 'Unit: bytes per second Default: "1MiB" · Reloadable: no'),
        ("election.timeout_ms_min", "integer, at least 1, at most 3600000 · Unit: milliseconds Default: 800"),
        ("log.format", 'Type: one of "json", "console" Default: "json"'),
        ("node.data_dir", "Type: path Default: none; the setting is required"),
    ],
)
def test_setting_shows_its_type_unit_and_default(site: Path, setting: str, facts: str) -> None:
    assert facts in sections_of(site, "settings")[setting]


def _subclasses(cls: type) -> Iterator[type]:
    yield cls
    for child in cls.__subclasses__():
        if child.__module__.startswith("kv"):
            yield from _subclasses(child)


def test_every_error_and_exit_code_is_documented(site: Path) -> None:
    sections = sections_of(site, "errors")
    server = sections["errors-of-the-server"]
    assert {cls.reason for cls in _subclasses(errors.KvnodeError)} <= words_of(server)
    assert "NO_LEADER UNAVAILABLE yes NoLeader 4" in server
    assert "OUTCOME_UNKNOWN UNAVAILABLE no OutcomeUnknown 5" in server
    exceptions = {cls.__name__ for cls in _subclasses(kvclient.KvError)}
    assert exceptions <= words_of(sections["exceptions-of-the-sdk"])
    assert {str(code.value) for code in ExitCode} <= words_of(sections["exit-codes-of-kvctl"])
    codes = {str(code) for code in vars(exit_codes).values() if isinstance(code, int)}
    assert codes <= words_of(sections["exit-codes-of-kvnode"])


def test_every_metric_is_documented(site: Path) -> None:
    assert {query_name(family) for family in FAMILIES} <= set(outline_of(site / "metrics.html").words)


def _types(parent: Any) -> Iterator[Any]:
    """Yield the descriptors of all enums and messages in a file or message."""
    yield from parent.enum_types_by_name.values()
    nested = getattr(parent, "message_types_by_name", None) or getattr(parent, "nested_types_by_name", {})
    for message in nested.values():
        if not message.GetOptions().map_entry:
            yield message
            yield from _types(message)


def test_every_method_message_and_field_of_the_grpc_api_is_documented(site: Path) -> None:
    sections = sections_of(site, "grpc", "peer_grpc")
    modules = [
        module.name for module in pkgutil.iter_modules(kvapi.v1.__path__) if module.name.endswith("_pb2")
    ]
    assert "kv_pb2" in modules
    for module in modules:
        file = import_module(f"kvapi.v1.{module}").DESCRIPTOR
        for service in file.services_by_name.values():
            for method in service.methods:
                assert method.input_type.name in sections[f"{service.name}.{method.name}"]
        for kind in _types(file):
            text = sections[kind.full_name.removeprefix("kvapi.v1.")]
            for member in kind.values if hasattr(kind, "values") else kind.fields:
                assert f" {member.name} {member.number} " in text, kind.full_name


def test_public_grpc_page_has_the_comments_and_only_the_services_for_clients(site: Path) -> None:
    sections = sections_of(site, "grpc")
    assert "shard 4 uint32 The key's shard." in sections["Served"]
    assert "stream of WatchRequest → stream of WatchResponse Streams changes" in sections["KV.Watch"]
    assert {"Replication", "TwoPhaseCommit"}.isdisjoint(sections)
