"""What the other side's windows let a raw peer send, and a peer that needs one for its last word."""

from __future__ import annotations

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import INITIAL_WINDOW_SIZE, WINDOW, data, message


def room(peer: raw.Peer, stream: int, sent: int) -> int:
    """How many octets the other side's windows let through, after those that were sent on the one stream that is used."""
    given = WINDOW
    for frame in peer.seen:
        if frame.type == h2.SETTINGS and not frame.flags & h2.ACK:
            values = {
                int.from_bytes(frame.payload[at : at + 2], "big"): int.from_bytes(
                    frame.payload[at + 2 : at + 6], "big"
                )
                for at in range(0, len(frame.payload), 6)
            }
            given = values.get(INITIAL_WINDOW_SIZE, given)
    whole = WINDOW + sum(f.number for f in peer.seen if f.type == h2.WINDOW_UPDATE and f.stream == 0)
    given += sum(
        frame.number for frame in peer.seen if frame.type == h2.WINDOW_UPDATE and frame.stream == stream
    )
    return min(given, whole) - sent


async def send_as_node(peer: raw.Peer, stream: int, *messages: bytes) -> None:
    """Send messages as far as the windows allow at any time, and wait until one more octet might leave: Node's HTTP/2 ends a
    stream by an empty DATA frame, or trailers behind one, and sends neither before."""
    whole = b"".join(map(message, messages))
    sent = 0
    while sent <= len(whole):
        free = await peer.until(lambda: max(0, room(peer, stream, sent)) or None)  # noqa: B023 (used at once)
        if sent == len(whole):
            return
        part = whole[sent : sent + min(free, 16_384)]
        await peer.send(data(stream, part))
        sent += len(part)
