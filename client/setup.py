"""Adds the mypyc extension modules to the build. All other settings are in pyproject.toml."""

import sys
from pathlib import Path

from setuptools import setup

# tools/ is beside this file in a source distribution, and one level up in a clone.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tools"))
sys.path.insert(0, str(Path(__file__).resolve().parent / "tools"))
from compiled import CLIENT, setup_arguments

setup(**setup_arguments({".": CLIENT}))
