"""Tests `kvctl put | get | del | cas | incr | range | write-status` against a fake cluster over real gRPC."""

from __future__ import annotations

import io
import sys
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.fake_cluster import NO_LEADER, NO_SPACE, OVERLOADED, Refusal
from tests.support.kvctl_runner import Run, Screen

AFTER_THE_TIMEOUT_MS = 3_600_000
"""A retry delay that makes kvctl fail at once."""


def test_put_and_get_round_trip_as_text(run: Run, cluster: AdminCluster) -> None:
    assert run("put", "greeting", "hällo").out == "ok  revision 1\n"
    assert run("get", "greeting").out == "hällo\n"


def test_get_of_an_absent_key_exits_with_1(run: Run, cluster: AdminCluster) -> None:
    """With `-o json`, a missing key is a regular result and not an error."""
    result = run("get", "nothing")
    assert (result.code, result.out) == (1, "")
    assert "key 'nothing' does not exist" in result.err
    result = run("get", "nothing", "-o", "json")
    assert (result.code, result.json["found"], result.err) == (1, False, "")


def test_get_json_includes_revision_and_serving_details(run: Run, cluster: AdminCluster) -> None:
    run("put", "k", "v")
    answer = run("get", "k", "-o", "json", "--consistency", "eventual").json
    assert (answer["key"], answer["value"], answer["revision"], answer["tentative"]) == ("k", "v", 1, False)
    assert answer["served"]["consistency"] == "eventual"
    assert answer["served"]["shard"] == cluster.shard_of("k")


def test_value_from_stdin_is_stored_verbatim(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"two\nlines\n")))
    run("put", "k", "-")
    assert run("get", "k", "--raw").out == "two\nlines\n"


@pytest.mark.parametrize(
    ("option", "key", "value"), [("--hex", "00ff", "c0ffee"), ("--base64", "AP8=", "wP/u")]
)
def test_binary_keys_and_values_round_trip_in_requested_encoding(
    run: Run, cluster: AdminCluster, option: str, key: str, value: str
) -> None:
    run("put", key, value, option)
    assert run("get", key, option).out.strip() == value
    assert run("get", key, option, "-o", "json").json[f"value_{option[2:]}"] == value
    assert cluster.shards[cluster.shard_of(b"\x00\xff")].tables[-1][b"\x00\xff"].value == b"\xc0\xff\xee"


