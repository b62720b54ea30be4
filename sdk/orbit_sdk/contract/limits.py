"""The fixed limits, and the small rules and messages, on which the SDK and the server must agree."""

import enum
import json
from collections.abc import Sequence
from datetime import timedelta

KIB = 1024
BODY_BYTES_MAX = 384 * KIB
BATCH_BODY_BYTES_MAX = 512 * KIB
# The levels of {"items": [{"task": …}]} do not count, so that a task may be nested as deeply in a batch as alone.
BATCH_ENVELOPE_LEVELS = 3
JSON_DEPTH_MAX = 64
PAYLOAD_BYTES_MAX = 256 * KIB
RESULT_BYTES_MAX = 256 * KIB
ERROR_DETAILS_BYTES_MAX = 64 * KIB
ERROR_CODE_LENGTH_MAX = 128
ERROR_MESSAGE_LENGTH_MAX = 4096
PROGRESS_MESSAGE_LENGTH_MAX = 1000
LOG_BYTES_MAX = 64 * KIB  # per attempt; the oldest lines are dropped first
NAME_LENGTH_MAX = 128
ID_AS_QUEUE_NAME = "must not be 32 lower-case hex digits, because such a text counts as an ID"
HORIZON_DAYS_MAX = 3_650  # how far ahead a task may be due or end
HORIZON_MS_MAX = HORIZON_DAYS_MAX * 86_400_000
HOLD_MS_MAX = 86_400_000  # of a hold on a queue or fairness key
PLAN_INTERVAL_MS_MAX = 31_622_400_000  # 366 days
WAIT_MS_MAX = 30_000  # of a long poll
PAGE_LIMIT_MIN, PAGE_LIMIT_MAX = 1, 200
BATCH_ITEMS_MIN, BATCH_ITEMS_MAX = 1, 32
REPLAY_LIMIT_MIN, REPLAY_LIMIT_MAX = 1, 500
STRICT_PRIORITY_MIN, STRICT_PRIORITY_MAX = -9, 9
AGED_PRIORITY_MIN, AGED_PRIORITY_MAX = 0, 9
AGED_STEP_SECONDS = 30  # the head start of one priority level under AGED
ATTEMPT_TIMEOUT_MS_MIN, ATTEMPT_TIMEOUT_MS_MAX = 100, 86_400_000
REQUEST_HEADER_KEY_LENGTH_MAX = 128  # of an idempotency key
RETRY_ATTEMPTS_MAX = 100
RETRY_BACKOFF_MS_MAX = 86_400_000
RETRY_ATTEMPTS_DEFAULT = 3
RETRY_INITIAL_BACKOFF_MS_DEFAULT = 1_000
RETRY_MAX_BACKOFF_MS_DEFAULT = 60_000
RETRY_MULTIPLIER_MIN, RETRY_MULTIPLIER_MAX, RETRY_MULTIPLIER_DEFAULT = 1, 10, 2
QUEUE_WEIGHT_MIN, QUEUE_WEIGHT_MAX = 1, 100
KEY_WEIGHT_MIN, KEY_WEIGHT_MAX = 1, 100
QUOTA_MAX = 2**53 - 1  # the largest integer that every JSON parser reads exactly
START_RATE_STARTS_MAX = 1_000_000
START_RATE_PER_MS_MAX = 2_678_400_000  # 31 days
DEBOUNCE_WAIT_MS_MAX = 86_400_000
# The keys that exclude another member of a submission. The error names the key.
EXCLUSIVE_MEMBERS = (
    ("debounce", "available_at"),
    ("debounce", "delay_ms"),
    ("unique_key", "debounce"),
    ("unique_key", "parent_task_id"),
    ("sequence_key", "debounce"),
)

# The worker protocol.
FRAME_BYTES_MAX = 1024 * KIB
CAPACITY_MIN, CAPACITY_MAX = 1, 1000  # the tasks that one worker has at a time, including prefetched ones
HELLO_QUEUES_MAX = 512
HELLO_HANDLERS_MAX = 4096
MESSAGE_ITEMS_MAX = 64
INBOUND_FRAMES_IN_FLIGHT_MAX = 64
SDK_NAME_LENGTH_MAX = 128
RECONCILE_AFTER_MS_MAX = 86_400_000
RECONCILE_CALL_BYTES_MAX = 64 * KIB

