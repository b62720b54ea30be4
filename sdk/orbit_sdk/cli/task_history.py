"""Reads from a task's history why it is in its state: an open step, a lost worker, a timeout or a cancellation.

These requests only add to a command's result. If one fails, the command prints a warning and keeps its exit status.
"""

import shlex
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta

from orbit_sdk.cli.invocation import invocation
from orbit_sdk.errors import OrbitError
from orbit_sdk.models.tasks import Attempt, Task
from orbit_sdk.states import EventType, TaskState

_CANCELLATIONS = (EventType.CANCEL_REQUESTED, EventType.CANCELED)


def open_step(task: Task) -> str | None:
    if task.contents_hidden:
        return None
    steps = _read("an open step", lambda: invocation.client.task_steps(task.task_id))
    return next((step.name for step in steps if step.state == "OPEN"), None)


def continue_command(task: Task, step: str) -> str:
    decision = f"--decision CONTINUE --step {shlex.quote(step)}"
    command = f"{invocation.program} task reconcile {task.task_id} --revision {task.revision}"
    return f"{command} {decision} --result JSON --reason TEXT"


def lost_worker(task: Task) -> str | None:
    if not _may_have_lost_attempt(task):
        return None
    attempts = _read("a lost worker", lambda: invocation.client.task_attempts(task.task_id, page_size=200))
    if not attempts:
        return None
    last = attempts[-1]
    if last.still_running:
        return f"still running: the lease of attempt {last.attempt} expired, but {last.worker_name} still reports it"
    is_restored = task.error is not None and task.error.code == "RESTORED"  # A restore ends attempts as LOST too.
    if last.state != "LOST" or is_restored:
        return None
    return _describe_loss(task, last)


def _may_have_lost_attempt(task: Task) -> bool:
    """Whether it is worth reading the attempts. In two cases, `task.losses` does not count a lost one."""
    # After its lease has expired, a task with a sequence key or a time limit stays RUNNING while its worker reports it.
    has_time_limit = task.attempt_timeout_ms is not None or task.deadline_at is not None
    keeps_place = task.state == "RUNNING" and (has_time_limit or task.sequence_key is not None)
    # A stopping worker may have given up the attempt, and left the task UNKNOWN or with WORKER_LOST.
    may_be_drained = task.state == "UNKNOWN" or (task.error is not None and task.error.code == "WORKER_LOST")
    return bool(task.losses) or keeps_place or may_be_drained


def _describe_loss(task: Task, attempt: Attempt) -> str:
    if attempt.error is not None and attempt.error.code == "DRAIN_EXPIRED":
        why = "worker stopped"
    elif task.error and task.error.code == "ATTEMPT_TIMEOUT":
        why = "timed out"
    else:
        why = "worker lost"
    number, worker = attempt.attempt, attempt.worker_name
    # LEASE_LOST says only that the code stopped after the lease had expired.
    if attempt.error is not None and attempt.error.code != "LEASE_LOST":
        return f"{why}: attempt {number} on {worker}: {attempt.error.code}: {attempt.error.message}"
    loss = f"{why}: the lease of attempt {number} expired before {worker} reported an outcome"
    if attempt.late_report is None:
        return loss
    command = f"{invocation.program} --json task attempts {task.task_id}"
    return f"{loss}. It later reported {attempt.late_report.outcome}: see {command}"


def timed_out(task_id: str, attempts: Sequence[Attempt]) -> dict[int, str]:
    """Describes the attempts that a timeout ended, by number. Such an attempt has no error of its own."""
    durations = {}
    for attempt in attempts:
        if attempt.state in ("CANCELED", "LOST") and attempt.finished_at and not attempt.error:
            durations[attempt.attempt] = attempt.finished_at - attempt.started_at
    if not durations:
        return {}

    tasks = _read("a timeout", lambda: [invocation.client.get_task(task_id)])
    timeout_ms = tasks[0].attempt_timeout_ms if tasks else None
    if timeout_ms is None:
        return {}
    timeout = timedelta(milliseconds=timeout_ms)
    description = f"ATTEMPT_TIMEOUT: not finished within {timeout_ms / 1000:g} s"
    return {number: description for number, duration in durations.items() if duration >= timeout}


def cancel_reason(task: Task) -> str | None:
    is_canceled = task.state is TaskState.CANCELED or task.cancel_requested
    if not is_canceled or task.contents_hidden:
        return None
    events = _read("a cancel reason", lambda: invocation.client.task_events(task.task_id, page_size=200))
    cancellations = (event.data or {} for event in events if event.type in _CANCELLATIONS)
    return next((data["reason"] for data in cancellations if "reason" in data), None)


def _read[T](purpose: str, request: Callable[[], Iterable[T]]) -> list[T]:
    try:
        return list(request())
    except OrbitError as error:
        invocation.warn(f"could not check for {purpose}: {error}")
        return []
