"""Translates OpenTelemetry's sampler variables into settings of the section `tracing`.

A node does not call the SDK's samplers, because it samples in compiled code and builds spans only later.
"""

from __future__ import annotations

from collections.abc import Mapping

SAMPLER = "OTEL_TRACES_SAMPLER"
SAMPLER_ARG = "OTEL_TRACES_SAMPLER_ARG"


def sampler_settings(environ: Mapping[str, str]) -> dict[str, float]:
    """Return the settings that the variables stand for, or none if they are unset or invalid."""
    name = environ.get(SAMPLER, "").strip().lower()
    settings: dict[str, float] = {"parent_based": name.startswith("parentbased_")}
    match name.removeprefix("parentbased_"):
        case "always_on":
            return settings | {"sample_ratio": 1.0}
        case "always_off":
            return settings | {"sample_ratio": 0.0, "tail_samples_per_s_max": 0}
        case "traceidratio":
            try:
                ratio = float(environ.get(SAMPLER_ARG) or 1)
            except ValueError:
                return {}
            return settings | {"sample_ratio": ratio} if 0 <= ratio <= 1 else {}
    return {}
