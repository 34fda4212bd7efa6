"""Helpers that let a raw peer respect the other side's flow-control windows."""

from __future__ import annotations

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import INITIAL_WINDOW_SIZE, WINDOW, data, message


def room(peer: raw.Peer, stream: int, sent: int) -> int:
    """Return how many more bytes the windows allow after `sent` bytes. Only one stream may be in use."""
    stream_window = WINDOW
    for frame in peer.seen:
        if frame.type == h2.SETTINGS and not frame.flags & h2.ACK:
            values = {
                int.from_bytes(frame.payload[at : at + 2], "big"): int.from_bytes(
                    frame.payload[at + 2 : at + 6], "big"
                )
                for at in range(0, len(frame.payload), 6)
            }
            stream_window = values.get(INITIAL_WINDOW_SIZE, stream_window)
    whole = WINDOW + sum(f.number for f in peer.seen if f.type == h2.WINDOW_UPDATE and f.stream == 0)
    stream_window += sum(
        frame.number for frame in peer.seen if frame.type == h2.WINDOW_UPDATE and frame.stream == stream
    )
    return min(stream_window, whole) - sent


async def send_as_node(peer: raw.Peer, stream: int, *messages: bytes) -> None:
    """Send messages within the flow-control windows, then wait until at least one more byte is allowed.

    This imitates Node.js, which ends a stream with an empty DATA frame, optionally followed by trailers, and
    sends neither while the window is closed.
    """
    whole = b"".join(map(message, messages))
    sent = 0
    while sent <= len(whole):
        free = await peer.until(lambda: max(0, room(peer, stream, sent)) or None)  # noqa: B023 (used at once)
        if sent == len(whole):
            return
        part = whole[sent : sent + min(free, 16_384)]
        await peer.send(data(stream, part))
        sent += len(part)
