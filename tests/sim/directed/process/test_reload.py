"""Tests which settings a reload (SIGHUP) applies, and which it reports as needing a restart."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog

from kvnode.config.settings import Config
from kvnode.process import reload
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.storage.disk import RealDisk
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    root = logging.getLogger()
    level = root.level
    yield
    root.setLevel(level)
    structlog.reset_defaults()


def changed(config: Config, **sections: dict[str, Any]) -> Config:
    """Return a validated copy of `config` with the given values changed."""
    tree = config.model_dump()
    for section, values in sections.items():
        tree[section].update(values)
    return Config.model_validate(tree)


def running(nodes: InMemoryCluster) -> reload.Running:
    """Return the reload target for n1, with a disk object that supports a quota."""
    node = nodes.nodes["n1"]
    certificates = CertificateReloader(
        node.config, Authenticator(node.config.security, Audit(node.loop)), lambda: None
    )
    return reload.Running(node, RealDisk.__new__(RealDisk), certificates)


@on_in_memory_cluster
async def test_reload_applies_every_reloadable_setting(nodes: InMemoryCluster) -> None:
    """The test changes every setting in `RELOADABLE` and checks the components that use them."""
    target = running(nodes)
    node = target.node
    wanted = changed(
        node.config,
        log={"level": "error"},
        storage={"quota_bytes": 1 << 40, "memtable_size_bytes": 1 << 20, "flush_interval_s": 7.0},
        tracing={
            "sample_ratio": 0.5,
            "parent_based": False,
            "slow_ms": 3.0,
            "head_sample_base_rate_max": 9,
            "tail_samples_per_s_max": 77,
        },
        history={"size_bytes_max": 1 << 24},
        health={"slow_disk_ms": 7, "slow_event_loop_ms": 8, "slow_network_ms": 9},
    )
    applied, waiting = reload.apply(target, wanted)
    assert {change.setting for change in applied} == set(reload.RELOADABLE)
    assert waiting == []
    assert target.disk.quota_bytes == 1 << 40
    assert (node.storage.flusher.memtable_size_bytes, node.storage.flusher.interval) == (1 << 20, 7.0)
    assert node.core.telemetry.tracing.settings.sample_ratio == 0.5
    assert logging.getLogger().level == logging.ERROR
    assert (node.config.history, node.config.health) == (wanted.history, wanted.health)
    assert reload.apply(target, wanted) == ([], [])


@on_in_memory_cluster
async def test_reload_defers_a_setting_that_depends_on_one_needing_a_restart(nodes: InMemoryCluster) -> None:
    """The new quota suits the new segment size, but is less than two of the current segments.

    If the node applied it, it would reject writes until the restart.
    """
    target = running(nodes)
    target.disk.quota_bytes = before = target.node.config.storage.quota_bytes
    wanted = changed(
        target.node.config,
        storage={
            "ballast_size_bytes": 0,
            "segment_size_bytes": 1 << 16,
            "quota_bytes": 1 << 20,
            "flush_interval_s": 7.0,
        },
    )
    applied, waiting = reload.apply(target, wanted)
    assert [change.setting for change in applied] == ["storage.flush_interval_s"]
    assert "storage.quota_bytes" in [change.setting for change in waiting]
    assert target.disk.quota_bytes == target.node.config.storage.quota_bytes == before


@on_in_memory_cluster
async def test_every_reload_reports_the_settings_that_need_a_restart(nodes: InMemoryCluster) -> None:
    """Peers rely on the node's election timeouts, so the node keeps the old values until it restarts."""
    target = running(nodes)
    before = target.node.config.election
    wanted = changed(target.node.config, election={"timeout_ms_min": 1234}, log={"level": "warning"})
    applied, waiting = reload.apply(target, wanted)
    assert [str(change) for change in applied] == ["log.level = 'warning' (was 'info')"]
    assert [str(change) for change in waiting] == ["election.timeout_ms_min = 1234 (was 800)"]
    assert target.node.config.election == before
    assert [change.setting for change in reload.apply(target, wanted)[1]] == ["election.timeout_ms_min"]


@on_in_memory_cluster
async def test_reload_detects_a_changed_secret_without_revealing_it(nodes: InMemoryCluster) -> None:
    """The new token needs a restart, and its text must not appear in the log."""
    target = running(nodes)
    wanted = changed(target.node.config, tracing={"otlp_headers": "authorization=Bearer hidden"})
    _, waiting = reload.apply(target, wanted)
    assert [change.setting for change in waiting] == ["tracing.otlp_headers"]
    assert "hidden" not in str(waiting[0])


def test_reloadable_settings_exist(tmp_path: Path) -> None:
    """A reload would silently stop applying a setting that was renamed."""
    config = Config.load(None, {}, {}, "local")
    for setting in reload.RELOADABLE:
        section, _, name = setting.partition(".")
        assert name in type(getattr(config, section)).model_fields, setting
