"""Tests of how `kvctl bench` parses its options and rejects conflicting ones."""

from __future__ import annotations

import pytest

from kvctl.bench.plan import check, parse_mix, parse_sizes, share
from kvctl.cli.errors import CliError
from tests.support.bench_plans import plan
from tests.support.kvctl_runner import Run


def test_parse_mix_normalizes_weights_in_canonical_order() -> None:
    """Weights need not add up to 100 and may be omitted, and `get` and `put` are accepted as aliases."""
    assert parse_mix("write=1,read=3") == {"read": 0.75, "write": 0.25}
    assert list(parse_mix("range, put=1, get=1")) == ["read", "write", "range"]
    assert parse_mix("read=1,txn=0") == {"read": 1.0}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("scan=1", "'scan' is not one of read, write, delete, cas, txn, range"),
        ("read=1,get=2", "lists read twice"),
        ("read=-1", "must be a non-negative number"),
        ("read=inf", "must be a non-negative number"),
        ("read=nan", "must be a non-negative number"),
        ("read=many", "must be a non-negative number"),
        ("read=0", "all shares are 0"),
    ],
)
def test_invalid_mix_error_names_the_bad_part(text: str, words: str) -> None:
    with pytest.raises(CliError) as failed:
        parse_mix(text)
    assert words in failed.value.message


def test_parse_sizes_accepts_only_a_number_or_a_range() -> None:
    assert parse_sizes("100") == (100, 100)
    assert parse_sizes("64 - 4096") == (64, 4096)
    assert parse_sizes("0") == (0, 0)
    for text, words in (
        ("4096-64", "4096 is greater than the maximum 64"),
        ("1-", "not a number of bytes"),
        ("-5", "not a number of bytes"),
        ("1572865", "at most"),
    ):
        with pytest.raises(CliError) as failed:
            parse_sizes(text)
        assert words in failed.value.message


def test_process_shares_are_balanced_and_sum_to_the_total() -> None:
    for total in (0, 1, 7, 100):
        shares = [share(total, 4, index) for index in range(4)]
        assert sum(shares) == total
        assert max(shares) - min(shares) <= 1


def test_each_key_is_assigned_to_exactly_one_process() -> None:
    shared = plan(keys=10, processes=3)
    assert sorted(number for index in range(3) for number in shared.keys_of(index)) == list(range(10))
    assert shared.key(7) == b"bench/00000007"


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"prefix": b""}, "--prefix"),
        ({"prefix": b"x" * 4089}, "--prefix has 4089 bytes"),
        ({"duration_s": 0.0, "operations": None}, "--duration"),
        ({"interval_s": 0.0}, "--interval"),
        ({"concurrency": 2, "processes": 3}, "--concurrency 2 is less than --processes 3"),
        ({"keys": 2, "processes": 3}, "--keys 2 is less"),
        ({"distribution": "zipf", "zipf_theta": 1.0}, "--zipf-theta 1 is not between 0 and 1"),
        ({"mix": {"txn": 1.0}, "keys": 1}, "two keys"),
        ({"acks": 2}, "--acks"),
        ({"max_staleness_s": 1.0}, "--max-staleness"),
    ],
)
def test_invalid_plan_error_names_the_option(changes: dict[str, object], words: str) -> None:
    check(plan())
    with pytest.raises(CliError) as failed:
        check(plan(**changes))
    assert words in failed.value.message


def test_bench_without_a_cluster_fails_with_connect_failed(run: Run) -> None:
    """The exit code is the same as for other commands that cannot connect."""
    result = run("bench", "-e", "127.0.0.1:1", "-o", "json")
    assert result.code == 4
    assert result.error["reason"] == "CONNECT_FAILED"
    assert "kvctl cluster up" in result.error["hint"]


@pytest.mark.parametrize(
    "arguments",
    [
        ("--duration", "10s", "--operations", "5"),
        ("--timeline",),
        ("--duration", "soon"),
        ("--mix", "read=x"),
        ("--acks", "2"),
        ("--sample-ratio", "0.5"),
    ],
)
def test_bench_with_invalid_arguments_is_a_usage_error(run: Run, arguments: tuple[str, ...]) -> None:
    """The arguments are validated before kvctl connects to the cluster."""
    result = run("bench", "-e", "127.0.0.1:1", *arguments)
    assert result.code == 2
    assert "error:" in result.err
