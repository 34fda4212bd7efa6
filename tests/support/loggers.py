"""Resets logging so that one test's logging configuration does not affect the next."""

from __future__ import annotations

import sys

import structlog


def reset_loggers() -> None:
    """Restore structlog's defaults, also in kvnode's loggers, which cache their settings on first use."""
    structlog.reset_defaults()
    for name, module in list(sys.modules.items()):
        if name.startswith("kvnode.") and "logger" in vars(module):
            vars(module.logger).pop("bind", None)
