"""Tests reading trace files that are rotated, corrupt or mixed with other files."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvctl.cli.errors import CliError
from kvctl.traces.read import ReadStatus, find_trace_files, read_files
from tests.support.synthetic_traces import Put, as_line, trace_id_of, usual_puts, write


def _ids(paths: list[Path]) -> tuple[set[str], ReadStatus]:
    status = ReadStatus()
    return {span.trace_id for span in read_files(paths, status)}, status


def test_file_is_read_with_its_rotated_predecessors(tmp_path: Path) -> None:
    """FILE stands for FILE, FILE.1, FILE.2 and so on in numeric order, and for no other suffix."""
    for number, suffix in enumerate(("", ".1", ".2", ".10")):
        write(tmp_path / f"traces.jsonl{suffix}", Put().scene(trace_id_of(number)).spans)
    write(tmp_path / "traces.jsonl.bak", Put().scene(trace_id_of(9)).spans)
    found, status = _ids([tmp_path / "traces.jsonl"])
    assert found == {trace_id_of(number) for number in range(4)}
    assert [file.suffix for file in status.files] == [".jsonl", ".1", ".2", ".10"]


def test_directory_is_searched_for_trace_files_only(tmp_path: Path) -> None:
    """A playground directory also holds logs and data, so trace files are recognized by their content."""
    for name in ("n1", "n2"):
        (tmp_path / name / "data").mkdir(parents=True)
        (tmp_path / name / "log.jsonl").write_text('{"event": "resourceSpans are elsewhere"}\n')
        (tmp_path / name / "data" / "log-1").write_bytes(b"\x00\xff" * 100)
        write(tmp_path / name / "any.name", Put().scene(trace_id_of(int(name[1]))).spans)
    found, status = _ids([tmp_path])
    assert found == {trace_id_of(1), trace_id_of(2)}
    assert [file.name for file in status.files] == ["any.name", "any.name"]


def test_file_named_twice_is_read_once(tmp_path: Path) -> None:
    path = write(tmp_path / "traces.jsonl", usual_puts(1))
    assert find_trace_files([path, tmp_path]) == [path]


def test_truncated_line_is_skipped_and_counted(tmp_path: Path) -> None:
    """A crash during a write leaves a partial line, which ends up mid-file after a restart."""
    first, second = (as_line(Put().scene(trace_id_of(number)).spans) for number in (1, 2))
    path = tmp_path / "traces.jsonl"
    path.write_text(f"{first}\n{first[:100]}\n\n{second}\n{second[:50]}")
    found, status = _ids([path])
    assert found == {trace_id_of(1), trace_id_of(2)}
    assert status.corrupt_lines == 2


def test_lines_with_other_telemetry_are_skipped(tmp_path: Path) -> None:
    """A collector may write logs and metrics into the same file."""
    path = tmp_path / "all.jsonl"
    path.write_text(f'{{"resourceLogs": []}}\n{as_line(usual_puts(1))}\n{{"resourceMetrics": []}}\n')
    found, status = _ids([path])
    assert (len(found), status.corrupt_lines) == (1, 0)


def test_output_of_collector_file_exporter_is_read(tmp_path: Path) -> None:
    """The OpenTelemetry Collector orders fields differently and writes empty ones, such as the parent id."""
    path = tmp_path / "collector.json"
    path.write_text(
        '{"resourceSpans":[{"resource":{"attributes":['
        '{"key":"service.name","value":{"stringValue":"kvnode"}},'
        '{"key":"service.instance.id","value":{"stringValue":"n1"}}]},'
        '"scopeSpans":[{"scope":{"name":"kvnode","version":"0.1.0"},"spans":'
        '[{"traceId":"5b8efff798038103d269b633813fc60c","spanId":"eee19b7ec3c1b174",'
        '"parentSpanId":"","flags":1,"name":"kvapi.v1.KV/Put","kind":2,'
        '"startTimeUnixNano":"1544712660000000000","endTimeUnixNano":"1544712661000000000",'
        '"attributes":[{"key":"kvnode.shard","value":{"intValue":"3"}}],'
        '"events":[{"timeUnixNano":"1544712660500000000","name":"e"}],'
        '"status":{}}]}],"schemaUrl":"https://opentelemetry.io/schemas/1.37.0"}]}\n'
    )
    (span,) = read_files([path], ReadStatus())
    assert (span.node, span.kind, span.parent_id, span.shard, span.duration_ns) == (
        "n1",
        "server",
        "",
        3,
        1_000_000_000,
    )


def test_path_without_traces_is_rejected(tmp_path: Path) -> None:
    """A missing path, an empty directory and an unrelated file fail differently. An empty file is valid."""
    (tmp_path / "empty").mkdir()
    (tmp_path / "log.jsonl").write_text('{"event": "started"}\n')
    (tmp_path / "new.jsonl").touch()
    with pytest.raises(FileNotFoundError):
        find_trace_files([tmp_path / "absent"])
    with pytest.raises(CliError, match="contains no trace files"):
        find_trace_files([tmp_path / "empty"])
    with pytest.raises(CliError, match="contains no traces"):
        _ids([tmp_path / "log.jsonl"])
    assert _ids([tmp_path / "new.jsonl"])[0] == set()
