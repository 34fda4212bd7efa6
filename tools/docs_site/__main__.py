"""Builds the documentation site into build/site, or serves a preview that follows changes to docs/.

    python -m tools.docs_site build
    python -m tools.docs_site serve

The first run downloads the site's scripts with npm. The site itself needs no network.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Mapping
from pathlib import Path

import yaml

from tools.docs_site import pages
from tools.docs_site.pages import DOCS, ROOT, SiteError

CONFIG = ROOT / "mkdocs.yml"
SOURCE = ROOT / "build" / "site-source"
NPM_CACHE = ROOT / "build" / "npm"
SCRIPTS = {
    # Keep the major version that the theme would load from a CDN, because its styles depend on it.
    pages.MERMAID: ("mermaid", "12.4.1", "dist/mermaid.min.js"),
    "assets/npm/iframe-worker.js": ("iframe-worker", "1.0.4", "shim/index.js"),
}
"""The npm package, its version and the file in it, for each third-party script of the site."""
ZENSICAL = (sys.executable, "-m", "zensical")


def npm_file(package: str, version: str, path: str) -> bytes:
    """Return a file of an npm package. The package is downloaded once, without its dependencies."""
    archive = NPM_CACHE / f"{package}-{version}.tgz"
    if not archive.exists():
        if shutil.which("npm") is None:
            raise SiteError(f"downloading {package} needs npm (on Debian: apt-get install npm)")
        NPM_CACHE.mkdir(parents=True, exist_ok=True)
        command = ["npm", "pack", "--loglevel=error", f"{package}@{version}"]
        if subprocess.run(command, cwd=NPM_CACHE, stdout=subprocess.DEVNULL).returncode:
            raise SiteError(f"npm could not download {package}@{version}; see its error above")
    with tarfile.open(archive) as files:
        return files.extractfile(f"package/{path}").read()


def stage(scripts: Mapping[str, bytes]) -> None:
    """Update `SOURCE`. Unchanged files are not written, so that a preview rebuilds only what has changed."""
    files = pages.collect()
    pages.check_navigation(yaml.load(CONFIG.read_text(encoding="utf-8"), yaml.BaseLoader)["nav"], files)
    wanted = {SOURCE / name: content for name, content in {**files, **scripts}.items()}
    for path in list(SOURCE.rglob("*")):
        if path.is_file() and path not in wanted:
            path.unlink()
    for path, content in wanted.items():
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def serve(scripts: Mapping[str, bytes]) -> int:
    """Run the preview server until Ctrl-C, and stage the pages again whenever one of them changes."""
    staged = _modification_times()
    with subprocess.Popen([*ZENSICAL, "serve"], cwd=ROOT) as server:
        try:
            while server.poll() is None:
                time.sleep(0.5)
                try:
                    if (current := _modification_times()) != staged:
                        staged = current
                        stage(scripts)
                except (SiteError, FileNotFoundError) as error:  # Editors replace files while they save.
                    print(f"docs: {error}", file=sys.stderr)
        except KeyboardInterrupt:
            return 0
        finally:
            server.terminate()
    return server.returncode


def _modification_times() -> dict[Path, float]:
    return {path: path.stat().st_mtime for path in (*DOCS.rglob("*"), *ROOT.glob("*.md"))}


def main(arguments: list[str]) -> int:
    """Run the command and return the exit code."""
    if arguments not in (["build"], ["serve"]):
        print(__doc__, file=sys.stderr)
        return 2
    try:
        scripts = {name: npm_file(*origin) for name, origin in SCRIPTS.items()}
        stage(scripts)
    except SiteError as error:
        print(f"docs: {error}", file=sys.stderr)
        return 1
    if arguments == ["serve"]:
        return serve(scripts)
    return subprocess.run([*ZENSICAL, "build", "--clean"], cwd=ROOT).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
