"""Tests for the doctor's check of the kernel's clock synchronization."""

from __future__ import annotations

import pytest

from kvnode.doctor import kernel_clock
from kvnode.doctor.finding import Severity
from kvnode.doctor.kernel_clock import (
    KernelClock,
    assess_kernel_clock,
    check_kernel_clock,
    decode,
    read_kernel_clock,
)


@pytest.mark.parametrize(
    ("state", "status", "synchronised"),
    [(0, 0x2001, True), (0, 0x2041, False), (5, 0x0040, False), (5, 0x0001, False), (1, 0x0011, True)],
)
def test_adjtimex_state_is_decoded(state: int, status: int, synchronised: bool) -> None:
    """TIME_ERROR and STA_UNSYNC mean unsynchronized. A pending leap second (state 1, STA_INS) does not."""
    assert decode(state, status, 1500) == KernelClock(synchronised, 1.5)


@pytest.mark.parametrize(
    ("clock", "severity", "message"),
    [
        (KernelClock(True, 12.0), Severity.OK, "synchronised, with an error of at most 12 ms"),
        (
            KernelClock(True, 800.0),
            Severity.WARNING,
            "the error may be up to 800 ms, and clock.skew_ms_max is 500",
        ),
        (KernelClock(False, 16_000.0), Severity.WARNING, "not synchronised by a time service"),
    ],
)
def test_unsynchronized_or_imprecise_clock_gets_a_warning(
    clock: KernelClock, severity: Severity, message: str
) -> None:
    finding = assess_kernel_clock(clock, 500)
    assert (finding.severity, message in finding.found) == (severity, True)


def test_real_kernel_clock_can_be_read() -> None:
    """Plausible values show that the structure's layout matches the kernel's."""
    try:
        clock = read_kernel_clock()
    except OSError as error:
        pytest.skip(f"adjtimex is not permitted here: {error}")
    assert 0 <= clock.error_ms_max <= 16_000_000
    assert len(check_kernel_clock(500)) == 1


def test_check_is_skipped_if_adjtimex_is_forbidden(monkeypatch: pytest.MonkeyPatch) -> None:
    """Containers may forbid the system call."""

    def forbid() -> KernelClock:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(kernel_clock, "read_kernel_clock", forbid)
    (found,) = check_kernel_clock(500)
    assert found.severity == Severity.SKIPPED
    assert "Operation not permitted" in found.found
