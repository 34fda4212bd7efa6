#!/usr/bin/env bash
# typer 0.28.0: an option with `min=0, max=1` accepts "nan".
#
# The check rejects a value that is below the minimum or above the maximum, and NaN is neither. A program that
# relies on the range therefore receives a value outside it. Check for NaN separately. typer 0.29 rejects it,
# because it validates with pydantic.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check typer==0.28.0

"$folder/venv/bin/python" - <<'PYTHON'
from typing import Annotated

import typer
from typer.testing import CliRunner

app = typer.Typer()


@app.command()
def main(share: Annotated[float, typer.Option(min=0, max=1)]):
    print(share)


codes = {value: CliRunner().invoke(app, ["--share", value]).exit_code for value in ("0.5", "2", "inf", "nan")}
print("typer", typer.__version__, "exit codes:", codes)
assert codes == {"0.5": 0, "2": 2, "inf": 2, "nan": 0}, "the behavior has changed"
PYTHON
