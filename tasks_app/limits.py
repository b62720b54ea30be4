"""Orbit's fixed limits, which are part of the public contract. Tunable values are settings."""

# ruff: noqa: F403, F405
from tasks_app.contract import cron
from tasks_app.contract.limits import *  # those that the SDK checks too

MS_PER_DAY = 86_400_000

# -- HTTP bodies and JSON
FORM_BODY_BYTES_MAX = 2048 * KIB  # in the admin site; percent-encoding can triple the size of the largest value
REFUSAL_SECONDS = 1.0  # A refusal at a limit is delayed this long, because clients would otherwise retry at once.

# -- Tasks
PROGRESS_EVENTS_PER_LEASE = 6  # the most events that one attempt's progress writes in the duration of a lease

YIELD_JITTER_RATIO = 0.2  # of the delay after which a yielded task becomes visible again

# -- Inquiries
INQUIRY_LEASE_SECONDS = 60  # without an answer, another worker is asked after this long
INQUIRY_BACKOFF_SECONDS_MAX = 600
INQUIRY_SECONDS_MAX = 86_400  # how long Orbit keeps asking, in addition to the task's `reconcile_after`
INQUIRY_OVERDUE_SECONDS = 300  # an inquiry that no worker takes for this long needs an operator
INQUIRY_RETRIES_MAX = 3  # how often the answers to inquiries may restart one task or step

# -- Reads
PAGE_LIMIT_DEFAULT = 50
FEED_LOOK_BACK_MAX = 20_000  # the most events before the end of the feed that a reader can ask for by their number
LIST_SECONDS_MAX = 1.0  # after this time, a task list returns what it has found and a cursor
LIST_SCAN_ROWS = 5_000  # rows scanned by one statement of a task list
CHILD_RESULTS_BYTES_MAX = 2048 * KIB  # per page of children with results; the last child may exceed it
STEP_LIST_BYTES_MAX = 2048 * KIB  # per page of the API's list of steps
REASON_LENGTH_MAX = 1000
CREDENTIAL_NAME_LENGTH_MAX = 64
RETRY_AFTER_MS = 1_000  # the pause that a refusal at a limit suggests by default

# -- Queues
NAMESPACE_QUEUES_MAX = 10_000
QUEUE_KEY_EXCEPTIONS_MAX = 100_000  # fairness keys of a queue that have their own settings
# A free resource key can pass over at most this many waiting tasks that their fairness keys hold back.
RESOURCE_WAITERS_SEARCHED_MAX = 1000
RESOURCE_LIMIT_MAX = 10_000

# -- Plans
CRON_LENGTH_MAX = cron.LENGTH_MAX
NAMESPACE_PLANS_MAX = 1_000_000
PAUSED_PLANS_MAX = 10_000  # per namespace, unless PAUSED_PLANS_PER_PLAN allows more
PAUSED_PLANS_PER_PLAN = 10  # multiplied by the namespace's `max_plans`
PLAN_VERSIONS_MAX = 10_000
PLAN_INTERVAL_MS_MIN = 1_000
MISFIRE_AFTER_MS = 5_000  # a scheduled run that is noticed later than this counts as late
CATCH_UP_LIMIT_MAX = 1_000
CATCH_UP_LIMIT_DEFAULT = 100
NEXT_FIRE_TIMES_SHOWN = 5
PLAN_PAGE_BYTES_MAX = 2048 * KIB  # definitions read for one page; the last one may exceed it
PLAN_PAGE_ROWS_MAX = 1_000  # plans read for one page, including those outside the credential's scope

# -- Worker protocol
# Offers wait while a worker has this much left to read, so that they do not delay the answers to its renewals.
UNREAD_BYTES_MAX = 256 * KIB
UNREAD_SECONDS_MAX = 15  # how long a worker may take to read what it was sent
UNSENT_BYTES_MAX = 4 * KIB * KIB  # how much may wait in the server to be written to one worker's socket
UNSENT_SECONDS_MAX = 5  # how long that socket may stay blocked
STEP_PAGE_BYTES_MAX = 512 * KIB  # of the steps in one reply
PING_SECONDS = 10
SESSION_RESUME_SECONDS = 60
EMPTY_ANSWERS_MAX = 128  # how many sets of workers the claim scheduler remembers as having nothing to claim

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
assert STEP_VALUE_BYTES_MAX <= STEP_PAGE_BYTES_MAX < FRAME_BYTES_MAX
assert UNPAGED_STEP_RESULTS_BYTES_MAX + SIGNALS_BYTES_MAX + SIGNAL_PAYLOAD_BYTES_MAX < FRAME_BYTES_MAX
assert RETRY_MAX_BACKOFF_MS_DEFAULT <= RETRY_BACKOFF_MS_MAX
