"""The transport's limits on the memory, work and time that a peer can consume.

Advertised limits (SETTINGS and flow-control windows) are known to the peer, so exceeding one is a protocol
error. The other limits, such as `*_PER_SECOND_MAX` and `BUFFERED_BYTES_MAX`, are far above what a normal
client needs. A peer that exceeds one loses its connection with ENHANCE_YOUR_CALM, and other connections are
not affected.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * 1024

LIMIT_NAMES: Final = (
    "calls",
    "connections",
    "memory",
    "message_size",
    "metadata",
    "streams",
    "control_frames",
    "pings",
    "resets",
    "settings",
    "window_updates",
    "frame_time",
    "handshake_time",
    "unread_output",
)
"""The names of the size, rate and time limits under which `Server.refusals` counts violations."""

# ---- frames and headers ------------------------------------------------------------------------------------

FRAME_SIZE_BYTES_MAX: Final = 16 * KIB
"""The largest frame payload that we accept. This is the smallest value that RFC 9113 allows."""
SENT_FRAME_SIZE_BYTES_MAX: Final = 64 * KIB
"""The largest frame payload that we send, if the peer allows it. Larger frames would delay other streams."""
METADATA_SIZE_BYTES_MAX: Final = 16 * KIB
"""The default of `grpc.max_metadata_size`: names, values and 32 bytes per field (RFC 9113 §6.5.2)."""
HEADER_BLOCK_SIZE_BYTES_MAX: Final = 256 * KIB
"""The size of an encoded header block above which the whole connection fails, not only the call."""
DETAILS_SIZE_BYTES_MAX: Final = 4 * KIB
"""Outgoing status details are truncated to this length, so that the peer can still accept the trailers."""
HEADER_FIELDS_MAX: Final = 512
"""The number of fields in one header list."""
HEADER_CACHE_ENTRIES_MAX: Final = 128
HEADER_CACHE_ENTRY_SIZE_BYTES_MAX: Final = 512
HEADER_CACHE_FIELDS_MAX: Final = 32
HEADER_CACHE_PREFIX_SIZES_MAX: Final = 8
"""The bounds of the HPACK caches: entries, bytes per entry, fields per entry, and distinct prefix lengths.

Each connection has its own caches, so one peer cannot evict the entries of another.
"""

# ---- streams and messages ----------------------------------------------------------------------------------

MESSAGE_SIZE_BYTES_MAX: Final = 4 * MIB
"""The default of `grpc.max_receive_message_length`. It is checked before the message is buffered."""
UNLIMITED_MESSAGE_BYTES: Final = 2**31 - 2**20
"""The receive limit when the option is set to unlimited. It fits into the largest flow-control window."""
STREAMS_MAX: Final = 1_024
"""The default of `grpc.max_concurrent_streams`. Clients queue any further calls."""
STREAM_WINDOW_BYTES: Final = 256 * KIB
"""The flow-control window of a stream. `LargeMessages` grants extra credit for larger messages."""
CONNECTION_WINDOW_BYTES: Final = 4 * MIB
"""The flow-control window of a connection. It is replenished on receipt, so a stalled stream blocks no other.
"""
LARGE_MESSAGES_SIZE_BYTES_MAX: Final = 64 * MIB
"""The total extra credit for large incoming messages on one connection. Further messages wait."""

# ---- memory ------------------------------------------------------------------------------------------------

WRITE_BUFFER_BYTES_MAX: Final = 256 * KIB
"""The transport's high-water mark. Above it, a connection sends no DATA until the peer reads."""
OUTPUT_BATCH_BYTES_MAX: Final = 256 * KIB
"""Output above this size is written immediately, instead of at the end of the loop iteration."""
CONTROL_OUTPUT_BYTES_MAX: Final = 1 * MIB
"""The unwritten output, including control frames and headers, above which the connection is aborted."""
BUFFERED_BYTES_MAX: Final = 1024 * MIB
"""The memory quota of a server for input and output. Above it, the connection that uses the most is closed.
"""
MESSAGE_OVERHEAD_BYTES: Final = 64
"""The memory charged per message in addition to its size, so that tiny messages are not undercounted."""
CALL_OVERHEAD_BYTES: Final = 8 * KIB
"""The memory charged per open call. Three times its metadata size is added, for the decoded objects."""
RETRY_BUFFER_BYTES_MAX: Final = 256 * KIB
"""The size of streamed requests that a client buffers for a transparent retry."""

