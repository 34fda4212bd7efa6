"""Checks that a time service synchronises this host's clock.

chrony, ntpd and systemd-timesyncd all report their state to the kernel, where adjtimex(2) reads it.
"""

from __future__ import annotations

import ctypes
from typing import NamedTuple

from kvcommon import portable
from kvnode.doctor.finding import Finding, ok, skipped, warning

NAME = "clock"
STA_UNSYNC = 0x0040
"""The status bit for a clock that has not been synchronised recently (include/uapi/linux/timex.h)."""
TIME_ERROR = 5
ADVICE = "Enable a time service: systemd-timesyncd (`timedatectl set-ntp true`) or chrony"


class _Timex(ctypes.Structure):
    """The kernel's struct timex, with padding for the fields after `status`.

    With `modes` 0, adjtimex only reads.
    """

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("padding", ctypes.c_long * 32),
    )


class KernelClock(NamedTuple):
    """The synchronisation state of the system clock."""

    is_synchronised: bool
    error_ms_max: float
    """The maximum clock error that the time service reported. It grows until the next synchronisation."""


def read_kernel_clock() -> KernelClock:
    """Read the clock's state from the kernel. Raise OSError if that fails, as it does in some containers."""
    buffer = _Timex()
    state = portable.read_time_status(buffer)
    return decode(state, buffer.status, buffer.maxerror)


def decode(state: int, status: int, maxerror_us: int) -> KernelClock:
    """Convert the return value and fields of adjtimex to a `KernelClock`."""
    return KernelClock(state != TIME_ERROR and not status & STA_UNSYNC, maxerror_us / 1000)


def check_kernel_clock(skew_ms_max: int) -> list[Finding]:
    """Check that the clock is synchronised to within `clock.skew_ms_max`."""
    try:
        clock = read_kernel_clock()
    except OSError as error:
        return [skipped(NAME, f"cannot read the synchronisation state from the kernel ({error})")]
    return [assess_kernel_clock(clock, skew_ms_max)]


def assess_kernel_clock(clock: KernelClock, skew_ms_max: int) -> Finding:
    """Return the finding for the clock's state.

    A wrong clock is only a warning. It loses no data, but peers reject timestamps more than `skew_ms_max`
    ahead.
    """
    if not clock.is_synchronised:
        found = "not synchronised by a time service, so it will drift from the other nodes' clocks"
        return warning(NAME, found, ADVICE)
    if clock.error_ms_max > skew_ms_max:
        found = (
            f"synchronised, but the error may be up to {clock.error_ms_max:.0f} ms, and clock.skew_ms_max "
            f"is {skew_ms_max}"
        )
        return warning(
            NAME,
            found,
            "Check that the time service reaches its servers: `chronyc tracking`, `timedatectl "
            "timesync-status`",
        )
    return ok(NAME, f"synchronised, with an error of at most {clock.error_ms_max:.0f} ms")
