"""Adds the mypyc extension modules to the build. All other settings are in pyproject.toml."""

import os
import sys
from pathlib import Path

from setuptools import setup

sys.path.insert(0, str(Path(__file__).resolve().parent / "tools"))
from compiled import commands, extensions

setup(
    ext_modules=extensions("."), cmdclass=commands("."), options={"build_ext": {"parallel": os.cpu_count()}}
)
