"""Applies a reloaded configuration to a running node, and reports the settings that require a restart.

Only the settings in `RELOADABLE` take effect without a restart. No guarantee depends on their old values, and
the components that use them read them again on each use. An invalid configuration file changes nothing.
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
    """The components of a running process that a reload can change."""

    node: Node
    disk: RealDisk
    certificates: CertificateReloader


def _apply_tracing(running: Running, config: Config) -> None:
    running.node.core.telemetry.tracing.configure(config.tracing)
    running.node.core.telemetry.recorder.configure(config.tracing)


def _apply_quota(running: Running, config: Config) -> None:
    running.disk.quota_bytes = config.storage.quota_bytes


def _apply_flush_settings(running: Running, config: Config) -> None:
    flusher = running.node.storage.flusher
    storage = config.storage
    flusher.memtable_size_bytes_max = storage.memtable_size_bytes
    flusher.interval = storage.flush_interval_s


RELOADABLE: Mapping[str, Callable[[Running, Config], None]] = {
    "log.level": lambda running, config: set_level(config.log.level),
    "storage.quota_bytes": _apply_quota,
    "storage.memtable_size_bytes": _apply_flush_settings,
    "storage.flush_interval_s": _apply_flush_settings,
    "tracing.sample_ratio": _apply_tracing,
    "tracing.parent_based": _apply_tracing,
    "tracing.head_sample_base_rate_max": _apply_tracing,
    "tracing.slow_ms": _apply_tracing,
    "tracing.tail_samples_per_s_max": _apply_tracing,
    # The history reads these from the node's configuration whenever it needs them.
    "history.size_bytes_max": lambda running, config: None,
    "health.slow_disk_ms": lambda running, config: None,
    "health.slow_event_loop_ms": lambda running, config: None,
    "health.slow_network_ms": lambda running, config: None,
}
"""The settings that can change while the node runs, each with the function that applies it."""


class Change(NamedTuple):
    """A setting whose new value differs from the value in effect."""

    setting: str
    old: Any
    new: Any

    def __str__(self) -> str:
        return f"{self.setting} = {self.new!r} (was {self.old!r})"


def changes(running: Config, wanted: Config) -> list[Change]:
    """Return the settings that differ, in section order."""
    # Secrets in these dumps compare by value, but are masked when printed.
    before = running.model_dump()
    after = wanted.model_dump()
    return [
        Change(f"{section}.{name}", old, after[section][name])
        for section, values in before.items()
        for name, old in values.items()
        if after[section][name] != old
    ]


def apply(running: Running, wanted: Config) -> tuple[list[Change], list[Change]]:
    """Apply the reloadable changes. Return them, and the changes that require a restart.

    Raises:
        ConfigError: The new certificates cannot be used. Nothing was changed.
    """
    node = running.node
    applied: list[Change] = []
    need_restart: list[Change] = []
    secured = node.config.model_copy(update={"security": wanted.security})
    # The security settings change together, and first, because loading their files may raise.
    if running.certificates.can_change and _is_valid(secured):
        running.certificates.configure(secured)
        applied = changes(node.config, secured)
        node.config = secured
    for change in changes(node.config, wanted):
        mixed = _with_setting(node.config, wanted, change.setting)
        if change.setting in RELOADABLE and _is_valid(mixed):
            RELOADABLE[change.setting](running, wanted)
            node.config = mixed
            applied.append(change)
        else:
            need_restart.append(change)
    return applied, need_restart


def _is_valid(config: Config) -> bool:
    """Return True if the settings are consistent with each other.

    A reloadable setting may depend on one that requires a restart, as a quota does on the segment size.
    """
    try:
        Config.model_validate(config.model_dump())
    except ValidationError:
        return False
    return True


def _with_setting(config: Config, wanted: Config, setting: str) -> Config:
    """Return a copy of `config` with one setting taken from `wanted`."""
    name, _, field = setting.partition(".")
    section = getattr(config, name).model_copy(update={field: getattr(getattr(wanted, name), field)})
    return config.model_copy(update={name: section})
