#!/usr/bin/env bash
# pydantic 2.14.4: a dataclass with extra="allow" keeps an extra field as an attribute, but does not serialize it.
#
# One expects the round trip of a BaseModel with the same configuration. Seen for {"name": "tea", "price": 3}:
#     a BaseModel    price is 3, and the JSON is {"name":"tea","price":3}
#     a dataclass    price is 3, and the JSON is {"name":"tea"}
# There is no warning, even with round_trip=True.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check "pydantic==2.14.4"

seen=$("$folder/venv/bin/python" -W error - <<'PYTHON'
from pydantic import BaseModel, TypeAdapter
from pydantic.dataclasses import dataclass


class Model(BaseModel, extra="allow"):
    name: str


@dataclass(config={"extra": "allow"})
class Dataclass:
    name: str


for kind in (Model, Dataclass):
    adapter = TypeAdapter(kind)
    value = adapter.validate_json('{"name": "tea", "price": 3}')
    print(kind.__name__, value.price, adapter.dump_json(value, round_trip=True).decode())
PYTHON
)
echo "$seen"
[ "$seen" = 'Model 3 {"name":"tea","price":3}
Dataclass 3 {"name":"tea"}' ] ||
    { echo "pydantic behaves differently now: this finding is over" >&2; exit 1; }