# Steps and signals.
SIGNAL_PREFIX = "signal:"  # marks the step names under which signals are stored
CALLS_PREFIX = "orbit:calls:"  # marks the step names under which a workflow's calls of other tasks are stored
# These begin the names of the records that an atomic step writes before its transaction, and after a rollback.
ATOMIC_BEGUN_PREFIX, ATOMIC_UNDONE_PREFIX = f"{CALLS_PREFIX}begun ", f"{CALLS_PREFIX}undone "
SIGNAL_NAME_LENGTH_MAX = NAME_LENGTH_MAX - len(SIGNAL_PREFIX)
WAIT_SIGNALS_MAX = 16  # that one wait may name
SIGNAL_PAYLOAD_BYTES_MAX = 64 * KIB
# Beyond these two limits, a task accepts only the signals that it is waiting for. The bytes are `step_entry_bytes`.
SIGNALS_MAX, SIGNALS_BYTES_MAX = 1_000, 320 * KIB
AWAITED_SIGNALS_MAX, AWAITED_SIGNALS_BYTES_MAX = 20_000, 16 * KIB * KIB  # Beyond these, it accepts none.
STEPS_MAX = 10_000
STEP_VALUE_BYTES_MAX = 512 * KIB
STEP_RESULTS_BYTES_MAX = 64 * KIB * KIB  # No step begins once a task's results, without its signals, are this large.
# A result's size is known only after the work is done, so the running steps may exceed that limit by this much.
STEP_OVERRUN_BYTES_MAX = 8 * KIB * KIB
# The limits for a worker that does not read steps in pages, and so receives them all in one frame.
UNPAGED_STEPS_MAX, UNPAGED_STEP_RESULTS_BYTES_MAX = 1000, 512 * KIB
STEP_ENTRY_BYTES = 64  # what a step adds to a frame, apart from its name and result

ALIASES_MAX = 32  # of one submission
TAGS_MAX = 10  # of one submission
# Without a limit, tags could pile up along a chain of descendants.
INHERITED_TAGS_MAX = 40

HANDLERS_MAX = 500  # in one request
ENDINGS_MAX = 200  # in one response
FAILURES_MAX = 100  # in one response of `/v1/failures:watch`
# Orbit records a handler's failures only while workers ask for them, and stops this long after the last request.
# Endings for `on_settled` are listed for the same time.
WATCH_PERIOD = timedelta(days=30)

# A deleted task leaves nothing behind by which its ID could be told from one that never existed.
NO_SUCH_TASK = "no such task; it may have been deleted after its retention period"
SKIPPING_NEEDS_STEPS = "cannot be used in a replay that starts over, which makes every call again"
NOT_LATEST_CALL = "the task is not the latest call of its debounce key, so a replay could overwrite newer work"

# A task with the option `sensitive` has its payload erased after it ends. If a reconciliation has ended it, the payload
# is kept this long, because a worker may not have declared its `on_settled` task yet.
RECONCILED_HOLD = timedelta(days=1)
CHECK_SECONDS_MIN, CHECK_SECONDS_MAX = 1.0, 3600.0  # between two checks of whether a payload can be erased
ERASED_MESSAGE = "the message was erased, because the task is sensitive"

JITTER_RATIO = 0.2  # A retry's delay varies by up to this fraction in either direction.
WITHOUT_JITTER = "8000"  # The in-memory server ends attempt IDs with this, for which `jitter_of` is 0.5.


def tags_of_child(of_parent: Sequence[str], own: Sequence[str]) -> tuple[str, ...]:
    """Return a child task's tags: its parent's, and then its own.

    Inherited tags have their own limit, so that they neither make Orbit refuse a child nor displace its own.
    """
    return tuple(dict.fromkeys([*of_parent[:INHERITED_TAGS_MAX], *own]))


def step_entry_bytes(name: str, size: int) -> int:
    """Return the size in a frame of a step or signal whose result has `size` bytes."""
    return size + len(name.encode()) + name.count('"') + name.count("\\") + STEP_ENTRY_BYTES


def encode_tags(tags: Sequence[str]) -> str | None:
    return json.dumps(tags, ensure_ascii=False) if tags else None


def decode_tags(column: str | None) -> tuple[str, ...]:
    return () if column is None else tuple(json.loads(column))


class EndingKind(enum.StrEnum):
    """What follows an ending up: `on_failure`, `on_settled`, or Celery's results."""

    FAILURE = "FAILURE"
    SETTLEMENT = "SETTLEMENT"
    CELERY = "CELERY"


def seconds_to_next_check(waited: timedelta) -> float:
    """Return the pause before an erasure is checked again. It equals the time waited so far, so the pauses double."""
    return min(max(waited.total_seconds(), CHECK_SECONDS_MIN), CHECK_SECONDS_MAX)


def jitter_of(attempt_id: str) -> float:
    """Return a number from 0 to 1 that varies a retry's delay. With 0.5, the delay does not change."""
    return int(attempt_id[-4:], 16) / 0x10000
