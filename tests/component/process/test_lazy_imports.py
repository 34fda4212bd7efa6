"""Tests that the programs avoid unneeded imports, each of which adds 10 to 100 ms to their startup."""

from __future__ import annotations

import subprocess
import sys

import pytest

LIST = """
print(*{name.partition(".")[0] for name, module in sys.modules.items() if module})
print("otel-sdk" if "opentelemetry.sdk" in sys.modules else "")
"""
RUN = "from kvnode.process.command import _load_server; _load_server()"
ENTRY_POINT = "import kvnode.__main__"
"""The imports that run before kvnode installs its signal handlers."""
PUT = """
import kvctl.app
sys.argv = ["kvctl", "--endpoints", "127.0.0.1:1", "--timeout", "0.001", "put", "key", "value"]
try:
    kvctl.app.main()
except SystemExit as left:
    assert left.code == 4, left.code
"""
SDK = "import kvclient"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "forbidden"),
    [
        (RUN, "dotenv duckdb hdrh hypothesis kvctl pydantic_settings pygments rich typer yaml"),
        (ENTRY_POINT, "asyncio google grpc kvapi kvclient pydantic structlog typing uvloop"),
        (PUT, "aiohttp duckdb hdrh hypothesis kvnode lmdb otel-sdk prometheus_client structlog uvloop yaml"),
        (SDK, "duckdb hdrh kvctl kvnode otel-sdk prometheus_client pydantic rich typer"),
    ],
    ids=["kvnode run", "kvnode entry point", "kvctl put", "import kvclient"],
)
def test_program_imports_only_what_it_uses(code: str, forbidden: str) -> None:
    """If this test fails, move the import into the function that needs it."""
    done = subprocess.run(
        [sys.executable, "-c", f"import sys\n{code}\n{LIST}"], capture_output=True, text=True, check=True
    )
    assert set(done.stdout.split()) & set(forbidden.split()) == set()
