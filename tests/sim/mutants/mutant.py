"""Defines mutants as text replacements, and applies them through an import hook.

No file is modified. The hook affects only later imports, so each mutant runs in its own `worker` process.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from pathlib import Path
from types import CodeType, ModuleType

ROOT = Path(__file__).parents[3]
CLIENT_PACKAGES = ("kvclient", "kvcommon", "kvctl", "kvwire")


@dataclass(frozen=True)
class Change:
    """A replacement of `old` by `new` in the source of `module`, where `old` must occur exactly once."""

    module: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, and the source changes that inject it."""

    name: str
    description: str
    """A description of the bug, with a reference if another system has had it."""
    scenarios: tuple[str, ...]
    """The names in `tests.sim.faults.SCENARIOS` to run, starting with the most likely to expose the bug."""
    changes: tuple[Change, ...]
    seed_prefix: str = ""
    """The start of each new seed, by which the simulator enables a feature such as splits."""

    def source(self, module: str, original: str) -> str:
        """Return the mutated source. Raise `ValueError` unless each replaced text occurs exactly once."""
        for change in self.changes:
            if change.module == module:
                found = original.count(change.old)
                if found != 1:
                    raise ValueError(
                        f"mutant {self.name}: its text occurs {found} times in {module}, but must occur "
                        f"once; update the mutant to match the product:\n{change.old}"
                    )
                original = original.replace(change.old, change.new)
        return original

    def modules(self) -> list[str]:
        """Return the names of the modules that the mutant changes."""
        return list(dict.fromkeys(change.module for change in self.changes))

    def code(self, module: str) -> CodeType:
        """Compile the mutated source of a module."""
        path = path_of(module)
        return compile(self.source(module, path.read_text()), str(path), "exec", dont_inherit=True)


def path_of(module: str) -> Path:
    """Return the path of a product module's source file."""
    parts = module.split(".")
    base = ROOT / "client" if parts[0] in CLIENT_PACKAGES else ROOT
    return base.joinpath(*parts).with_suffix(".py")


class _Loader(importlib.machinery.SourceFileLoader):
    """A loader that compiles the mutated source and bypasses the bytecode cache."""

    mutant: Mutant

    def get_code(self, fullname: str) -> CodeType:
        """Return the module's mutated code."""
        return self.mutant.code(fullname)


class ImportHook(MetaPathFinder):
    """An import hook that applies a mutant. Creating the hook installs it."""

    def __init__(self, mutant: Mutant) -> None:
        imported = [module for module in mutant.modules() if module in sys.modules]
        if imported:
            raise RuntimeError(f"cannot install mutant {mutant.name}: already imported {', '.join(imported)}")
        self._mutant = mutant
        self.loaded: dict[str, None] = {}
        sys.meta_path.insert(0, self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return a spec with the mutating loader, or None if the mutant does not change the module."""
        if fullname not in self._mutant.modules():
            return None
        loader = _Loader(fullname, str(path_of(fullname)))
        loader.mutant = self._mutant
        self.loaded[fullname] = None
        return importlib.util.spec_from_file_location(fullname, path_of(fullname), loader=loader)

    def check(self) -> None:
        """Raise `RuntimeError` if a mutated module was never imported, so that the bug is missing."""
        missing = [module for module in self._mutant.modules() if module not in self.loaded]
        if missing:
            raise RuntimeError(
                f"mutant {self._mutant.name}: the simulator did not import {', '.join(missing)}"
            )
