"""Combines the data of `make coverage`, writes an HTML report, and prints the coverage per package."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from pathlib import Path

from coverage import Coverage

DIRECTORY = Path("build/coverage")


def package_of(file: str) -> str:
    """Return the file's package: a subpackage of the server, or a top-level package of the client."""
    parts = Path(file).parent.parts
    return parts[1] if parts[0] == "client" else ".".join(parts[:2])


def main() -> None:
    """Write the reports and print the table."""
    coverage = Coverage()
    coverage.combine()
    coverage.save()
    coverage.html_report(directory=str(DIRECTORY))
    coverage.json_report(outfile=str(DIRECTORY / "coverage.json"))
    totals: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for file, report in json.loads((DIRECTORY / "coverage.json").read_text())["files"].items():
        counts = {
            name: report["summary"][name]
            for name in ("num_statements", "covered_lines", "num_branches", "covered_branches")
        }
        totals[package_of(file)].update(counts)
    rows = [*sorted(totals.items()), ("total", sum(totals.values(), Counter[str]()))]
    print(f"{'package':<22}{'statements':>11}{'lines':>9}{'branches':>10}")
    for name, total in rows:
        lines = total["covered_lines"] / max(1, total["num_statements"])
        branches = total["covered_branches"] / total["num_branches"] if total["num_branches"] else 1.0
        print(f"{name:<22}{total['num_statements']:>11,}{lines:>9.1%}{branches:>10.1%}")
    print(f"The lines and branches that no test reaches are marked in {DIRECTORY}/index.html.")


if __name__ == "__main__":
    main()
