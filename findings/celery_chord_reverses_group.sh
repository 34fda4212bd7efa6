#!/usr/bin/env bash
# celery 5.7.0: the body of a chord receives the results of a nested group in reverse order.
#
# One expects the results in the order of the header, as from a plain group with the same entries. But a chord flattens a group
# in its header with `deque.extendleft`, which reverses it. This happens before the result backend is involved. Seen, for the
# entries `group(1, 2, 3), 4`:
#     group: [1, 2, 3, 4]
#     chord: [3, 2, 1, 4]
# Unpack such a group into the header.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile celery==5.7.0 kombu==5.7.0

"$folder/venv/bin/python" - <<'PYTHON'
import celery
from celery.contrib.testing.worker import start_worker

app = celery.Celery(broker="memory://", backend="cache+memory://")


@app.task
def identity(value):
    return value


def entries():
    return [celery.group(identity.s(1), identity.s(2), identity.s(3)), identity.s(4)]


print("celery", celery.__version__)
with start_worker(app, perform_ping_check=False):
    from_group = celery.group(entries()).delay().get(60, disable_sync_subtasks=False)
    from_chord = celery.chord(entries(), identity.s()).delay().get(60, disable_sync_subtasks=False)
print("group:", from_group)
print("chord:", from_chord)
assert from_group == [1, 2, 3, 4]
assert from_chord == [3, 2, 1, 4], "a chord keeps the order now: this finding is over"
PYTHON
