"""Orbit's fixed limits, each with its unit in the name.

These limits are part of the public contract. Tunable values are settings (`orbit_project/config/configuration.py`).
Relations between limits are asserted at the end, so a change that breaks one fails at import.

AGED and STRICT are the two priority policies of a namespace. A plan is a schedule.
"""

from tasks_app.shared import backoff, cron

KIB = 1024
MS_PER_DAY = 86_400_000

# -- HTTP bodies and JSON
BODY_BYTES_MAX = 384 * KIB
BATCH_BODY_BYTES_MAX = 512 * KIB
BATCH_ENVELOPE_LEVELS = 3  # {"items": [{"task": …}]}; a task may be nested as deeply in a batch as alone
JSON_DEPTH_MAX = 64
REQUEST_HEADER_KEY_LENGTH_MAX = 128  # of an idempotency key

REFUSAL_SECONDS = 1.0  # delay before a capacity error, because clients would retry an immediate one immediately

# -- Tasks
PAYLOAD_BYTES_MAX = 256 * KIB
RESULT_BYTES_MAX = 256 * KIB
ERROR_DETAILS_BYTES_MAX = 64 * KIB
ERROR_CODE_LENGTH_MAX = 128
ERROR_MESSAGE_LENGTH_MAX = 4096
PROGRESS_MESSAGE_LENGTH_MAX = 1000
LOG_BYTES_MAX = 64 * 1024  # per attempt; the oldest lines are dropped first
PROGRESS_EVENTS_PER_LEASE = 6  # the most events that one attempt's progress writes in the duration of a lease
NAME_LENGTH_MAX = 128
HORIZON_DAYS_MAX = 3_650  # how far ahead a task may be due or end
HORIZON_MS_MAX = HORIZON_DAYS_MAX * MS_PER_DAY
HOLD_MS_MAX = MS_PER_DAY  # the longest hold that a snooze can put on a queue or a fairness key
DEBOUNCE_WAIT_MS_MAX = MS_PER_DAY
# The times of the placeholder that a relay submits for a task that was canceled in the outbox. It expires one
# millisecond after it becomes due, so that no worker can start it.
PLACEHOLDER_DELAY_MS = MS_PER_DAY
PLACEHOLDER_EXPIRES_IN_MS = PLACEHOLDER_DELAY_MS + 1
ATTEMPT_TIMEOUT_MS_MIN = 100
ATTEMPT_TIMEOUT_MS_MAX = MS_PER_DAY
AGED_PRIORITY_MIN, AGED_PRIORITY_MAX = 0, 9
STRICT_PRIORITY_MIN, STRICT_PRIORITY_MAX = -9, 9
AGED_STEP_SECONDS = 30  # ordering advantage of one priority level

RETRY_ATTEMPTS_MAX = 100
RETRY_ATTEMPTS_DEFAULT = 3
RETRY_BACKOFF_MS_MAX = MS_PER_DAY
RETRY_INITIAL_BACKOFF_MS_DEFAULT = 1_000
RETRY_MAX_BACKOFF_MS_DEFAULT = 60_000
RETRY_MULTIPLIER_MIN, RETRY_MULTIPLIER_MAX, RETRY_MULTIPLIER_DEFAULT = 1, 10, 2
RETRY_JITTER_RATIO = backoff.JITTER_RATIO
YIELD_JITTER_RATIO = 0.2  # of the delay after which a yielded task becomes visible again

# -- Inquiries
RECONCILE_AFTER_MS_MAX = 86_400_000
RECONCILE_CALL_BYTES_MAX = 64 * KIB
INQUIRY_LEASE_SECONDS = 60  # without an answer, another worker is asked after this long
INQUIRY_BACKOFF_SECONDS_MAX = 600
INQUIRY_SECONDS_MAX = 86_400  # how long Orbit keeps asking, in addition to the task's `reconcile_after`
INQUIRY_OVERDUE_SECONDS = 300  # an inquiry that no worker takes for this long needs an operator
INQUIRY_RETRIES_MAX = 3  # how often the answers to inquiries may restart one task or step

# -- Steps. A signal is a message to a task, and is recorded like a step.
SIGNAL_PREFIX = "signal:"  # name prefix of the steps that record signals
SIGNAL_NAME_LENGTH_MAX = NAME_LENGTH_MAX - len(SIGNAL_PREFIX)
SIGNAL_PAYLOAD_BYTES_MAX = 64 * KIB
WAIT_SIGNALS_MAX = 16  # signal names per wait
STEPS_MAX = 1_000  # of a task, not counting signals
STEP_RESULTS_BYTES_MAX = 512 * KIB  # of all steps of a task together, not counting signals
# Beyond the next two limits, a task accepts only the signals that it is waiting for.
SIGNALS_MAX = 1_000
SIGNALS_BYTES_MAX = 320 * KIB  # of all signals of a task together, as they are sent to a worker

# -- Batches
BATCH_ITEMS_MIN, BATCH_ITEMS_MAX = 1, 32
REPLAY_LIMIT_MIN, REPLAY_LIMIT_MAX = 1, 500

