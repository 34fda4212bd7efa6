"""Checks that the pages in docs/reference/ are up to date and complete."""

from __future__ import annotations

import argparse
import inspect
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest

import kvapi.v1
import kvclient
from kvctl.cli.errors import ExitCode
from kvnode import errors
from kvnode.config.settings import Config
from kvnode.process import exit_codes
from kvnode.process.command import build_parser, split_settings
from kvnode.process.reload import RELOADABLE
from tests.support.kvctl_runner import PROGRAM
from tools import reference
from tools.reference.grpc_api import comments_of
from tools.reference.text import WIDTH, paragraphs


def sections_of(*names: str) -> dict[str, str]:
    """Return the text below each heading of the pages, on one line and without markup, by heading."""
    text = "".join((reference.PAGES / f"{name}.md").read_text(encoding="utf-8") for name in names)
    parts = re.split(r"^#+ (.*)$", re.sub(r"[`*\[]|\](\(\S*?\))?", "", text), flags=re.MULTILINE)
    return {heading: " ".join(body.split()) for heading, body in zip(parts[1::2], parts[2::2], strict=True)}


def words_of(text: str) -> set[str]:
    return set(re.findall(r"[\w-]+", text))


def test_pages_are_up_to_date() -> None:
    pages = reference.generate()
    assert pages
    stale = sorted(page.name for page, text in pages.items() if page.read_text(encoding="utf-8") != text)
    assert not stale, f"docs/reference/ is out of date ({', '.join(stale)}); run `make generate`"


def test_headings_of_a_page_have_different_anchors() -> None:
    """Otherwise a generated link could lead to the wrong heading."""
    for page in reference.PAGES.rglob("*.md"):
        text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        anchors = [heading.lower().replace(".", "") for heading in re.findall(r"(?m)^#+ (.*)$", text)]
        assert len(set(anchors)) == len(anchors), page.name


@pytest.mark.parametrize("word", ["-", "1.", "#", ">"])
def test_wrapped_line_does_not_begin_a_block(word: str) -> None:
    full_line = "a" * (WIDTH - 2) + " b"
    assert paragraphs(f"{full_line} {word} c").splitlines()[1] == f"b {word} c"


def test_every_public_name_of_the_sdk_is_documented() -> None:
    sections = sections_of("sdk/asyncio", "sdk/blocking", "sdk/types", "sdk/exceptions")
    names = [name for name in kvclient.__all__ if name not in ("errors", "hashing", "__version__")]
    assert {*names, "hashing.shard_of"} <= sections.keys()
    missing = [
        f"{name}.{member}"
        for name in names
        if inspect.isclass(cls := getattr(kvclient, name))
        # The page shows the members that exceptions inherit only once.
        for base in ([cls] if issubclass(cls, Exception) else cls.__mro__)
        if base.__module__.startswith(("kvclient", "kvcommon"))
        for member, value in vars(base).items()
        if not member.startswith("_")
        # The attributes of the classes for asyncio are shown under the blocking classes.
        if inspect.isfunction(value) or (isinstance(value, property) and not name.startswith("Async"))
        if f"{name}.{member}" not in sections and member not in words_of(sections[name])
    ]
    assert missing == []


def test_method_shows_its_overloads_and_its_docstring() -> None:
    text = sections_of("sdk/blocking")["Client.get"]
    assert text.count("def get(") > 1
    assert "Args: - key: 1 to 4,096 bytes." in text
    assert "Example: python " in text


def test_asyncio_page_says_how_to_call_each_method() -> None:
    _, awaited, iterated, direct = sections_of("sdk/asyncio")["AsyncClient"].split(" - ")
    assert {"await", "put"} <= words_of(awaited)
    assert {"for", "range"} <= words_of(iterated)
    assert {"directly", "lock"} <= words_of(direct)


def _kvctl_commands(group: Any, name: str) -> list[tuple[str, Any]]:
    return [(f"{name} {child.name}", child) for child in getattr(group, "commands", {}).values()]


def test_every_command_and_option_of_kvctl_is_documented() -> None:
    sections = sections_of("kvctl")
    lists = [text.partition("Aliases: ")[2].partition(" - ")[0] for text in sections.values()]
    aliases = ", ".join(lists).split(", ")
    assert "kvctl set" in aliases
    commands = _kvctl_commands(PROGRAM, "kvctl")
    while commands:
        name, command = commands.pop()
        if name not in aliases:
            documented = words_of(f"{sections[name]} {sections['Common options']}")
            options = {flag for option in command.params if not option.hidden for flag in option.opts}
            assert {flag for flag in options if flag.startswith("-")} <= documented, name
            commands += _kvctl_commands(command, name)


