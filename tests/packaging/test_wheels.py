"""Tests the contents and the metadata of the two wheels."""

from __future__ import annotations

import importlib.metadata
import tomllib
import zipfile
from email.message import Message
from email.parser import Parser
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.packaging.stage import ROOT, built
from tests.support.source_files import imports, parse, python_files
from tools import wheels

PACKAGES = {
    "kvnode": ("kvnode",),
    "kvnode_client": ("client/kvapi", "client/kvclient", "client/kvcommon", "client/kvctl", "client/kvwire"),
}
_SHARED = {
    "google.protobuf": "protobuf",
    "google.rpc": "googleapis-common-protos",
    "opentelemetry.sdk": "opentelemetry-sdk",
    "opentelemetry.exporter": "opentelemetry-exporter-otlp-proto-grpc",
    "opentelemetry.proto": "opentelemetry-proto",
    **dict.fromkeys(
        (
            f"opentelemetry.{part}"
            for part in ("trace", "context", "propagate", "propagators", "util", "attributes", "baggage")
        ),
        "opentelemetry-api",
    ),
}
"""The distribution that provides each package of a shared namespace."""
BOTH = pytest.mark.parametrize("name", PACKAGES)


@BOTH
def test_wheel_contains_exactly_its_packages(name: str) -> None:
    """Data files such as stubs and style sheets are included. Tests and other packages are not."""
    inside = set(zipfile.ZipFile(built()[name]).namelist())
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
    metadata = _metadata(built()[name])
    project = tomllib.loads(
        (ROOT / ("pyproject.toml" if name == "kvnode" else "client/pyproject.toml")).read_text()
    )["project"]
    assert metadata["Version"] == wheels.version()
    assert metadata["Requires-Python"] == ">=3.11"
    assert metadata["Description-Content-Type"] == "text/markdown"
    assert str(metadata.get_payload()).startswith(f"# {project['name']}\n")
    wanted = {Requirement(requirement) for requirement in project["dependencies"]}
    found = {Requirement(requirement) for requirement in metadata.get_all("Requires-Dist", [])}
    assert {requirement for requirement in found if "extra" not in str(requirement.marker)} == wanted
    programs = (
        zipfile.ZipFile(built()[name]).read(f"{name}-{wheels.version()}.dist-info/entry_points.txt").decode()
    )
    assert [line.partition(" =")[0] for line in programs.splitlines() if "=" in line] == list(
        project["scripts"]
    )


@BOTH
def test_wheel_contains_license(name: str) -> None:
    """Apache-2.0 requires the full text in every distribution, and tools read the SPDX expression."""
    metadata = _metadata(built()[name])
    assert (metadata["License-Expression"], metadata.get_all("License-File")) == ("Apache-2.0", ["LICENSE"])
    text = zipfile.ZipFile(built()[name]).read(f"{name}-{wheels.version()}.dist-info/licenses/LICENSE")
    assert text == (ROOT / "LICENSE").read_bytes()


@BOTH
def test_wheel_does_not_pin_requirements(name: str) -> None:
    """Pinned versions apply only to development. A requirement may only have lower and upper bounds."""
    found = [
        Requirement(requirement) for requirement in _metadata(built()[name]).get_all("Requires-Dist", [])
    ]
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
        (("kvnode",), ("kvnode", "kvnode-client")),
    ],
)
def test_imports_of_each_package_are_declared_as_requirements(
    packages: tuple[str, ...], distributions: tuple[str, ...]
) -> None:
    """No package may rely on a transitive dependency."""
    providers = importlib.metadata.packages_distributions()
    declared = {Requirement(text).name for text in wheels.requirements(*distributions)}.union(wheels.PROJECTS)
    missing = set()
    for file in python_files(*packages):
        if file.name == "otlp_json.py":
            continue  # This module is for applications that install OpenTelemetry's SDK. See docs/sdk.md.
        if file == ROOT / "client/kvcommon/certificates.py":
            continue  # Only kvctl and the server import this module, and both require `cryptography`.
        for module, _ in imports(parse(file)):
            found = _providers(module, providers)
            if found and not found & declared:
                missing.add(f"{file.relative_to(ROOT)} imports {module} of {' or '.join(sorted(found))}")
    assert not missing, "\n".join(sorted(missing))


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
