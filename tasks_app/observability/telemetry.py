"""Defines the metrics of tasks, and the functions that log and count events for other modules.

Each label has a fixed set of values. A priority is *starving* while its oldest due task has waited for too long.
"""

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from django.db import Error
from prometheus_client import Counter, Histogram

from tasks_app.observability.database_messages import error_fields

logger = logging.getLogger("orbit")

LOG_THROTTLE_SECONDS = 30.0
_logged_at: dict[tuple[str, ...], float] = {}  # keyed by operation and error type, so it stays small
_lock = threading.Lock()

ACCEPTED = Counter("orbit_tasks_accepted_total", "Tasks accepted", ["deduplicated"])
REJECTED = Counter("orbit_tasks_rejected_total", "Rejected submissions, by error code", ["code"])
CLAIMS = Counter("orbit_claims_total", "Claim operations, by result", ["result"])
CLAIMED = Counter("orbit_tasks_claimed_total", "Tasks reserved by claims")
LOOP_ERRORS = Counter("orbit_maintenance_errors_total", "Failed runs of maintenance loops, by loop", ["loop"])
STARTED = Counter("orbit_attempts_started_total", "Attempts started")
LEASES_LOST = Counter("orbit_leases_lost_total", "Leases of running tasks that expired")
STEPS = Counter("orbit_steps_total", "Steps that workers recorded, by event", ["event"])
SIGNALS = Counter("orbit_signals_total", "Signals that were recorded")
RETRIES = Counter("orbit_attempts_retried_total", "Attempts that ended in a retry")
WAITS = Counter("orbit_waits_total", "Attempts that ended in a wait")
YIELDS = Counter("orbit_yields_total", "Reservations yielded to more urgent tasks")
CLAIM_SECONDS = Histogram(
    "orbit_claim_seconds",
    "Duration of a claim that has its own transaction; claims that share one with a finish are not timed",
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5),
)
API_REFUSALS = Counter("orbit_api_refusals_total", "Requests under /v1 that were refused, by error code", ["code"])
DATABASE_RETRIES = Counter(
    "orbit_database_retries_total", "Retried transactions, by the database's error code", ["code"]
)
COMMITS_UNKNOWN = Counter("orbit_commit_outcomes_unknown_total", "Commits with an unknown outcome")

PRUNED = Counter("orbit_rows_pruned_total", "Rows deleted by retention, by kind", ["kind"])
DUE_FAILURES = Counter(
    "orbit_due_failures_total", "Scheduled state changes that failed for a single row, by kind", ["kind"]
)
PLAN_FIRINGS = Counter("orbit_plan_firings_total", "Plan firings, by status", ["status"])

WEBHOOKS = Counter("orbit_webhook_deliveries_total", "Task webhook delivery attempts, by result", ["result"])
OUTBOX_ENTRIES = Counter("orbit_outbox_entries_total", "Attempts to send outbox entries, by result", ["result"])


class TokenOwner(NamedTuple):
    application_id: str
    application: str
    namespace: str
    credential: str
    credential_id: str


def should_log(*failure: str) -> bool:
    """Whether to log the failure that these strings identify now. An outage may last for hours, so logs are spaced."""
    now = time.monotonic()
    with _lock:
        logged_at = _logged_at.get(failure)
        if logged_at is not None and now - logged_at < LOG_THROTTLE_SECONDS:
            return False
        _logged_at[failure] = now
    return True


def database_retried(code: int | str) -> None:
    DATABASE_RETRIES.labels(code=str(code)).inc()
    if should_log("transaction", str(code)):  # the metric still counts every retry
        logger.info("transaction retried", extra={"code": code})


def database_failed(what: str, error: BaseException) -> None:
    fields = error_fields(error)
    if should_log(what, str(fields["error"]), str(fields["code"])):
        logger.warning("database operation failed", extra={"what": what, **fields})


def shared_transaction_failed(what: str, error: BaseException) -> None:
    """Logs an internal error at intervals, because a bug on a hot path can fail every transaction."""
    if should_log(what, type(error).__name__):
        logger.error("internal error; retrying the work in separate transactions", extra={"what": what}, exc_info=error)


def loop_failing(loop: str, error: BaseException) -> None:
    is_database_error = isinstance(error, Error)
    extra = {"loop": loop, **error_fields(error)}
    logger.warning(
        "maintenance loop failed and will be retried", extra=extra, exc_info=None if is_database_error else error
    )


def loop_recovered(loop: str) -> None:
    logger.info("maintenance loop recovered", extra={"loop": loop})


def database_retries() -> dict[str, int]:
    samples = (sample for metric in DATABASE_RETRIES.collect() for sample in metric.samples)
    totals = (sample for sample in samples if sample.name.endswith("_total"))
    return {total.labels["code"]: int(total.value) for total in totals if total.value}


def commit_outcome_unknown() -> None:
    COMMITS_UNKNOWN.inc()
    logger.warning("the outcome of a COMMIT is unknown; checking it on a new connection")


def api_refused(code: str) -> None:
    API_REFUSALS.labels(code=code).inc()
    logger.info("request refused", extra={"code": code})


def batch_item_failed(error: Exception, *, is_outage: bool) -> None:
    """Logs an unexpected error. An outage fails every batch, so it is logged at intervals and without a traceback."""
    if is_outage:
        database_failed("batch item", error)
    else:
        logger.error("an item of a batch failed; its outcome is reported as unknown", exc_info=error)


def outbox_entry(result: str, *, entry: str = "", code: str = "") -> None:
    OUTBOX_ENTRIES.labels(result=result).inc()
    if result == "refused":
        logger.error("outbox entry rejected", extra={"entry": entry, "code": code})


def outbox_entries_postponed(namespace: str, code: str, reason: str) -> None:
    logger.warning("outbox entries cannot be sent yet", extra={"namespace": namespace, "code": code, "reason": reason})


def credential_use_not_recorded(error: BaseException) -> None:
    logger.info("could not record the use of a credential", extra=error_fields(error))


def plan_fired(statuses: Mapping[str, int]) -> None:
    for status, count in statuses.items():
        PLAN_FIRINGS.labels(status=status).inc(count)


def counters_drifted(object_id: str, *, unfinished: int, running: int) -> None:
    extra = {"id": object_id, "unfinished_off_by": unfinished, "running_off_by": running}
    logger.warning("counters are wrong: run manage.py orbit_check --repair", extra=extra)


def due_change_failed(kind: str, error: BaseException, *, failures: int, pause_seconds: float, **names: Any) -> None:
    DUE_FAILURES.labels(kind=kind).inc()
    extra = {"kind": kind, "failures": failures, "pause_seconds": pause_seconds, **names}
    logger.error("scheduled state change failed and will be retried", extra=extra, exc_info=error)


def lateness_began(applications: Sequence[str], count: int, oldest_seconds: float) -> None:
    extra = {"applications": list(applications), "count": count, "oldest_seconds": oldest_seconds}
    logger.error("scheduled state changes are overdue", extra=extra)


def lateness_ended() -> None:
    logger.info("scheduled state changes are no longer overdue")


def starvation(*, began: bool, **extra: Any) -> None:
    if began:
        logger.warning("priority is starving", extra=extra)
    else:
        logger.info("priority is no longer starving", extra=extra)


def starvation_log_truncated(*, began: bool, count: int) -> None:
    logger.warning(
        "starvation changed for more priorities than are logged individually", extra={"starve": began, "count": count}
    )


def observation_unreadable(error: BaseException) -> None:
    logger.warning("the last observation could not be read for /metrics", extra=error_fields(error))
