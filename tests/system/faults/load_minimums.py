"""How much of each kind of load a fault run needs. A check that never met its case proves nothing."""

from collections.abc import Mapping

from tests.system.faults.audit_celery import (
    BY_OPERATOR,
    COMMITTED,
    COMPLETED,
    FAILED_BY_KILL,
    REPEATED_LATE,
    REPEATED_PLAIN,
    REPORTED_LOSSES,
    UNDONE,
)
from tests.system.faults.audit_failures import BY_FATE, BY_STATE, REPEATED
from tests.system.faults.audit_outbox import AFTER_CANCEL
from tests.system.faults.audit_outcomes import CHARGE, FROM_RECORD, IN_FLIGHT, ROLLED_BACK, TRANSFER
from tests.system.faults.audit_sequences import ACCEPTED, FULL_BATCHES, LOOKS, RESENT, WAITED_FOR
from tests.system.faults.audit_snoozes import BEYOND_ATTEMPTS, WAITED

# How often the auditor must have seen each case in a run of 100,000 tasks.
CASES_MIN = {
    "tasks with a fairness key": 20_000,
    "fairness keys": 2_000,
    "keyed tasks with several attempts": 500,
    "keyed children": 500,
    "tasks with a fairness key and a resource key": 1_000,
    "starts that reached a key's limit": 500,
    "starts that used up a key's rate": 100,
    "pauses of a key": 100,
    "starts that waited for a paused key": 300,
    "debounced tasks": 3_000,
    "replaced tasks": 1_000,
    "bursts from several clients": 100,
    "committed enqueues": 4_000,
    "committed enqueues with a fairness key": 2_000,
    "committed enqueues with debounce": 1_000,
    "enqueues that were rolled back": 500,
    "enqueues whose web process was killed": 50,
    "committed enqueues whose COMMIT was not answered": 15,
    AFTER_CANCEL: 100,
    "retries on request": 100,
    "unique tasks": 500,
    "unique tasks with several attempts": 100,
    "unique tasks shared by several clients": 100,
    "unique calls that joined a task": 500,
    "unique calls after the previous task was seen to end": 100,
}
OUTCOMES_MIN = {  # if the run has `atomic` and `reconcile` tasks
    f"{TRANSFER}: SUCCEEDED": 2_000,
    ROLLED_BACK: 30,
    FROM_RECORD: 30,
    f"{CHARGE}: SUCCEEDED": 400,
    f"{CHARGE}: SUCCEEDED by INQUIRY": 20,
    f"{CHARGE}: RETRY by INQUIRY": 10,
    IN_FLIGHT: 10,
}
COURIER_MIN = dict.fromkeys([*BY_STATE.values(), *BY_FATE.values(), REPEATED, BEYOND_ATTEMPTS, *WAITED.values()], 20)
SEQUENCES_MIN = dict.fromkeys([*ACCEPTED.values(), *WAITED_FOR.values(), FULL_BATCHES, RESENT, LOOKS], 20)
CELERY_CALLS_MIN = dict.fromkeys([*COMMITTED.values(), UNDONE], 30)
CELERY_ENDS_MIN = dict.fromkeys(COMPLETED.values(), 15)
CELERY_CRASHES_MIN = {BY_OPERATOR: 9, REPEATED_LATE: 1, REPEATED_PLAIN: 1, FAILED_BY_KILL: 1, REPORTED_LOSSES: 1}
CASES_FROM_TASKS = 10_000  # in a smaller run, chance decides whether the rarer cases occur

COMPARED, COMPARED_WITH_PARTS = "comparisons of counts with tasks", "comparisons of counts that had parts"
KEYED_IN_PARTS = "tasks with a fairness key accepted while their queue had parts"
PLAIN_IN_PARTS = "tasks without a fairness key accepted while their queue had parts"
LIMITS_ON_PARTS = "limits set on a count that had parts"
LIMITS_REACHED = {count: f"new limits on {count} tasks that were reached" for count in ("unfinished", "running")}
# These are for every three minutes of a run, or for every 10,000 tasks.
PARTS_MIN = {COMPARED: 15, COMPARED_WITH_PARTS: 5, KEYED_IN_PARTS: 30, PLAIN_IN_PARTS: 30}
LIMITS_MIN = dict.fromkeys([LIMITS_ON_PARTS, *LIMITS_REACHED.values()], 1)


def too_rare(counts: Mapping[str, int], minimums: Mapping[str, int], *, tasks: int, at_least: int) -> list[str]:
    """The cases that occurred too rarely for a run of `tasks` tasks, or fewer than `at_least` times."""
    scale = tasks / 100_000 if tasks >= CASES_FROM_TASKS else 0
    return [
        f"only {counts[case]:,} {case}, not {wanted:,}"
        for case, minimum in minimums.items()
        if counts[case] < (wanted := max(at_least, int(minimum * scale)))
    ]


def celery_too_rare(counts: Mapping[str, int], *, tasks: int, at_least: int) -> list[str]:
    """Every run makes each kind of call. Only a long one is sure to have crashes at the right moments."""
    return [
        *too_rare(counts, CELERY_CALLS_MIN, tasks=tasks, at_least=max(1, at_least)),
        *too_rare(counts, CELERY_ENDS_MIN, tasks=tasks, at_least=at_least),
        *too_rare(counts, CELERY_CRASHES_MIN, tasks=tasks, at_least=0),
    ]
