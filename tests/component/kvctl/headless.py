"""A program whose main thread exits while another keeps running, as happens briefly to a killed process."""

from __future__ import annotations

import ctypes
import platform
import threading
import time

SYS_EXIT = {"x86_64": 60, "aarch64": 93}[platform.machine()]
"""The number of the raw exit(2) system call, which ends only the calling thread."""

if __name__ == "__main__":
    threading.Thread(target=time.sleep, args=(60.0,)).start()
    ctypes.CDLL(None).syscall(SYS_EXIT, 0)
