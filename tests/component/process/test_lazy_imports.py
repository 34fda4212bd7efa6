"""Tests that the programs avoid unneeded imports, each of which adds 10 to 100 ms to their startup."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvctl.playground.cluster import Playground

LIST = """
print(*(name for name, module in sys.modules.items() if module))
"""
RUN = "from kvnode.process.command import _load_server; _load_server()"
ENTRY_POINT = "import kvnode.__main__"
"""The imports that run before kvnode installs its signal handlers."""
SDK = "import kvclient"
ALL_COMMANDS = "import kvctl.app; list(kvctl.app.LazyCommands().values())"
"""The imports of `kvctl --help-all` and of the completion of command names."""
KVCTL = """
from kvctl.__main__ import main
try:
    main()
except SystemExit as left:
    assert left.code == 4, left.code
"""
"""Runs a kvctl command whose cluster is unavailable."""
UNUSED_BY_KEY_COMMANDS = (
    "aiohttp cryptography duckdb hdrh hypothesis kvclient._async kvnode lmdb opentelemetry "
    "prometheus_client psutil pydantic pygments rich.console structlog tomllib uvloop yaml"
)


def imported_by(code: str, *arguments: str) -> set[str]:
    """Run `code` in a new interpreter, and return the names of all modules that it has imported."""
    command = [sys.executable, "-c", f"import sys\n{code}\n{LIST}", *arguments]
    return set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "forbidden"),
    [
        (RUN, "dotenv duckdb hdrh hypothesis kvctl pydantic_settings pygments rich typer yaml"),
        (ENTRY_POINT, "asyncio google grpc kvapi kvclient pydantic structlog typing uvloop"),
        (SDK, "duckdb hdrh kvctl kvnode opentelemetry prometheus_client pydantic rich typer"),
        (
            ALL_COMMANDS,
            "duckdb grpc hdrh kvclient kvctl.bench.plan kvctl.console kvctl.traces.store pydantic "
            "jinja2 rich.console starlette uvicorn",
        ),
        ("import kvctl.console.server", "duckdb"),
        ("import kvctl.bench.run", "hdrh"),
    ],
    ids=["kvnode run", "kvnode entry point", "import kvclient", "all kvctl commands", "console", "bench"],
)
def test_program_imports_only_what_it_uses(code: str, forbidden: str) -> None:
    """If this test fails, move the import into the function that needs it."""
    assert imported_by(code) & set(forbidden.split()) == set()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["get key", "put key value"])
def test_kvctl_imports_only_the_invoked_command(command: str, tmp_path: Path) -> None:
    Playground.create(tmp_path / "playground", 1, 17401)
    imported = imported_by(KVCTL, "--dir", str(tmp_path / "playground"), "-t", "0.001", *command.split())
    assert {name for name in imported if name.startswith("kvctl.commands.")} == {"kvctl.commands.keys"}
    assert imported & set(UNUSED_BY_KEY_COMMANDS.split()) == set()


@pytest.mark.slow
@pytest.mark.parametrize("is_set_by_variables", [False, True])
def test_client_finds_providers_although_it_has_not_imported_opentelemetry(is_set_by_variables: bool) -> None:
    """The application imports OpenTelemetry after the client's first lookups, or only sets its variables."""
    code = """
import os, sys
from kvclient._metrics import DurationMetric
from kvclient._tracing import PROVIDER_CHECK_INTERVAL, Tracing, metadata_of
tracing, durations = Tracing(), DurationMetric()
assert (tracing._tracer(), durations._find_histogram(), metadata_of(None)) == (None, None, None)
assert "opentelemetry" not in sys.modules
if sys.argv[1] == "True":
    os.environ["OTEL_PYTHON_TRACER_PROVIDER"] = "sdk_tracer_provider"
    os.environ["OTEL_PYTHON_METER_PROVIDER"] = "sdk_meter_provider"
else:
    from opentelemetry import metrics, trace
    from opentelemetry.sdk import metrics as sdk_metrics, trace as sdk_trace
    trace.set_tracer_provider(sdk_trace.TracerProvider())
    metrics.set_meter_provider(sdk_metrics.MeterProvider())
assert any(tracing._tracer() for _ in range(PROVIDER_CHECK_INTERVAL))
assert durations._find_histogram()
"""
    subprocess.run([sys.executable, "-c", code, str(is_set_by_variables)], check=True)


@pytest.mark.slow
def test_long_running_kvctl_collects_garbage_as_usual() -> None:
    code = """
import gc
from kvctl.__main__ import ALLOCATIONS_BEFORE_FIRST_COLLECTION, postpone_first_collection
before = gc.get_threshold()
postpone_first_collection()
assert gc.get_threshold() != before
objects = [[] for _ in range(2 * ALLOCATIONS_BEFORE_FIRST_COLLECTION)]
assert (gc.get_threshold(), gc.callbacks) == (before, [])
"""
    subprocess.run([sys.executable, "-c", code], check=True)
