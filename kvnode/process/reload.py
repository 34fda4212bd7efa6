"""A configuration read again while the node runs: what can change then is changed, the rest is said to need a restart.

Owns which settings can. Those that may: nothing was promised on their strength, and one place reads them each time. Never
applies half of a file: one that cannot be used as a whole changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from pydantic import ValidationError

from kvnode.config.settings import Config
from kvnode.node import Node
from kvnode.observability.logging import set_level
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.storage.disk import RealDisk


class Running(NamedTuple):
    """What of a process a new configuration reaches."""

    node: Node
    disk: RealDisk
    certificates: CertificateReloader


def _tracing(running: Running, config: Config) -> None:
    running.node.env.telemetry.tracing.settings = config.tracing
    running.node.env.telemetry.recorder.keep(config.tracing)


def _quota(running: Running, config: Config) -> None:
    running.disk.quota_bytes = config.storage.quota_bytes


def _flushes(running: Running, config: Config) -> None:
    flusher = running.node.storage.flusher
    storage = config.storage
    flusher.memtable_size_bytes = storage.memtable_size_bytes
    flusher.interval = storage.flush_interval_s
    space = running.node.storage.space
    space.storage = space.storage.model_copy(update={"memtable_size_bytes": storage.memtable_size_bytes})


RELOADABLE: Mapping[str, Callable[[Running, Config], None]] = {
    "log.level": lambda running, config: set_level(config.log.level),
    "storage.quota_bytes": _quota,
    "storage.memtable_size_bytes": _flushes,
    "storage.flush_interval_s": _flushes,
    "tracing.sample_ratio": _tracing,
    "tracing.head_sample_base_rate_max": _tracing,
    "tracing.slow_ms": _tracing,
    "tracing.tail_samples_per_s_max": _tracing,
}
"""Settings that can change while the node runs, and what makes a new value count."""


class Change(NamedTuple):
    """A setting that the file now says otherwise than the node has it."""

    setting: str
    old: Any
    new: Any

    def __str__(self) -> str:
        return f"{self.setting} = {self.new!r} (was {self.old!r})"


def changes(running: Config, wanted: Config) -> list[Change]:
    """What differs, by setting, in the order of the sections."""
    # (in which secrets are told apart, and not shown)
    before = running.model_dump()
    after = wanted.model_dump()
    return [
        Change(f"{section}.{name}", old, after[section][name])
        for section, values in before.items()
        for name, old in values.items()
        if after[section][name] != old
    ]


def apply(running: Running, wanted: Config) -> tuple[list[Change], list[Change]]:
    """Applies what can be applied; answers that, and what takes a restart. Raises `ConfigError`, with nothing changed."""
    node = running.node
    applied: list[Change] = []
    waiting: list[Change] = []
    secured = node.config.model_copy(update={"security": wanted.security})
    if running.certificates.can_change and _is_valid(
        secured
    ):  # First, as it may raise; and all its settings or none.
        running.certificates.configure(secured)
        applied = changes(node.config, secured)
        node.config = secured
    for change in changes(node.config, wanted):
        mixed = _with(node.config, wanted, change.setting)
        if change.setting in RELOADABLE and _is_valid(mixed):
            RELOADABLE[change.setting](running, wanted)
            node.config = mixed
            applied.append(change)
        else:
            waiting.append(change)
    return applied, waiting


def _is_valid(config: Config) -> bool:
    """Whether settings fit together: a new one may be meant for others that take a restart, as a quota for smaller segments."""
    try:
        Config.model_validate(config.model_dump())
    except ValidationError:
        return False
    return True


def _with(config: Config, wanted: Config, setting: str) -> Config:
    """`config` with one setting as `wanted` has it: the next reload compares with that."""
    name, _, field = setting.partition(".")
    section = getattr(config, name).model_copy(update={field: getattr(getattr(wanted, name), field)})
    return config.model_copy(update={name: section})
