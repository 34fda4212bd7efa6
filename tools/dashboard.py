"""Generates the Grafana dashboard `monitoring/grafana/kvnode.json` from `dashboard_panels.py`.

    python tools/dashboard.py [--check]

It also updates the selectors of operations in `monitoring/prometheus/alerts.yml`. With `--check`, the script
writes nothing and fails if a file is out of date. The dashboard needs Grafana 10 or later, and lets the
viewer select the data source.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tools.dashboard_panels import SECTIONS, Panel
from tools.operation_selectors import with_selectors

FILE = Path(__file__).resolve().parent.parent / "monitoring" / "grafana" / "kvnode.json"
ALERTS = FILE.parent.parent / "prometheus" / "alerts.yml"
SCHEMA_VERSION = 39
"""The schema version of Grafana 10.4. Later releases migrate it automatically."""
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
WIDTH = 24
"""The number of columns in Grafana's grid."""


def dashboard() -> dict[str, Any]:
    """Return the dashboard's JSON model."""
    panels: list[dict[str, Any]] = []
    y = 0
    for title, section in SECTIONS.items():
        panels.append(
            {
                "id": len(panels) + 1,
                "type": "row",
                "title": title,
                "collapsed": False,
                "panels": [],
                "gridPos": {"x": 0, "y": y, "w": WIDTH, "h": 1},
            }
        )
        x = 0
        y = y + 1
        height = 4 if section[0].kind == "stat" else 8
        for panel in section:
            if x + panel.width > WIDTH:
                x = 0
                y = y + height
            panels.append(
                panel_model(panel, len(panels) + 1, {"x": x, "y": y, "w": panel.width, "h": height})
            )
            x += panel.width
        y += height
    return {
        "uid": "kvnode",
        "title": "kvnode",
        "description": "Overview of a kvnode cluster. The metrics are described in docs/metrics.md.",
        "tags": ["kvnode"],
        "schemaVersion": SCHEMA_VERSION,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "timezone": "",
        "fiscalYearStartMonth": 0,
        "liveNow": False,
        "links": [],
        "annotations": {"list": []},
        "templating": {"list": variables()},
        "panels": panels,
    }


def variables() -> list[dict[str, Any]]:
    """Return the template variables that select the data source, the job and the nodes."""
    common = {"hide": 0, "skipUrlSync": False, "options": []}
    jobs = "label_values(kvnode_build_info, job)"
    instances = 'label_values(kvnode_build_info{job="$job"}, instance)'
    query_defaults = {
        "type": "query",
        "datasource": SOURCE,
        "refresh": 2,
        "regex": "",
        "sort": 1,
        "current": {},
        **common,
    }
    return [
        {
            "name": "datasource",
            "label": "Data source",
            "type": "datasource",
            "query": "prometheus",
            "queryValue": "",
            "refresh": 1,
            "regex": "",
            "multi": False,
            "includeAll": False,
            "current": {},
            **common,
        },
        {
            "name": "job",
            "label": "Job",
            "definition": jobs,
            "query": {"query": jobs, "refId": "job", "qryType": 1},
            "multi": False,
            "includeAll": False,
            **query_defaults,
        },
        {
            "name": "instance",
            "label": "Node",
            "definition": instances,
            "query": {"query": instances, "refId": "instance", "qryType": 1},
            "multi": True,
            "includeAll": True,
            "allValue": ".*",
            **query_defaults,
            "current": {"selected": True, "text": ["All"], "value": ["$__all"]},
        },
    ]


def panel_model(panel: Panel, number: int, position: dict[str, int]) -> dict[str, Any]:
    """Return a panel's JSON model."""
    defaults: dict[str, Any] = {
        "unit": panel.unit,
        "min": 0,
        "mappings": [],
        "color": {"mode": "palette-classic"},
    }
    steps = [{"color": color, "value": value} for color, value in panel.thresholds or (("green", None),)]
    defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    options: dict[str, Any]
    if panel.kind == "stat":
        defaults["color"] = {"mode": "thresholds"}
        options = {
            "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
            "colorMode": "value",
            "graphMode": "area",
            "justifyMode": "auto",
            "orientation": "auto",
            "textMode": "auto",
        }
    else:
        defaults["custom"] = {
            "drawStyle": "line",
            "lineInterpolation": "linear",
            "lineWidth": 1,
            "fillOpacity": 20 if panel.stacked else 0,
            "showPoints": "never",
            "spanNulls": False,
            "stacking": {"mode": "normal" if panel.stacked else "none", "group": "A"},
            "thresholdsStyle": {"mode": "dashed" if panel.thresholds else "off"},
        }
        options = {
            "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    return {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": SOURCE,
        "gridPos": position,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": [
            {
                "refId": chr(ord("A") + index),
                "datasource": SOURCE,
                "editorMode": "code",
                "expr": query.expr,
                "legendFormat": query.legend or "__auto",
                "range": True,
                "instant": False,
            }
            for index, query in enumerate(panel.queries)
        ],
    }


def text() -> str:
    """Return the contents of the dashboard file."""
    return json.dumps(dashboard(), indent=2) + "\n"


def main(arguments: list[str]) -> int:
    """Write or check the dashboard and the alerts, and return the exit code."""
    if arguments not in ([], ["--check"]):
        print(__doc__, file=sys.stderr)
        return 2
    for file, wanted in ((FILE, text()), (ALERTS, with_selectors(ALERTS.read_text(encoding="utf-8")))):
        if not arguments:
            file.write_text(wanted, encoding="utf-8")
        elif file.read_text(encoding="utf-8") != wanted:
            print(f"{file.name} is out of date; run python tools/dashboard.py", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
