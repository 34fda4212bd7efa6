"""Sets up the templates, which the console and the saved report share.

Invariant: every string that a template prints is escaped, and has its control characters made visible. Keys,
values, names and span attributes are untrusted, and a bidirectional override could disguise them.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from kvcommon.histogram import summarize
from kvcommon.times import time_text
from kvctl.availability.outcomes import client_operations, is_unanswered
from kvctl.cli.errors import printable
from kvctl.cli.format import HLC_COUNTER_BITS, count_text, duration_text, numbers_text, size_text
from kvctl.cli.format_status import used_text
from kvctl.cli.output import Encoding
from kvctl.console import keys, palette
from kvctl.console.charts import rate_text
from kvctl.console.latency import on_critical_path
from kvctl.console.timeline import CAUSES, time_axis
from kvctl.report.format import count, duration_ms_text, moment_text, percent_text, tick_duration, tick_time
from kvctl.report.scales import round_up
from kvctl.traces.format import describe_wait, format_duration, join_names
from kvctl.traces.tables import span_details

PERIODS = {"15 min": "15m", "1 h": "1h", "1 day": "1d", "1 week": "7d"}
"""The periods that a page offers, each with its start. The first is the default."""
CONTEXT_MS_MIN = 30_000


def around_of(from_ms: int, to_ms: int) -> dict[str, str]:
    """Return the query for a period that shows an episode together with the time before and after it."""
    margin_ms = max(CONTEXT_MS_MIN, (to_ms - from_ms) // 2)
    ends = {"since": from_ms - margin_ms, "until": to_ms + margin_ms}
    return {name: time_text(at_ms)[:19].replace("T", " ") for name, at_ms in ends.items()}


def url(page: str, /, *parameters: Mapping[str, Any], **more: Any) -> str:
    """Return the relative URL of a page. Parameters that are None or empty are left out."""
    merged = {name: value for each in (*parameters, more) for name, value in each.items()}
    given = {name: value for name, value in merged.items() if value not in (None, "", b"")}
    return f"{page}?{urlencode(given, safe='/')}" if given else page


def _recent(unix_ms: int) -> str:
    """Format a time of day, with its date unless that is today's."""
    date, _, clock = time_text(int(unix_ms)).partition("T")
    return clock[:8] if time_text(int(time.time() * 1000)).startswith(date) else f"{date} {clock[:8]}"


def _finalize(value: object) -> object:
    if isinstance(value, bytes):
        return Encoding.TEXT.encode(value)
    if isinstance(value, float):
        return round(value, 2)
    if isinstance(value, str) and not isinstance(value, Markup):
        return printable(value, keep="\n\t").encode(errors="backslashreplace").decode()
    return value


TEMPLATES = Environment(
    loader=PackageLoader("kvctl.console"),
    autoescape=True,
    auto_reload=False,
    finalize=_finalize,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
)
TEMPLATES.filters |= {
    "age": lambda unix_s: duration_text(max(0, time.time() - unix_s)),
    "clock": lambda unix_ms: tick_time(int(unix_ms), 1000),
    "recent": _recent,
    "counted": count_text,
    "hlc_ms": lambda hlc: hlc >> HLC_COUNTER_BITS,
    "iso": time_text,
    "moment": moment_text,
    "ms": duration_ms_text,
    "names": join_names,
    "ns": format_duration,
    "number": count,
    "numbers": numbers_text,
    "percent": percent_text,
    "preview": keys.preview,
    "rate": rate_text,
    "seconds": duration_text,
    "size": size_text,
    "stage_class": palette.stage_class,
    "tick": tick_duration,
}
TEMPLATES.globals |= {
    "CAUSES": CAUSES,
    "PERIODS": PERIODS,
    "around_of": around_of,
    "STAGES": palette.STAGES,
    "breadcrumbs": keys.breadcrumbs,
    "client_operations": client_operations,
    "describe_wait": describe_wait,
    "is_shown_exactly": keys.is_shown_exactly,
    "is_unanswered": is_unanswered,
    "now": time.time,
    "on_critical_path": on_critical_path,
    "round_up": round_up,
    "shown": keys.shown,
    "span_details": span_details,
    "summarize": summarize,
    "time_axis": time_axis,
    "url": url,
    "used_text": used_text,
}


def render(template: str, **values: Any) -> str:
    """Render a template of the directory `templates`."""
    return TEMPLATES.get_template(f"{template}.html").render(values)