# ---- rates and work budgets --------------------------------------------------------------------------------

WORK_PER_ITERATION_MAX: Final = 64
"""The frames and messages of one connection that are processed before it yields: 2 to 3 ms of work.

A task that reads or writes a stream also yields after this many messages.
"""
READ_PER_ITERATION_BYTES_MAX: Final = 64 * KIB
"""After a read above this size, the connection pauses reading for one loop iteration."""
WRITTEN_PER_ITERATION_BYTES_MAX: Final = 512 * KIB
"""The queued data that one connection sends before it yields to the event loop."""
CONTROL_FRAMES_PER_SECOND_MAX: Final = 2_000
"""The rate of PING, PRIORITY, CONTINUATION, empty DATA and unknown frames on one connection."""
SETTINGS_PER_SECOND_MAX: Final = 100
"""The rate of SETTINGS frames. Each can affect every stream, and a normal peer sends only a few in total."""
LATE_FRAME_BYTES: Final = 16
"""The size charged for a frame without data that arrives on a closed stream."""
LATE_BYTES_MAX: Final = 16 * MIB
"""The largest allowance for frames that were in flight when their streams were closed.

Each closed stream adds its remaining window and one final frame. Frames beyond the allowance count as control
frames.
"""
BULK_FRAME_SIZE_BYTES: Final = 4096
PROGRESS_INTERVAL_SECONDS: Final = 0.2
"""While DATA frames of at least that size arrive, a WINDOW_UPDATE is sent this often.

On a slow link, the sender's keepalive ping waits behind its own data. Without another sign of life, the
sender would abort a transfer that is making progress.
"""
WINDOW_UPDATES_PER_SECOND_MAX: Final = 200_000
"""The rate of WINDOW_UPDATE frames. grpcio's client sends two per call, at tens of thousands of calls."""
RESET_SECONDS_MIN: Final = 0.05
"""The peer's reset of a call that is older than this is not counted, because it is usually a deadline."""
RESETS_PER_SECOND_MAX: Final = 2_000
"""The rate of stream resets on one connection.

This counts calls that the peer resets before the response (CVE-2023-44487, "Rapid Reset"), and stream errors
that it provokes (CVE-2025-8671, "MadeYouReset").
"""

# ---- connection counts and timeouts ------------------------------------------------------------------------

ACCEPTED_PER_ITERATION_MAX: Final = 64
"""The connections that a listener accepts in one loop iteration."""
CONNECTIONS_MAX: Final = 8_192
"""The open connections of one server. Further connections are closed immediately."""
HANDSHAKES_WAITING_MAX: Final = 4_096
"""The connections of one listener that wait for a TLS handshake, in addition to the open ones."""
HANDSHAKE_PAUSE_SECONDS_MIN: Final = 0.002
HANDSHAKE_PAUSE_SECONDS_MAX: Final = 0.03
"""The bounds of the pause between the starts of two TLS handshakes."""
HANDSHAKE_SECONDS_MAX: Final = 10.0
"""The timeout for each stage of connection setup, such as the TLS handshake or the client preface."""
FRAME_SECONDS_MAX: Final = 20.0
"""The timeout for receiving a whole frame, or a HEADERS frame with all its CONTINUATION frames."""
UNKNOWN_METHOD_SECONDS: Final = 0.005
"""The delay before an unfinished request to an unknown method is rejected.

If the rejection arrives while grpcio's client still writes its first message, the client reports a local
failure instead.
"""
LINGER_SECONDS_MAX: Final = 1.0
"""The time that the stream of a finished call stays open to discard the rest of the request."""
CLOSE_SECONDS_MAX: Final = 5.0
"""The time that the peer of a closing connection has to read the remaining output."""
TIMER_SECONDS_MAX: Final = 10.0**8
"""The longest deadline timer, about three years. `grpc-timeout` allows up to 8 digits of hours."""
