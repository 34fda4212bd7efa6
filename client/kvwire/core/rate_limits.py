"""Per-connection rate limits against floods of control frames, window updates and stream resets."""

from __future__ import annotations

from kvwire.core import limits
from kvwire.core.frames import ENHANCE_YOUR_CALM, ProtocolError


class RateLimits:
    """Counts a peer's frames per second. The `on_*` methods raise `ProtocolError` above the limit."""

    __slots__ = ("_controls", "_late", "_resets", "_second", "_settings", "_updates")

    def __init__(self) -> None:
        self._second = 0.0
        self._controls = 0
        self._updates = 0
        self._resets = 0
        self._settings = 0
        self._late = 0

    def tick(self, now: float) -> None:
        """Reset the counters if a second has passed. `now` is the monotonic time in seconds."""
        if now - self._second >= 1.0:
            self._second = now
            self._controls = 0
            self._updates = 0
            self._resets = 0
            self._settings = 0

    def on_control(self) -> None:
        """Count a frame that makes no progress on any call."""
        self._controls += 1
        if self._controls > limits.CONTROL_FRAMES_PER_SECOND_MAX:
            raise ProtocolError(ENHANCE_YOUR_CALM, "too many control frames", "control_frames")

    def on_settings(self) -> None:
        """Count a SETTINGS frame."""
        self._settings += 1
        if self._settings > limits.SETTINGS_PER_SECOND_MAX:
            raise ProtocolError(ENHANCE_YOUR_CALM, "too many SETTINGS frames", "settings")

    def expect_late(self, window: int) -> None:
        """Allow for the frames in flight on a stream that was just closed: a reset and `window` bytes."""
        expected = self._late + max(0, window) + limits.LATE_FRAME_BYTES
        self._late = expected if expected < limits.LATE_BYTES_MAX else limits.LATE_BYTES_MAX

    def on_late(self, size: int = 0) -> bool:
        """Count a frame with `size` bytes of data on a closed stream.

        Return False, and count it as a control frame, if the allowance for late frames is used up.
        """
        if self._late <= 0:
            self.on_control()
            return False
        self._late -= size or limits.LATE_FRAME_BYTES
        return True

    def on_window_update(self) -> None:
        """Count a WINDOW_UPDATE frame."""
        self._updates += 1
        if self._updates > limits.WINDOW_UPDATES_PER_SECOND_MAX:
            raise ProtocolError(ENHANCE_YOUR_CALM, "too many WINDOW_UPDATE frames", "window_updates")

    def on_reset(self) -> None:
        """Count a stream reset that the peer sent or provoked."""
        self._resets += 1
        if self._resets > limits.RESETS_PER_SECOND_MAX:
            raise ProtocolError(ENHANCE_YOUR_CALM, "too many stream resets", "resets")
