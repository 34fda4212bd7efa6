"""Project rules that no linter checks. The import rules are in pyproject.toml, for import-linter."""

from __future__ import annotations

import ast
import re
from importlib import import_module
from pathlib import Path

from kvctl.app import COMMANDS
from kvctl.cli.options import app
from tests.support.source_files import PRODUCT, ROOT, imports, parse, place, python_files, text_files

LEFTOVER = re.compile(r"\b(" + "|".join(("TO" + "DO", "FIX" + "ME", "X" * 3)) + r")\b")
MACHINE_PATH = re.compile(r"(?<![\w.])/(work|root|home|Users)/\w")
COMPUTING = ("availability", "bench", "console", "demo", "playground", "report", "traces")
"""Packages of kvctl that only compute results and must not print."""
CLIENT_MAY_IMPORT = {
    "kvwire": ("kvwire", "grpc", "hpack"),
    "kvtesting": ("kvtesting", "kvctl", "kvclient", "kvcommon", "pytest", "pytest_asyncio"),
    "kvclient": (
        "kvclient",
        "kvcommon",
        "kvapi",
        "kvwire",
        "grpc",
        "google",
        "opentelemetry",
        "xxhash",
        "typing_extensions",  # Only under TYPE_CHECKING. Type checkers include it.
        "cryptography",
        "pydantic",  # Only for typed values.
    ),
    "kvctl": (
        "kvctl",
        "kvclient",
        "kvcommon",
        "kvapi",
        "kvwire",
        "grpc",
        "grpc_health",
        "google",
        "typer",
        "click",
        "rich",
        "hdrh",
        "cryptography",
        "duckdb",
        "jinja2",
        "markupsafe",
        "starlette",
        "uvicorn",
        "prometheus_client",
        "psutil",
        "opentelemetry",
    ),
}
ADAPTER_MAY_IMPORT = {
    "celery": ("celery", "kombu"),
    "django": ("asgiref", "django"),
    "key_value": ("key_value",),
    "langgraph": ("langchain_core", "langgraph"),
    "limits": ("limits",),
}
"""The packages that the extra of each module in kvclient.contrib installs."""


def test_client_packages_import_only_their_dependencies() -> None:
    """Users who install the client get only the dependencies listed in client/pyproject.toml."""
    import sys

    found = []
    for package, allowed in CLIENT_MAY_IMPORT.items():
        for file in python_files(f"client/{package}"):
            frameworks = ADAPTER_MAY_IMPORT.get(file.stem, ()) if file.parent.name == "contrib" else ()
            for name, node in imports(parse(file)):
                top = name.split(".")[0]
                relative = isinstance(node, ast.ImportFrom) and node.level > 0
                if not relative and top not in (*allowed, *frameworks, *sys.stdlib_module_names):
                    found.append(f"{place(file, node)} imports {name}")
    assert not found, "\n".join(found)


def test_computing_packages_of_kvctl_print_nothing() -> None:
    """Only commands produce output."""
    found = [
        f"{place(file, node)} prints"
        for file in (file for package in COMPUTING for file in python_files(f"client/kvctl/{package}"))
        for node in ast.walk(parse(file))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert not found, "\n".join(found)


def test_all_commands_of_kvctl_are_in_its_help() -> None:
    """A command module that is missing from `COMMANDS` could not be invoked."""
    files = [file.stem for file in python_files("client/kvctl/commands") if file.stem != "__init__"]
    assert set(COMMANDS.values()) == set(files)


def test_table_of_kvctl_commands_matches_their_modules() -> None:
    """kvctl imports only the module that `COMMANDS` names, so a wrong or missing entry hides a command."""
    for module in COMMANDS.values():
        import_module(f"kvctl.commands.{module}")
    assert {info.name for info in (*app.registered_commands, *app.registered_groups)} == set(COMMANDS)
    for info in app.registered_commands:
        assert info.callback.__module__ == f"kvctl.commands.{COMMANDS[info.name]}"
    for info in app.registered_groups:
        modules = {command.callback.__module__ for command in info.typer_instance.registered_commands}
        assert modules == {f"kvctl.commands.{COMMANDS[info.name]}"}


def test_channels_to_nodes_are_opened_in_one_place() -> None:
    """Every channel needs the same options: no proxies, and fallback to a name's next address."""
    found = [
        f"{place(file, node)} calls {ast.unparse(node)}"
        for file in python_files(*PRODUCT)
        if file.relative_to(ROOT).as_posix() != "client/kvcommon/transport.py"
        for node in ast.walk(parse(file))
        if isinstance(node, ast.Attribute) and node.attr in ("insecure_channel", "secure_channel")
    ]
    assert not found, "\n".join(found)


def test_every_module_has_docstring() -> None:
    found = [
        place(file, 1)
        for file in python_files(*PRODUCT, "examples", "tools", "tests")
        if not ast.get_docstring(parse(file))
    ]
    found = [where for where in found if (ROOT / where.partition(":")[0]).stat().st_size]
    assert not found, "\n".join(found)


def test_files_contain_no_to_do_markers_or_machine_paths() -> None:
    found = []
    for file in text_files():
        try:
            lines = file.read_text(encoding="utf-8").splitlines()
        except UnicodeDecodeError:
            continue
        for number, line in enumerate(lines, 1):
            for pattern in (LEFTOVER, MACHINE_PATH):
                if match := pattern.search(line):
                    found.append(f"{place(file, number)} {match[0]}")
    assert not found, "\n".join(found)


def test_versions_of_both_packages_agree() -> None:
    """The server and the client are released together, and the server requires a matching client."""
    from kvclient import __version__ as client_version
    from kvnode import __version__

    assert client_version == __version__


def test_documents_name_every_make_target_and_no_others() -> None:
    """`make help` shows only the most common targets, so CONTRIBUTING.md or tests/README.md has the rest."""
    (declared,) = re.findall(r"^\.PHONY: (.*)$", (ROOT / "Makefile").read_text(), re.MULTILINE)
    targets = set(declared.split())

    def named_in(file: Path) -> set[str]:
        return set(
            re.findall(r"(?:`|: )make ([a-z][a-z-]*)(?=[`\"\n]| [A-Z])", file.read_text(errors="replace"))
        )

    assert targets - named_in(ROOT / "CONTRIBUTING.md") - named_in(ROOT / "tests/README.md") == set()
    current = [file for file in text_files() if file.name != "CHANGELOG.md" and file.parent.name != "adr"]
    assert [(file.name, name) for file in current for name in named_in(file) - targets] == []


def test_protos_keep_their_packages_for_go_and_java() -> None:
    """A change would break generated clients. protos/buf.yaml says why buf does not check these options."""
    options = (
        'option go_package = "kvnode/kvapi/v1;kvapiv1";\n'
        "option java_multiple_files = true;\n"
        'option java_package = "kvnode.kvapi.v1";\n'
    )
    assert [file.name for file in (ROOT / "protos").rglob("*.proto") if options not in file.read_text()] == []
