"""Adds the mypyc extension modules to the build. All other settings are in pyproject.toml."""

import sys
from pathlib import Path

from setuptools import setup

sys.path.insert(0, str(Path(__file__).resolve().parent / "tools"))
from compiled import PACKAGES, setup_arguments

setup(**setup_arguments(PACKAGES))
