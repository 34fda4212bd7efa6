"""Resolves the project's dependencies with uv, from the package indexes that pip is configured to use.

    python tools/dependencies.py lock         # add and remove pins in constraints.txt, and keep the others
    python tools/dependencies.py upgrade      # move every pin to the newest allowed version
    python tools/dependencies.py development  # install the project and its tools into this environment
    python tools/dependencies.py extra NAME   # add an extra to this environment
    python tools/dependencies.py lowest       # install the lowest allowed versions into .venv-lowest
    python tools/dependencies.py frameworks   # install the adapters' frameworks into .venv-frameworks

The lock file is constraints.txt instead of uv.lock, because pip can read it and it names no package index.
"""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tools import wheels

LOWEST_VENV = wheels.ROOT / ".venv-lowest"
FRAMEWORKS_VENV = wheels.ROOT / ".venv-frameworks"
FRAMEWORKS = "kvnode[celery,django,key-value,langgraph,limits,test-frameworks]"
TEST_TOOLS = (
    "anyio",
    "hypothesis",
    "pytest",
    "pytest-asyncio",
    "pytest-timeout",
    "pytest-xdist",
    "pyyaml",
    "ruff",
    "trustme",
)
UV_VARIABLES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}
"""The environment variable that passes each pip setting to uv, which does not read pip's configuration."""


def lock(*options: str) -> None:
    """Write constraints.txt, which is valid for every supported Python version and platform."""
    requirements = wheels.requirements("kvnode[bench,dev,docs,dist,fuzz,test-slow]", FRAMEWORKS)
    compile_pins(
        [*requirements, *wheels.build_requirements()],
        wheels.CONSTRAINTS,
        "--universal",
        "--python-version=3.14",
        "--custom-compile-command=make lock",
        *options,
    )


def install_lowest(venv: Path, requirements: list[str], tools: Sequence[str], *options: str) -> None:
    """Install the lowest allowed version of each requirement, and the test tools, into `venv`.

    `options` are passed to uv's resolver.
    """
    pins = venv / "requirements.txt"
    uv("venv", "--allow-existing", f"--python={sys.executable}", venv)
    # uv prefers the pins that are already in its output file, except for packages that it must "upgrade".
    # Test tools and indirect dependencies therefore keep their locked versions wherever those still fit.
    shutil.copy(wheels.CONSTRAINTS, pins)
    unpinned = [f"--upgrade-package={re.split('[<>=;]', requirement)[0]}" for requirement in requirements]
    compile_pins([*requirements, *tools], pins, "--resolution=lowest-direct", *unpinned, *options)
    uv("pip", "sync", f"--python={venv}", pins)
    site_packages = next(venv.glob("lib/*/site-packages"))
    (site_packages / "kvnode.pth").write_text(f"{wheels.ROOT}\n{wheels.ROOT / 'client'}\n")


def install_frameworks() -> None:
    """Install the project and the frameworks of its adapters, with their locked versions.

    They have their own environment, because their pytest plugins would slow down all other tests.
    """
    uv("venv", "--allow-existing", f"--python={sys.executable}", FRAMEWORKS_VENV)
    install(FRAMEWORKS_VENV, FRAMEWORKS, wheels.ROOT)


def install(venv: Path, distribution: str, *projects: Path) -> None:
    """Install the locked requirements of "name[extra,...]", and the `projects` in editable mode."""
    command = ("pip", "install", f"--python={venv}", f"--constraint={wheels.CONSTRAINTS}")
    uv(*command, *wheels.requirements(distribution), *wheels.build_requirements())
    # A dependency without a wheel needs its own build requirements, so only our projects skip the isolation.
    for project in projects:
        uv(*command, "--no-build-isolation", "--no-deps", f"--editable={project}")


def compile_pins(requirements: list[str], output: Path, *options: str) -> None:
    """Resolve `requirements` and write one pin per package to `output`."""
    stdin = "\n".join(requirements)
    uv("pip", "compile", "--no-annotate", f"--output-file={output}", *options, "-", stdin=stdin)


def uv(*arguments: str | Path, stdin: str = "") -> None:
    """Run uv, and exit if it fails. Variables that the caller has set take precedence over pip's settings."""
    command = [sys.executable, "-m", "uv", "--quiet", *arguments]
    environment = pip_settings() | wheels.ENVIRONMENT
    if subprocess.run(command, input=stdin, text=True, env=environment).returncode:
        sys.exit("dependencies: uv failed; see its error above")


def pip_settings() -> dict[str, str]:
    """Return pip's index and network settings as environment variables for uv."""
    listing = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    settings = dict(line.split("=", 1) for line in listing.splitlines())
    variables = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # Consider all indexes, as pip does.
    for section in ("global", "install", ":env:"):  # A later section overrides an earlier one.
        for name, variable in UV_VARIABLES.items():
            if value := settings.get(f"{section}.{name}"):
                separator = "," if name == "find-links" else " "
                variables[variable] = separator.join(ast.literal_eval(value).split())
    return variables


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["lock"]:
            lock()
        case ["upgrade"]:
            lock("--upgrade")
        case ["development"]:
            install(Path(sys.prefix), "kvnode[dev]", wheels.ROOT / "client", wheels.ROOT)
        case ["extra", name]:
            install(Path(sys.prefix), f"kvnode[{name}]")
        case ["lowest"]:
            install_lowest(LOWEST_VENV, wheels.requirements("kvnode", "kvnode-client[cli]"), TEST_TOOLS)
        case ["frameworks"]:
            install_frameworks()
        case _:
            sys.exit(__doc__)
