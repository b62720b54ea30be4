"""Fixed limits of the lifecycle app. What an operator may tune is a setting instead."""

from collections.abc import Iterator, Sequence

from tasks_app.limits import KIB

# -- Identities
GID_MIN, GID_MAX = 1, 2**63 - 1
NAME_LENGTH_MAX = 256
REQUESTER_LENGTH_MAX = 128
STORAGE_NODE_NAME_LENGTH_MAX = 128
NAMESPACE_STORAGE_NODES_MAX = 10_000  # names that have ever connected

# -- Wire
FRAME_HEADER_BYTES = 5
FRAME_BYTES_MAX = 1024 * KIB  # the JSON of one frame, without its header
NODE_MESSAGE_BYTES_MAX = FRAME_HEADER_BYTES + FRAME_BYTES_MAX  # of a WebSocket: one frame of the greatest length fits
UNAUTHENTICATED_FRAME_BYTES_MAX = 4 * KIB  # an Identity frame is small, and an unauthenticated peer needs no more
PAUSED_BYTES_MAX = 2 * (FRAME_HEADER_BYTES + FRAME_BYTES_MAX)  # buffered while the database authenticates a node
PARTIAL_FRAMES_BYTES_MAX = 64 * KIB * KIB  # in incomplete frames, across all connections of a process
FRAME_JSON_DEPTH_MAX = 8  # no message is nested deeper than 3 levels
NODE_CONNECTIONS_MAX = 1024  # of one process, over TCP and WebSocket together
CLOSING_CONNECTIONS_MAX = 32  # in addition, connections that are being closed
IDENTITY_SECONDS = 5  # for a storage node to send its first frame, or be disconnected
HELLO_SECONDS = 5  # for it to send its hello after that, or be treated as a node with the old protocol
REPORT_ID_LENGTH_MAX = 128
REVISION_MAX = 2**63 - 1
REPORT_TASKS_MAX = 50_000  # entries of one report: more than fit into a frame with a status each
NODE_ERROR_LENGTH_MAX = 1000  # of a node's error text; the rest is cut off

# -- Upstream
UPSTREAM_ANSWER_BYTES_MAX = 256 * KIB  # a longer response is treated as unreadable
UPSTREAM_EXCERPT_LENGTH_MAX = 2000  # of a response body, kept as evidence
UPSTREAM_CALLS_MAX = 4  # at once and per process, and never more than half of the API's threads
SUBMIT_DELAY_SECONDS_MAX = 10  # between the commit of SUBMITTING and the call; later, the call is not made at all
QUANTITY_MAX = 2**53 - 1  # of the usage that one submission adds; JavaScript's greatest safe integer

# -- Database
ROWS_PER_STATEMENT = 500

# -- Evidence that one intent keeps
EVIDENCE_REPORTS_MAX = 20
EVIDENCE_LOOKUPS_MAX = 5

# -- Orbit nodes
HEARTBEAT_SECONDS = 5
OWNER_SILENCE_SECONDS_MAX = 30  # after this, another Orbit node recovers the intents that a silent one owns
RECOVERY_SWEEP_SECONDS = 2
RETIRE_AFTER_SECONDS = 3_600  # after this, a silent node is recorded as stopped and no longer needs an operator
RETIRE_SWEEP_SECONDS = 60

# -- Delivery of commands to storage nodes
DELIVERY_SCAN_SECONDS = 0.5
DELIVERY_BATCH = 200
STALE_CONNECTION_SECONDS = 10  # after this, a connection that its process does not hold is marked as closed
OFFLINE_SECONDS = 60  # after this, a disconnected storage node with unfinished rows needs an operator
# A TCP connection is aborted if this much output is waiting, or if a write waits for this long.
UNSENT_BYTES_MAX = 4 * KIB * KIB
UNSENT_SECONDS_MAX = 5

# -- Notifications
NOTIFY_BATCH = 50
NOTIFY_TIMEOUT_MS = 5_000
NOTIFY_BACKOFF_MS_MIN, NOTIFY_BACKOFF_MS_MAX = 1_000, 300_000

assert PARTIAL_FRAMES_BYTES_MAX > PAUSED_BYTES_MAX, "a single connection must not be able to exceed the limit"
assert UNAUTHENTICATED_FRAME_BYTES_MAX < FRAME_BYTES_MAX < PAUSED_BYTES_MAX
assert DELIVERY_SCAN_SECONDS * 2 < 2, "a command must be sent within 2 s"
assert HEARTBEAT_SECONDS * 3 <= OWNER_SILENCE_SECONDS_MAX, (
    "a node must be able to miss two heartbeats before it is considered dead"
)
assert OWNER_SILENCE_SECONDS_MAX + RECOVERY_SWEEP_SECONDS < 35, (
    "an orphaned intent must become UNKNOWN within 35 s of its owner's death"
)
assert SUBMIT_DELAY_SECONDS_MAX < OWNER_SILENCE_SECONDS_MAX, (
    "no call may start after another process could have recovered its intent"
)


def batches(keys: Sequence[int | str]) -> Iterator[Sequence[int | str]]:
    return (keys[at : at + ROWS_PER_STATEMENT] for at in range(0, len(keys), ROWS_PER_STATEMENT))
