"""Lists the groups of tests. tests/README.md describes them.

The commands are run by bash, which expands their braces.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from tests.sim.compiled import SIMULATOR
from tools.ci.group import Group, turn_of
from tools.wheels import ROOT

# Tests with real nodes wait for much of their time, so they run beside the tests that only compute.
COMPUTING = "computing"
CLUSTERS = "clusters"
DEPLOYMENT = "deployment"

PYTEST = 'python -m pytest -q --junitxml="$JUNIT"'
WHEEL_PYTEST = f"{PYTEST} -o pythonpath="
THOROUGH = "slow or thorough or hypothesis"
"""The unit and component tests that `make test` leaves to `.ci/run`."""
BY_TEST = "--dist worksteal -n"
BY_FILE = "--dist loadfile -n"
"""Tests that start clusters share them within a file."""
IN_BACKGROUND = "nice -n 5"
"""Work that has no real timeouts yields the processor to the tests that have some."""


def _activate(*environments: str) -> dict[str, str]:
    """Return the variables that select virtual environments. Programs such as grpcurl come from .venv."""
    directories = [str(ROOT / name / "bin") for name in (*environments, ".venv")]
    return {"PATH": os.pathsep.join([*directories, os.environ["PATH"]])}


SOURCES = _activate()
# With PYTHONSAFEPATH, `python -m kvnode` does not find the sources in the working directory.
WHEEL = _activate(".venv-wheel") | {"PYTHONSAFEPATH": "1"}


def _all_of(*commands: str) -> str:
    """Return a command that runs each of `commands`, and fails if one of them has failed."""
    return "".join(f"{command} || status=$?; " for command in commands) + "exit ${status-0}"


def _parts(command: str, directory: str, count: int, smoke: str) -> list[str]:
    """Divide a pytest command by the files of tests/DIRECTORY. `smoke` selects what every part also runs."""
    files = sorted(file.name for file in (ROOT / "tests" / directory).rglob("test_*.py"))
    return [f"{command} -k '{' or '.join([smoke, *files[first::count]])}'" for first in range(count)]


def _deployment(name: str, *own_files: str, needs: Sequence[str] = ("wheel",), parts: int = 0) -> Group:
    """Return the optional group of the directory tests/NAME."""
    command = f"{WHEEL_PYTEST} tests/{name}"
    return Group(
        name,
        DEPLOYMENT,
        command,
        needs,
        WHEEL,
        smoke=f"{command} -m smoke",
        own_files=(f"tests/{name}/*", *own_files),
        parts=_parts(command, name, parts, "smoke"),
    )


FAST = (
    Group(
        "unit",
        COMPUTING,
        f"{PYTEST} {BY_TEST} 2 -m 'not ({THOROUGH})' tests/unit tests/golden tests/component",
        variables=SOURCES,
    ),
    Group(
        "style",
        CLUSTERS,
        _all_of(
            "ruff check .",
            "ruff format --check .",
            "PYTHONPATH=client lint-imports --no-cache",
            "pydoclint --quiet client/kvclient client/kvcommon client/kvtesting/cluster.py",
            "python tools/codec.py check",
        ),
        variables=SOURCES,
    ),
    Group("smoke", CLUSTERS, f"{PYTEST} -m smoke tests/integration", variables=SOURCES),
    Group("types", DEPLOYMENT, f"{IN_BACKGROUND} mypy", variables=SOURCES),
    Group("conventions", DEPLOYMENT, f"{IN_BACKGROUND} {PYTEST} tests/lint", variables=SOURCES),
)
"""The groups of `make test`. They need no compiler, and no programs but those in .venv."""

GRPCIO = f"{WHEEL_PYTEST} {BY_FILE} 3 -m 'not any_transport' tests/integration"
GRPCIO_SMOKE = [
    f"test_{name}.py"
    for name in (
        "bad_input",
        "changing_credentials",
        "forking_servers",
        "serve",
        "shutdown",
        "size_limits",
        "watch",
    )
]
LOWEST_SMOKE = (
    "tests/integration/test_serve.py"
    " tests/integration/test_trace_commands.py::test_stages_account_for_duration_of_all_operations"
)
LOWEST = (
    f"{LOWEST_SMOKE}"
    " tests/integration/test_transactions.py::test_cross_shard_txn_takes_branch_selected_by_comparisons"
    " tests/unit/{api,codec,config/test_settings.py,kvcommon/test_hashing.py,security/test_certificates.py}"
    " tests/unit/kvctl/{bench/test_{results,runner},traces/test_{store,waterfall}}.py"
    " tests/unit/observability/test_{logging,recorder,tracing}.py"
    " tests/unit/storage/test_{memtable,records,snapshot,store}.py"
    " tests/component/kvclient/test_{client,failures,metrics,package,tracing,transport}.py"
    " tests/component/kvctl/{test_{process,stats,usage_errors},bench/test_worker,console/test_server}.py"
    " tests/component/{metrics/test_server,observability/test_export,peer/test_grpc_transport}.py"
    " tests/sim/directed/{api,metrics/test_metrics.py}"
)
"""These tests exercise every direct dependency."""
SIMULATOR_BUILD = "tests/sim/test_compiled_build.py"
DIRECTED = f"{IN_BACKGROUND} {PYTEST} {BY_TEST} 2"
PINS = ("constraints.txt", "pyproject.toml", "client/pyproject.toml")

REMAINING = (
    Group("wheel", COMPUTING, "make wheel-venv"),
    Group("extras", DEPLOYMENT, "make .venv/.extra-{docs,test-slow}"),
    Group("frameworks-venv", DEPLOYMENT, "python tools/dependencies.py frameworks", variables=SOURCES),
    Group("lowest-venv", DEPLOYMENT, "python tools/dependencies.py lowest", variables=SOURCES),
    Group("protos", DEPLOYMENT, "python tools/proto.py check", variables=SOURCES),
    Group(
        "workflows",
        DEPLOYMENT,
        "PATH=$PATH:build/tools/bin actionlint -shellcheck= -pyflakes= .github/workflows/*.yml",
    ),
    # The result of these searches depends only on the model, and not on the Python code.
    Group(
        "model",
        DEPLOYMENT,
        f"{IN_BACKGROUND} {PYTEST} tests/model",
        variables=SOURCES,
        smoke=f"{IN_BACKGROUND} {PYTEST} -k old_is_new tests/model",
        own_files=("tests/model/*",),
    ),
    Group("wire", CLUSTERS, f"{PYTEST} tests/wire", variables=SOURCES),
    # The image of these tests is pure Python, so they run while the rest of their lane waits for the wheel.
    Group(
        "kubernetes",
        CLUSTERS,
        f"{PYTEST} tests/kubernetes",
        variables=SOURCES,
        smoke=f"{PYTEST} -m smoke tests/kubernetes",
        parts=_parts(f"{PYTEST} tests/kubernetes", "kubernetes", 3, "smoke"),
        own_files=(
            "tests/kubernetes/*",
            "deploy/helm/*",
            "deploy/image/*",
            "Containerfile",
            "docs/kubernetes.md",
            "tests/containers/engine.py",
            "tests/systemd/sandbox/*",
            "tools/etcd.py",
        ),
    ),
    Group(
        "integration",
        CLUSTERS,
        f"{WHEEL_PYTEST} {BY_FILE} 3 tests/integration tests/etcd_compat/test_tools.py",
        ("wheel", "extras"),
        WHEEL,
        is_halved=True,
    ),
    Group(
        "grpcio",
        CLUSTERS,
        GRPCIO,
        ("wheel",),
        WHEEL | {"KVNODE_TRANSPORT": "grpcio"},
        smoke=f"{WHEEL_PYTEST} {BY_FILE} 3 tests/integration/{{{','.join(GRPCIO_SMOKE)}}}",
        parts=_parts(GRPCIO, "integration", 2, " or ".join(GRPCIO_SMOKE)),
        # Beside `integration`, six clusters would share two cores and miss their timeouts.
        keeps_lane=True,
        own_files=(
            "constraints.txt:grpcio*",
            "constraints.txt:protobuf",
            "client/kvcommon/transport.py",
            "kvnode/api/listener.py",
            "kvnode/peer/grpc_transport.py",
        ),
    ),
    Group(
        "unit-slow",
        COMPUTING,
        f"{PYTEST} -m '{THOROUGH}' tests/unit tests/golden tests/component",
        variables=SOURCES,
        is_halved=True,
    ),
    # mypyc gives some Python code another meaning, so the tests of compiled packages run on both builds.
    Group(
        "unit-compiled",
        COMPUTING,
        f"{WHEEL_PYTEST} {BY_TEST} 2 -m 'not slow and not interpreted'"
        " --ignore=tests/unit/{benchmarks,config,doctor,kvctl}"
        " tests/unit tests/golden tests/component/{kvwire,storage} tests/sim/directed",
        ("wheel",),
        WHEEL,
        is_halved=True,
    ),
    Group(
        "fuzz", COMPUTING, f"{IN_BACKGROUND} {PYTEST} {BY_TEST} 2 tests/fuzz tests/nemesis", variables=SOURCES
    ),
    Group(
        "simulator",
        COMPUTING,
        f"{IN_BACKGROUND} {PYTEST} {BY_TEST} 2 --ignore={{{SIMULATOR_BUILD},tests/sim/directed}} tests/sim",
        variables=SOURCES,
        is_halved=True,
    ),
    # The smoke test is what `unit-compiled` leaves out, so every directed test runs on one of the builds.
    Group(
        "directed",
        COMPUTING,
        f"{DIRECTED} tests/sim/directed",
        variables=SOURCES,
        smoke=f"{DIRECTED} -m 'slow or interpreted' tests/sim/directed",
        keeps_lane=True,
        is_halved=True,
    ),
    Group(
        "simulator-build",
        COMPUTING,
        f"{IN_BACKGROUND} {PYTEST} {SIMULATOR_BUILD}",
        variables=SOURCES | {"KVNODE_SIM_COMPILED": "1"},
        smoke=f"{PYTEST} -m 'not slow' {SIMULATOR_BUILD}",
        own_files=(SIMULATOR_BUILD, "tests/sim/compiled.py", *SIMULATOR),
    ),
    Group(
        "mutants",
        COMPUTING,
        f"{IN_BACKGROUND} python -m tests.sim.mutants --turn {turn_of(ROOT)}",
        variables=SOURCES,
        scope="15 mutants, in their turn",
    ),
    Group(
        "frameworks",
        DEPLOYMENT,
        f"{PYTEST} {BY_FILE} 2 tests/frameworks",
        ("frameworks-venv",),
        _activate(".venv-frameworks"),
        smoke=f"{PYTEST} -k 'example or shared_clients' tests/frameworks",
        own_files=("tests/frameworks/*", "client/kvclient/contrib/*", "docs/frameworks/*", "constraints.txt"),
    ),
    Group(
        "example",
        DEPLOYMENT,
        f"cd examples/fastapi_service && {PYTEST}",
        ("frameworks-venv",),
        _activate(".venv-frameworks"),
    ),
    Group(
        "lowest",
        DEPLOYMENT,
        f"{PYTEST} {LOWEST}",
        ("lowest-venv",),
        _activate(".venv-lowest"),
        smoke=f"{PYTEST} {LOWEST_SMOKE}",
        own_files=(*PINS, "tools/dependencies.py"),
    ),
    Group(
        "site",
        DEPLOYMENT,
        f"{PYTEST} tests/site",
        ("extras",),
        SOURCES,
        smoke=f"{PYTEST} --ignore=tests/site/test_browser.py tests/site",
        own_files=("tests/site/*", "tools/docs_site/*", "mkdocs.yml", "constraints.txt"),
    ),
    Group(
        "console",
        DEPLOYMENT,
        f"{WHEEL_PYTEST} tests/console",
        ("wheel", "extras"),
        WHEEL,
        smoke=f"{WHEEL_PYTEST} -m smoke tests/console",
        own_files=("tests/console/*", "client/kvctl/console/*", "client/kvctl/activity/*", "constraints.txt"),
    ),
    _deployment(
        "power",
        "kvnode/storage/*",
        "kvnode/resharding/*",
        "client/kvcommon/portable.py",
        "constraints.txt:lmdb",
    ),
    _deployment(
        "systemd",
        "systemd/*",
        "deploy/debian/*",
        "tools/deb.py",
        "tools/interpreter.py",
        "docs/operations/*",
        "kvnode/process/*",
        parts=3,
    ),
    _deployment(
        "containers",
        "Containerfile",
        ".dockerignore",
        "deploy/compose/*",
        "deploy/image/*",
        "docs/containers.md",
        "monitoring/*",
        "constraints.txt",
    ),
    _deployment(
        "packaging",
        *PINS,
        "setup.py",
        "client/setup.py",
        "deploy/debian/*",
        "docs/install.md",
        "Makefile",
        "tools/dependencies.py",
        "tools/mypyc.ini",
        *(
            f"tools/{name}.py"
            for name in ("check_wheel", "compiled", "deb", "dist", "release_notes", "wheels")
        ),
        needs=("wheel", "extras"),
        parts=2,
    ),
)
"""The groups that `.ci/run` runs after `make test`."""

NEVER_RUN = (
    "Not run: `make etcd-compat`, `make celery-suite`, the other mutants, and the randomized targets that "
    "tests/README.md lists."
)
