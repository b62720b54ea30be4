"""Fixed limits of the server: connections, timeouts and buffers. Body sizes are in `tasks_app.limits`.

These are the only limits on the resources that a client can hold before it is authenticated.
"""

import resource

from tasks_app.limits import KIB

# -- Connections, HTTP and WebSocket together
CONNECTIONS_MAX = 4096
LISTEN_BACKLOG = 1024

# -- How long a client may take
HEAD_SECONDS = 10  # from the connection, or the first byte of a further request, to the end of the headers
REQUEST_SECONDS = 30  # until the last byte of the body; a total, so sending slowly does not extend it
KEEP_ALIVE_SECONDS = 75  # idle between two requests
UNREAD_RESPONSE_SECONDS = 30  # a response that the client does not read
# After a refusal, incoming data is read and dropped for this long (see `OrbitChannel.refuse`).
LINGER_SECONDS = 2
LINGER_BYTES = 2 * 1024 * KIB  # the most that is dropped in that time, before the connection is aborted
HANDSHAKE_SECONDS = 5  # a WebSocket handshake, credential included
TICK_SECONDS = 0.5  # how often these timeouts are checked

# -- Memory
UPLOADS_BYTES_MAX = 128 * 1024 * KIB  # all request bodies that are being received, together
RESPONSE_CHUNK_BYTES = 64 * KIB
RESPONSE_MEMORY_BYTES = 1024 * KIB  # a longer response is spooled to a temporary file
STREAM_FLUSH_SECONDS = 0.1  # how often the new part of a streamed response is passed to the event loop
RESPONSE_BYTES_MAX = 2 * 1024 * 1024 * KIB

# -- Work that waits
# In the names that end in PER_TURN, a turn is one iteration of the event loop.
SOCKETS_PER_TURN = 16  # the ready sockets that are served; the others wait for a later turn
OVERLOAD_SOCKETS_PER_TURN = 3
ACCEPTS_PER_TURN = 8
API_WAITING_PER_THREAD = 32  # jobs that may wait in a pool's queue, for each of its threads
PAGE_THREADS = 4  # for everything except the API: the admin site, readiness and metrics
CALLERS_KNOWN_MAX = 10_000  # tokens whose caller is cached
CALLER_CACHE_SECONDS = 10  # until a token that is in use is looked up again
# A flooding caller retries as soon as it is refused. Its refusals are therefore delayed until it gets about
# REFUSALS_PER_SECOND of them, but no delay exceeds REFUSAL_SECONDS_MAX.
REFUSALS_PER_SECOND, REFUSAL_SECONDS_MAX = 10, 25
LONG_POLLS_MAX = 1000
SUBSCRIBERS_MAX = 256  # WebSockets that receive the event feed
# How many of a throttled caller's requests may wait, and how many of its handshakes.
THROTTLED_MAX = 256
THROTTLED_BYTES_MAX = UPLOADS_BYTES_MAX // 8

# -- File descriptors
DESCRIPTORS_RESERVED = 256  # for databases, logs, listening sockets: never given to connections
SHARE_MIN = 16  # the connections that a listener may have, however low the limit on open files is

assert HEAD_SECONDS < REQUEST_SECONDS
assert RESPONSE_CHUNK_BYTES <= RESPONSE_MEMORY_BYTES
assert 2 * SUBSCRIBERS_MAX <= LONG_POLLS_MAX, "every subscriber must be able to wait"


def connections_allowed(wanted: int, *, others: int = 0) -> int:
    """Raises the limit on open files, and returns this listener's share. `others` is what other listeners need."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + others + DESCRIPTORS_RESERVED
    if soft != resource.RLIM_INFINITY and soft < needed:
        soft = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    return max(SHARE_MIN, wanted * (soft - DESCRIPTORS_RESERVED) // (wanted + others))