def _kvnode_commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parser._actions:
        if isinstance(action.choices, dict):
            for child in action.choices.values():
                yield child
                yield from _kvnode_commands(child)


def test_every_command_and_option_of_kvnode_is_documented() -> None:
    sections = sections_of("kvnode")
    commands = list(_kvnode_commands(build_parser()))
    assert "kvnode config check" in [command.prog for command in commands]
    for command in commands:
        options = set(re.findall(r"(?<!\S)--[\w-]+", command.format_help().partition("\nSettings are")[0]))
        assert options - {"--help"} <= words_of(sections[command.prog]), command.prog


def test_every_setting_is_documented_and_has_the_variable_and_the_flag_of_the_rule() -> None:
    sections = sections_of("settings")
    for section, values in Config.load(None, {}, {}, "local").model_dump(mode="json").items():
        for name, value in values.items():
            path = f"{section}.{name}"
            text = sections[path]
            assert ("Reloadable: yes" in text) == (path in RELOADABLE or section == "security"), path
            variable, flag = f"KVNODE_{section}__{name}".upper(), f"--{path}"
            if isinstance(value, dict):
                node, value = next(iter(value.items()), ("n2", "127.0.0.1:7402"))
                variable, flag = f"{variable}__{node.upper()}", f"{flag}.{node}"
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
        ("storage.scrub_bytes_per_s", 'Default: "1MiB". Unit: bytes per second.'),
        ("election.timeout_ms_min", "Default: 800. Unit: milliseconds. Type: integer, at least 1, at most"),
        ("log.format", 'Default: "json". Type: one of "json", "console".'),
        ("node.data_dir", "Default: none; the setting is required. Type: path."),
    ],
)
def test_setting_shows_its_type_unit_and_default(setting: str, facts: str) -> None:
    assert facts in sections_of("settings")[setting]


def _subclasses(cls: type) -> Iterator[type]:
    yield cls
    for child in cls.__subclasses__():
        if child.__module__.startswith("kv"):
            yield from _subclasses(child)


def test_every_error_and_exit_code_is_documented() -> None:
    sections = sections_of("errors")
    server = sections["Errors of the server"]
    assert {cls.reason for cls in _subclasses(errors.KvnodeError)} <= words_of(server)
    assert "NO_LEADER (UNAVAILABLE, definite, NoLeader, exit code 4)" in server
    assert "OUTCOME_UNKNOWN (UNAVAILABLE, not definite, OutcomeUnknown, exit code 5)" in server
    exceptions = {cls.__name__ for cls in _subclasses(kvclient.KvError) if "._" not in cls.__module__}
    assert exceptions <= words_of(sections["Exceptions of the SDK"])
    assert {str(code.value) for code in ExitCode} <= words_of(sections["Exit codes of kvctl"])
    codes = {str(code) for code in vars(exit_codes).values() if isinstance(code, int)}
    assert codes <= words_of(sections["Exit codes of kvnode"])


def _types(parent: Any) -> Iterator[Any]:
    """Yield the descriptors of all enums and messages in a file or message."""
    yield from parent.enum_types_by_name.values()
    nested = getattr(parent, "message_types_by_name", None) or getattr(parent, "nested_types_by_name", {})
    for message in nested.values():
        if not message.GetOptions().map_entry:
            yield message
            yield from _types(message)


def test_every_method_message_and_field_of_the_grpc_api_is_documented() -> None:
    sections = sections_of("grpc", "peer_grpc")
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
                assert re.search(rf"- {member.name} = {member.number}\b", text), kind.full_name


def test_public_grpc_page_has_the_comments_and_only_the_services_for_clients() -> None:
    sections = sections_of("grpc")
    assert "shard = 4 (uint32): The key's shard." in sections["Served"]
    assert "stream of WatchRequest → stream of WatchResponse Streams changes" in sections["KV.Watch"]
    assert {"Replication", "TwoPhaseCommit"}.isdisjoint(sections)


def test_comments_of_a_proto_belong_to_the_next_declaration() -> None:
    proto = """
        // The file.
        syntax = "proto3";
        message Empty {}
        // The message.
        message Outer {
          enum Kind {
            // The value.
            KIND_A = 0;
          }
          // The oneof.
          oneof choice {
            string text = 1 [json_name = "t"];
          }
          // The map.
          map<string, Kind> kinds = 2;
        }
    """
    assert dict(comments_of(proto)) == {
        "Empty": "",
        "Outer": "The message.\n",
        "Outer.Kind": "",
        "Outer.Kind.KIND_A": "The value.\n",
        "Outer.text": "",
        "Outer.kinds": "The map.\n",
    }
