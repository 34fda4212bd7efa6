"""Environments in which Python processes lack what macOS or Windows lacks. See `sitecustomize`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Literal


def environment_like(system: Literal["macos", "windows"]) -> dict[str, str]:
    """Return the environment for such a process and its descendants. Only Linux needs the imitation."""
    if sys.platform != "linux":
        return dict(os.environ)
    path = os.pathsep.join(filter(None, (str(Path(__file__).parent), os.environ.get("PYTHONPATH"))))
    return os.environ | {"PYTHONPATH": path, "IMITATED_SYSTEM": system}