def test_binary_value_is_escaped_or_base64(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A terminal gets escapes, a pipe gets the raw bytes, and JSON gets a `value_base64` field."""
    run("put", "6b", "ff41", "--hex")
    assert run("get", "k", "-o", "json").json["value_base64"] == "/0E="
    assert run("range").out.splitlines()[1].split()[:2] == ["k", "\\xffA"]
    for is_terminal, expected in ((True, b"\\xffA\n"), (False, b"\xffA\n")):
        screen = Screen(is_terminal=is_terminal)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", screen)
            run("get", "k")
        assert screen.shown == expected


HOSTILE = "a\x1b[2J\x07\x00\x7f\x9b1m\r\n\tb\u202e"
"""Control characters that clear the screen, ring the bell, set a text style and reverse the text direction.
"""


def test_control_characters_never_reach_a_terminal_or_a_table(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Stored data cannot control the terminal. `get` keeps the newlines and tabs of a value."""
    run("put", HOSTILE.encode().hex(), HOSTILE.encode().hex(), "--hex")
    escaped = r"a\x1b[2J\x07\x00\x7f\x9b1m\r\n\tb\u202e"
    assert run("range").out.splitlines()[1].split()[:2] == [escaped, escaped]
    assert run("range", "--keys-only").out == escaped + "\n"
    assert run("locate", HOSTILE.encode().hex(), "--hex").code == 0
    assert escaped in run("locate", HOSTILE).out
    assert escaped in run("cas", HOSTILE, "x", "--absent").err
    for is_terminal, expected in (
        (True, r"a\x1b[2J\x07\x00\x7f\x9b1m\r" + "\n\tb" + r"\u202e"),
        (False, HOSTILE),
    ):
        screen = Screen(is_terminal=is_terminal)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", screen)
            run("get", HOSTILE)
        assert screen.shown == expected.encode() + b"\n"


def test_range_truncates_long_values_only_on_terminal(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`-o wide` disables the truncation."""
    key = "k" * 200
    value = "ä" * 2048
    run("put", key, value)
    assert value in run("range").out
    assert run("range", "--keys-only").out == key + "\n"
    monkeypatch.setenv("COLUMNS", "80")
    for arguments, is_cut in (([], True), (["-o", "wide"], False)):
        screen = Screen(is_terminal=True)
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", screen)
            error = run("range", *arguments).err
        shown = screen.shown.decode()
        assert (value in shown, "…" in shown, "-o wide" in error) == (not is_cut, is_cut, is_cut)


@pytest.mark.parametrize(("option", "text"), [("--hex", "xyz"), ("--base64", "*")])
def test_undecodable_argument_is_usage_error(run: Run, cluster: AdminCluster, option: str, text: str) -> None:
    """The error names the argument and its encoding."""
    result = run("put", text, "00", option)
    assert result.code == 2
    assert f"KEY is not valid {option[2:]}: {text!r}; expected" in result.err
    assert "fromhex" not in result.err


def test_hex_and_base64_together_are_a_usage_error(run: Run, cluster: AdminCluster) -> None:
    assert run("get", "k", "--hex", "--base64").code == 2


def test_delete_reports_whether_key_existed(run: Run, cluster: AdminCluster) -> None:
    run("put", "k", "v")
    assert run("del", "k").out == "deleted  revision 2\n"
    again = run("del", "k")
    assert (again.code, again.out) == (0, "did not exist\n")
    assert run("del", "k", "-o", "json").json["found"] is False


def test_prefix_delete_requires_yes_without_terminal(run: Run, cluster: AdminCluster) -> None:
    """An empty prefix is always rejected, because an unset shell variable would delete every key."""
    for key in ("a1", "a2", "a3", "a4", "b"):
        run("put", key, "v")
    result = run("del", "--prefix", "a")
    assert (result.code, result.out) == (2, "")
    assert "this would delete 4 keys with the prefix 'a': a1, a2, a3 and 1 more" in result.err
    assert run("del", "--prefix", "", "--yes").code == 2
    assert run("range", "--count").out == "5\n"
    assert run("del", "--prefix", "a", "--yes").out.startswith("deleted  4 keys in ")
    assert run("range", "--keys-only").out == "b\n"
    assert run("del", "--prefix", "a", "--yes", "-o", "json").json == {"prefix": "a", "deleted": 0}


@pytest.mark.parametrize(("typed", "left"), [("y\n", 0), ("n\n", 1), ("\n", 1)])
def test_prefix_delete_asks_for_confirmation_on_terminal(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch, typed: str, left: int
) -> None:
    run("put", "user/1", "v")
    keyboard = io.StringIO(typed)
    monkeypatch.setattr(keyboard, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", keyboard)
    result = run("del", "--prefix", "user/")
    assert "1 key with the prefix 'user/': user/1\nDelete them? [y/N]" in result.err
    assert run("range", "--count").out == f"{left}\n"


def test_failed_prefix_delete_reports_progress(run: Run, cluster: AdminCluster) -> None:
    *earlier, last = sorted(("a1", "a2", "a3"), key=cluster.shard_of)
    assert cluster.shard_of(earlier[-1]) < cluster.shard_of(last)
    for key in (*earlier, last):
        run("put", key, "v")
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: (kind, key) == ("delete", last.encode()), NO_SPACE))
    result = run("del", "--prefix", "a", "--yes")
    assert result.code == 6
    assert "Deleting stopped after 2 keys" in result.err
    assert run("range", "--keys-only").out == f"{last}\n"


def test_several_keys_are_deleted_and_counted(run: Run, cluster: AdminCluster) -> None:
    for key in "abc":
        run("put", key, "v")
    assert run("del", "a", "b", "--if-revision", "1").code == 2
    assert run("del", "a", "b", "missing").out == "deleted  2 keys\n"
    assert run("range", "--keys-only").out == "c\n"


def test_delete_takes_either_a_key_or_a_prefix(run: Run, cluster: AdminCluster) -> None:
    """Options that apply to a single key cannot be combined with `--prefix`."""
    for arguments in (
        (),
        ("k", "--prefix", "k"),
        ("--prefix", "k", "--if-revision", "1"),
        ("--prefix", "k", "-c", "eventual"),
    ):
        assert run("del", *arguments, "--yes").code == 2


def test_cas_writes_only_on_the_expected_revision(run: Run, cluster: AdminCluster) -> None:
    """A mismatch exits with 3 and reports the actual revision."""
    assert run("cas", "k", "a", "--absent").code == 0
    assert run("cas", "k", "b", "--if-revision", "1").code == 0
    result = run("cas", "k", "c", "--if-revision", "1", "-o", "json")
    assert (result.code, result.out) == (3, "")
    assert result.error["reason"] == "COMPARE_FAILED"
    assert result.error["metadata"]["revision"] == "2"
    assert run("get", "k").out == "b\n"


def test_cas_needs_exactly_one_condition(run: Run, cluster: AdminCluster) -> None:
    for conditions in ((), ("--absent", "--if-revision", "1")):
        result = run("cas", "k", "v", *conditions)
        assert result.code == 2
        assert "exactly one of" in result.err


def test_cas_absent_reports_that_key_exists(run: Run, cluster: AdminCluster) -> None:
    """The message does not mention an expected revision, because the user gave none."""
    run("put", "k", "v")
    result = run("cas", "k", "w", "--absent", "-o", "json")
    assert (result.code, result.error["message"]) == (3, "key 'k' already exists (revision 1)")


def test_incr_adds_and_prints_the_sum(run: Run, cluster: AdminCluster) -> None:
    """The output is only the number, for use in scripts. The default increment is 1."""
    assert [run("incr", "k", *more).out for more in ((), ("41",), ("-2",))] == ["1\n", "42\n", "40\n"]
    assert run("get", "k").out == "40\n"
    answer = run("increment", "k", "-o", "json").json
    assert (answer["key"], answer["number"], answer["revision"]) == ("k", 41, 4)


def test_incr_out_of_bounds_exits_with_3_and_reports_current_value(run: Run, cluster: AdminCluster) -> None:
    run("put", "stock", "2")
    result = run("incr", "stock", "-3", "--min", "0")
    assert (result.code, result.out) == (3, "")
    assert "key 'stock' holds 2; with -3 it would be below 0, so nothing was added" in result.err
    result = run("incr", "stock", "5", "--max", "6", "-o", "json")
    assert (result.error["reason"], result.error["metadata"]) == ("COMPARE_FAILED", {"number": "2"})
    assert "above 6" in result.error["message"]
    assert run("incr", "stock", "-2", "--min", "0").out == "0\n"


def test_incr_of_non_numeric_value_exits_with_2(run: Run, cluster: AdminCluster) -> None:
    run("put", "k", "many")
    result = run("incr", "k")
    assert result.code == 2
    assert "key 'k'" in result.err
    assert "hint: the value must be a decimal integer" in result.err


def test_eventual_incr_prints_operation_id(run: Run, cluster: AdminCluster) -> None:
    """The sum is not known until the write is applied."""
    result = run("incr", "k", "5", "-c", "eventual", "-o", "json").json
    assert (result["number"], result["acks"]) == (None, 1)
    assert run("write-status", result["operation_id"]).out == "applied  revision 1\n"
    assert run("get", "k").out == "5\n"


def test_write_status_follows_eventual_put_from_pending_to_applied(run: Run, cluster: AdminCluster) -> None:
    cluster.holds_eventual = True
    accepted = run("put", "k", "v", "-c", "eventual", "-o", "json").json
    assert (accepted["revision"], accepted["acks"]) == (0, 1)
    assert run("write-status", accepted["operation_id"]).out == "pending\n"
    cluster.settle()
    assert run("write-status", accepted["operation_id"], "--wait").out == "applied  revision 1\n"


def test_write_status_wait_exits_with_4_on_timeout(run: Run, cluster: AdminCluster) -> None:
    cluster.holds_eventual = True
    accepted = run("put", "k", "v", "-c", "eventual", "-o", "json").json
    assert run("write-status", accepted["operation_id"], "--wait", "--timeout", "0.1").code == 4


def test_write_status_of_superseded_write_names_the_winner(run: Run, cluster: AdminCluster) -> None:
    cluster.holds_eventual = True
    accepted = run("put", "k", "old", "-c", "eventual", "-o", "json").json
    run("put", "k", "new")
    cluster.settle()
    result = run("write-status", accepted["operation_id"])
    assert (result.code, result.out) == (0, "superseded  revision 2  by revision 1 (strong write)\n")


def test_write_status_of_unknown_id_exits_with_1(run: Run, cluster: AdminCluster) -> None:
    assert run("write-status", "n1.99").code == 1


def test_range_lists_pages_and_counts(run: Run, cluster: AdminCluster) -> None:
    for number in range(5):
        run("put", f"a{number}", str(number))
    run("put", "b", "x")
    assert run("range", "a", "--count").out == "5\n"
    assert run("range", "a", "--keys-only").out.split() == ["a0", "a1", "a2", "a3", "a4"]
    page = run("range", "a", "--limit", "2", "-o", "json").json
    assert [item["value"] for item in page["items"]] == ["0", "1"]
    rest = run("range", "a", "--page", page["next_page"], "--keys-only")
    assert rest.out.split() == ["a2", "a3", "a4"]
    page = run("range", "a", "--limit", "2", "--reverse", "-o", "json").json
    assert [item["key"] for item in page["items"]] == ["a4", "a3"]
    assert run("range", "a", "-r", "--page", page["next_page"], "--keys-only").out.split() == [
        "a2",
        "a1",
        "a0",
    ]
    assert "--page" in run("range", "--limit", "1").err
    assert run("range", "--start", "a4", "--keys-only", "--all").out.split() == ["a4", "b"]
    table = run("range", "a4").out.splitlines()
    assert table[0].split() == ["KEY", "VALUE", "REVISION", "VERSION"]
    assert table[1].split()[:2] == ["a4", "4"]


def test_session_file_carries_session_across_commands(
    run: Run, cluster: AdminCluster, tmp_path: Path
) -> None:
    """A session read sees the session's own write, even if the followers lag."""
    for node in cluster.nodes.values():
        node.lag = dict.fromkeys(range(4), 0) if node is not cluster.leader_of("k") else {}
    token = str(tmp_path / "session")
    run("put", "k", "v", "--session", token)
    for _ in range(6):
        assert run("get", "k", "-c", "session", "--session", token).out == "v\n"


def test_bounded_read_without_a_bound_is_a_usage_error(run: Run, cluster: AdminCluster) -> None:
    """The SDK's argument validation surfaces as a usage error that names the field."""
    result = run("get", "k", "-c", "bounded")
    assert result.code == 2
    assert "max_staleness" in result.err


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "NO_SPACE"), 6),
        (OVERLOADED, 6),
        (Refusal(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN"), 5),
        (Refusal(grpc.StatusCode.INTERNAL, "INTERNAL"), 5),
        (Refusal(grpc.StatusCode.DATA_LOSS, "CORRUPT"), 7),
        (Refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"), 2),
    ],
    ids=lambda value: value.reason if isinstance(value, Refusal) else None,
)
def test_rejected_put_exits_with_code_of_its_reason(
    run: Run, cluster: AdminCluster, refusal: Refusal, code: int
) -> None:
    """Scripts need not parse the message. Exit code 5 means that the outcome is unknown."""
    for _ in range(50):
        cluster.refuse_next(replace(refusal, retry_after_ms=AFTER_THE_TIMEOUT_MS))
    result = run("put", "k", "v", "-o", "json")
    assert (result.code, result.out) == (code, "")
    assert result.error["exit_code"] == code
    assert result.error["message"]


def test_put_without_leader_exits_with_4_and_prints_hint(run: Run, cluster: AdminCluster) -> None:
    for _ in range(50):
        cluster.refuse_next(replace(NO_LEADER, retry_after_ms=AFTER_THE_TIMEOUT_MS))
    result = run("put", "k", "v")
    assert result.code == 4
    assert "'k'" in result.err
    assert "hint:" in result.err


def test_get_from_unreachable_cluster_exits_with_4(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvctl.cli.options.TIMEOUT_S", 3600.0)  # The command must not wait for its timeout.
    result = run("get", "k", "--endpoints", "127.0.0.1:9,127.0.0.1:11")
    assert result.code == 4
    assert "cannot reach a node at 127.0.0.1:9, 127.0.0.1:11: connection refused" in result.err
    assert "kvctl cluster up" in result.err


def test_unwritable_session_file_is_usage_error_without_traceback(
    run: Run, cluster: AdminCluster, tmp_path: Path
) -> None:
    result = run("put", "k", "v", "--session", str(tmp_path / "no" / "file"))
    assert result.code == 2
    assert "no such file or directory" in result.err
    assert "Traceback" not in result.err


@pytest.mark.parametrize("endpoints", ["no where", "host:0", "host:99999", ":7401", ","])
def test_malformed_endpoints_are_usage_error(run: Run, endpoints: str) -> None:
    assert run("get", "k", "--endpoints", endpoints).code == 2
