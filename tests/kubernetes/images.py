"""Builds the images that the test's node needs, without a registry."""

from __future__ import annotations

import shutil
from pathlib import Path

from kvnode import __version__
from tests.containers.engine import build_options, start_engine_with_base
from tests.support.source_files import ROOT
from tools import wheels

RECIPE = ("Containerfile", ".dockerignore", "deploy/image", "constraints.txt")
IMAGE = f"docker.io/library/kvnode:{__version__}"
_PAUSE = """
FROM scratch
COPY catatonit /pause
USER 65535:65535
ENTRYPOINT ["/pause", "-P"]
"""


def image_archives(scratch: Path) -> Path:
    """Return a cached directory with the archives of the pause image and of kvnode as pure Python."""

    def build(target: Path) -> None:
        context = scratch / "context"
        wheels.copy_sources(context)
        for name in RECIPE:
            (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, context / name)
        (scratch / "Pause").write_text(_PAUSE)
        with start_engine_with_base(scratch) as engine:
            engine.run(
                f"""
                podman build {build_options(scratch)} --build-arg COMPILE=0 --tag {IMAGE} context
                podman save --output {target}/kvnode.tar {IMAGE}
                cp "$(command -v catatonit)" .
                podman build --file Pause --tag pause .
                podman save --output {target}/pause.tar localhost/pause
                """,
                scratch,
                online=True,
            )

    return wheels.cached("kubernetes-images", (*wheels.COPIED, *RECIPE), build)
