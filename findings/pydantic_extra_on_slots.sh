#!/usr/bin/env bash
# pydantic 2.14.4: validating with extra="allow" raises a plain AttributeError for a dataclass with slots.
#
# One expects an instance without the extra field, or a ValidationError. Seen for the document {"name": "tea", "price": 3}:
#     a dataclass without slots     Plain(name='tea')
#     a dataclass with slots        AttributeError: 'Slotted' object has no attribute 'price' and no __dict__ for ...
# `except ValidationError` does not catch it, and it occurs only when a document has an unknown field.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "pydantic==2.14.4"

seen=$("$folder/venv/bin/python" - <<'PYTHON'
from dataclasses import make_dataclass

from pydantic import TypeAdapter

for name, slots in (("Plain", False), ("Slotted", True)):
    adapter = TypeAdapter(make_dataclass(name, [("name", str)], slots=slots))
    try:
        print(adapter.validate_json('{"name": "tea", "price": 3}', extra="allow"))
    except Exception as error:
        print(f"{type(error).__name__}: {error}")
PYTHON
)
echo "$seen"
[ "$seen" = "Plain(name='tea')
AttributeError: 'Slotted' object has no attribute 'price' and no __dict__ for setting new attributes" ] ||
    { echo "pydantic behaves differently now: this finding is over" >&2; exit 1; }
