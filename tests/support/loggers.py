"""Logging of the process that runs the tests: nothing of one test's configuration reaches the next."""

from __future__ import annotations

import sys

import structlog


def forget_configured_loggers() -> None:
    """Back to structlog's defaults, for the loggers of kvnode's modules, too: they keep the settings of their first use."""
    structlog.reset_defaults()
    for name, module in list(sys.modules.items()):
        if name.startswith("kvnode.") and "logger" in vars(module):
            vars(module.logger).pop("bind", None)
