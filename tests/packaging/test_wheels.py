"""Tests the contents and the metadata of the two wheels."""

from __future__ import annotations

import importlib.metadata
import sys
import tomllib
import zipfile
from email.message import Message
from email.parser import Parser
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.source_files import ROOT, imports, parse, python_files
from tools import wheels

CLIENT = (
    "client/kvapi",
    "client/kvclient",
    "client/kvcommon",
    "client/kvctl",
    "client/kvtesting",
    "client/kvwire",
)
PACKAGES = {"kvnode": ("kvnode", *CLIENT), "kvnode_client": CLIENT}
_SHARED = {
    "google.protobuf": "protobuf",
    "google.rpc": "googleapis-common-protos",
    "opentelemetry.sdk": "opentelemetry-sdk",
    "opentelemetry.exporter.otlp.proto.grpc": "opentelemetry-exporter-otlp-proto-grpc",
    "opentelemetry.exporter.otlp.proto.http": "opentelemetry-exporter-otlp-proto-http",
    "opentelemetry.proto": "opentelemetry-proto",
    **dict.fromkeys(
        (
            f"opentelemetry.{part}"
            for part in (
                "trace",
                "context",
                "propagate",
                "propagators",
                "util",
                "attributes",
                "baggage",
                "metrics",
            )
        ),
        "opentelemetry-api",
    ),
}
"""The distribution that provides each package of a shared namespace."""
BOTH = pytest.mark.parametrize("name", PACKAGES)


@BOTH
@pytest.mark.smoke
def test_wheel_contains_exactly_its_packages(name: str) -> None:
    """Data files such as stubs and style sheets are included. Tests and other packages are not."""
    inside = set(zipfile.ZipFile(_wheel(name)).namelist())
    wanted = {
        str(file.relative_to((ROOT / package).parent))
        for package in PACKAGES[name]
        for file in (ROOT / package).rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
    }
    metadata = {file for file in inside if file.startswith(f"{name}-{wheels.version()}.dist-info/")}
    assert inside - metadata == wanted


@BOTH
def test_wheel_metadata_matches_pyproject(name: str) -> None:
    metadata = _metadata(_wheel(name))
    project = tomllib.loads(
        (ROOT / ("pyproject.toml" if name == "kvnode" else "client/pyproject.toml")).read_text()
    )["project"]
    assert metadata["Version"] == wheels.version()
    assert metadata["Requires-Python"] == ">=3.14"
    assert metadata["Description-Content-Type"] == "text/markdown"
    assert str(metadata.get_payload()).startswith(f"# {project['name']}\n")
    wanted = {Requirement(requirement) for requirement in project["dependencies"]}
    found = {Requirement(requirement) for requirement in metadata.get_all("Requires-Dist", [])}
    assert {requirement for requirement in found if "extra" not in str(requirement.marker)} == wanted
    programs = (
        zipfile.ZipFile(_wheel(name)).read(f"{name}-{wheels.version()}.dist-info/entry_points.txt").decode()
    )
    groups = {"console_scripts": project["scripts"], **project["entry-points"]}
    assert [line.partition(" =")[0] for line in programs.splitlines() if "=" in line] == [
        name for group in sorted(groups) for name in groups[group]
    ]


@BOTH
def test_wheel_contains_license(name: str) -> None:
    """Apache-2.0 requires the full text in every distribution, and tools read the SPDX expression."""
    metadata = _metadata(_wheel(name))
    assert (metadata["License-Expression"], metadata.get_all("License-File")) == ("Apache-2.0", ["LICENSE"])
    text = zipfile.ZipFile(_wheel(name)).read(f"{name}-{wheels.version()}.dist-info/licenses/LICENSE")
    assert text == (ROOT / "LICENSE").read_bytes()


@BOTH
def test_wheel_does_not_pin_requirements(name: str) -> None:
    """Pinned versions apply only to development. A requirement may only have lower and upper bounds."""
    found = [Requirement(requirement) for requirement in _metadata(_wheel(name)).get_all("Requires-Dist", [])]
    assert found
    bound = [
        str(requirement)
        for requirement in found
        if requirement.specifier and {part.operator for part in requirement.specifier} - {">=", "<"}
    ]
    assert bound == []