# -- Reads
PAGE_LIMIT_MIN, PAGE_LIMIT_MAX, PAGE_LIMIT_DEFAULT = 1, 200, 50
FEED_LOOK_BACK_MAX = 20_000  # the most events before the end of the feed that a reader can ask for by their number
LIST_SECONDS_MAX = 1.0  # after this time, a task list returns what it has found and a cursor
LIST_SCAN_ROWS = 5_000  # rows scanned by one statement of a task list
CHILD_RESULTS_BYTES_MAX = 2048 * KIB  # per page of children with results; the last child may exceed it
WAIT_MS_MAX = 30_000
REASON_LENGTH_MAX = 1000
CREDENTIAL_NAME_LENGTH_MAX = 64
RETRY_AFTER_MS = 1_000  # the default `retry_after_ms` of an error that a caller may retry

# -- Queues
NAMESPACE_QUEUES_MAX = 10_000
QUEUE_WEIGHT_MIN, QUEUE_WEIGHT_MAX = 1, 100
KEY_WEIGHT_MIN, KEY_WEIGHT_MAX = 1, 100  # of a fairness key
QUEUE_KEY_EXCEPTIONS_MAX = 100_000  # fairness keys of a queue that have their own settings
# A task can get a free resource key ahead of at most this many tasks whose fairness keys keep them from starting.
RESOURCE_WAITERS_SEARCHED_MAX = 1000
QUOTA_MAX = 2**53 - 1
START_RATE_STARTS_MAX = 1_000_000
START_RATE_PER_MS_MAX = 31 * MS_PER_DAY
RESOURCE_LIMIT_MAX = 10_000

# -- Plans
CRON_LENGTH_MAX = cron.LENGTH_MAX
NAMESPACE_PLANS_MAX = 1_000_000
PAUSED_PLANS_MAX = 10_000  # per namespace, unless PAUSED_PLANS_PER_PLAN allows more
PAUSED_PLANS_PER_PLAN = 10  # multiplied by the namespace's `max_plans`
PLAN_VERSIONS_MAX = 10_000  # of a plan
PLAN_INTERVAL_MS_MIN = 1_000
PLAN_INTERVAL_MS_MAX = 366 * MS_PER_DAY
MISFIRE_AFTER_MS = 5_000  # a scheduled run that is noticed later than this counts as late
CATCH_UP_LIMIT_MAX = 1_000
CATCH_UP_LIMIT_DEFAULT = 100
NEXT_FIRE_TIMES_SHOWN = 5
PLAN_PAGE_BYTES_MAX = 2048 * KIB  # definitions read for one page; the last one may exceed it
PLAN_PAGE_ROWS_MAX = 1_000  # plans read for one page, including those outside the credential's scope

# -- Worker protocol
FRAME_BYTES_MAX = 1024 * KIB
CAPACITY_MIN, CAPACITY_MAX = 1, 1000
HELLO_QUEUES_MAX = 512
HELLO_HANDLERS_MAX = 4096
MESSAGE_ITEMS_MAX = 64
SDK_NAME_LENGTH_MAX = 128
INBOUND_FRAMES_IN_FLIGHT_MAX = 64
UNREAD_BYTES_MAX = 256 * KIB  # If a worker has more to read, its offers wait, so they do not delay renewals.
UNREAD_SECONDS_MAX = 15  # how long a worker may take to read what it was sent
UNSENT_BYTES_MAX = 4 * KIB * KIB  # that may wait in the server for one connection's socket
UNSENT_SECONDS_MAX = 5  # how long that socket may stay blocked
PING_SECONDS = 10
SESSION_RESUME_SECONDS = 60
EMPTY_ANSWERS_MAX = 128  # waitlists for which the claim scheduler remembers that a claim found nothing

# -- Calls to other systems
NAME_LOOKUPS_MAX = 64  # concurrent lookups per process, including those whose caller has timed out

# -- Webhooks
WEBHOOK_NAME_LENGTH_MAX = 64
WEBHOOK_URL_LENGTH_MAX = 1000
WEBHOOKS_MAX = 20  # of a namespace

# -- Records
SUCCEEDED_DAYS = 7  # the default of ORBIT_RETAIN_SUCCEEDED in a new database
IDEMPOTENCY_DAYS = 90  # the lowest value of ORBIT_RETAIN_RECEIPTS

# A start rate is a token bucket, whose level is stored as starts multiplied by the period in microseconds. The level
# of the largest bucket must fit a signed 64-bit column.
assert START_RATE_STARTS_MAX * START_RATE_PER_MS_MAX * 1000 < 2**63
assert PAYLOAD_BYTES_MAX < BODY_BYTES_MAX < BATCH_BODY_BYTES_MAX < FRAME_BYTES_MAX
assert STEP_RESULTS_BYTES_MAX + SIGNALS_BYTES_MAX + SIGNAL_PAYLOAD_BYTES_MAX < FRAME_BYTES_MAX
assert RETRY_MAX_BACKOFF_MS_DEFAULT <= RETRY_BACKOFF_MS_MAX