@pytest.mark.parametrize(
    ("packages", "distributions"),
    [
        (("client/kvapi", "client/kvclient", "client/kvcommon", "client/kvwire"), ("kvnode-client",)),
        (("client/kvctl",), ("kvnode-client[cli]",)),
        (PACKAGES["kvnode"], ("kvnode",)),
    ],
)
@pytest.mark.smoke
def test_imports_of_each_package_are_declared_as_requirements(
    packages: tuple[str, ...], distributions: tuple[str, ...]
) -> None:
    """No package may rely on a transitive dependency."""
    providers = importlib.metadata.packages_distributions()
    declared = {Requirement(text).name for text in wheels.requirements(*distributions)}.union(wheels.PROJECTS)
    # These modules import the packages of an extra only when a feature needs them.
    extras = {"backup_encryption.py": "backup", "backup_storage.py": "backup", "_models.py": "pydantic"}
    missing = set()
    for file in python_files(*packages):
        optional = wheels.requirements(f"kvnode-client[{extras[file.name]}]") if file.name in extras else []
        allowed = declared | {Requirement(text).name for text in optional}
        if file.name == "otlp_json.py":
            continue  # This module is for applications that install OpenTelemetry's SDK. See docs/sdk.md.
        if file.match("kvcommon/certificates.py") or file.match("kvcommon/otel_sdk.py"):
            continue  # Only kvctl and the server import these modules, and both require their libraries.
        if file.match("kvtesting/plugin.py") or file.match("kvtesting/_existing.py"):
            continue  # Only pytest imports these modules.
        if file.match("contrib/[a-z]*.py"):
            continue  # An adapter's framework is an extra, with which tests/frameworks imports it.
        for module, _ in imports(parse(file)):
            if module.startswith("typing_extensions."):
                continue  # Only type checkers import this package, and they include it.
            found = _providers(module, providers)
            if found and not found & allowed:
                missing.add(f"{file.relative_to(ROOT)} imports {module} of {' or '.join(sorted(found))}")
    assert not missing, "\n".join(sorted(missing))


def test_server_distribution_has_the_dependencies_of_the_client_within_their_bounds() -> None:
    """It contains the client's packages, so it must not allow a version that they do not support."""
    server = {found.name: found.specifier for found in map(Requirement, wheels.requirements("kvnode"))}
    for needed in map(Requirement, wheels.requirements("kvnode-client[cli]")):
        bounds = {part.operator: part.version for part in server[needed.name]}
        assert bounds[">="] in needed.specifier, needed
        assert all(bounds.get("<") == part.version for part in needed.specifier if part.operator == "<"), (
            needed
        )


def test_lowest_supported_setuptools_builds_the_same_files(tmp_path: Path) -> None:
    lowest = [requirement.replace(">=", "==") for requirement in wheels.build_requirements()]
    with wheels.temporary_environment(sys.executable, lowest, pinned=False) as builder:
        for name in wheels.PROJECTS:
            built = wheels.build_wheel(builder, wheels.sdist(name), tmp_path / name)
            assert sorted(zipfile.ZipFile(built).namelist()) == sorted(
                zipfile.ZipFile(_wheel(name)).namelist()
            )


def _wheel(name: str) -> Path:
    return wheels.pure_wheel(name.replace("_", "-"))


def _providers(module: str, providers: dict[str, list[str]]) -> set[str]:
    """Return the distributions that may provide a module. The standard library has none."""
    top = module.partition(".")[0]
    if top in ("google", "opentelemetry"):
        return {name for prefix, name in _SHARED.items() if module.startswith(prefix)} or {
            f"an unknown owner of {module}"
        }
    if top == "pydantic_core":  # pydantic pins the exact version of pydantic_core.
        return {"pydantic"}
    return {name.lower().replace("_", "-") for name in providers.get(top, ())}


def _metadata(wheel: Path) -> Message:
    return Parser().parsestr(
        zipfile.ZipFile(wheel).read(f"{'-'.join(wheel.name.split('-')[:2])}.dist-info/METADATA").decode()
    )
