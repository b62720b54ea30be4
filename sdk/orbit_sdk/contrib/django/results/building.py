"""Builds the results of `django.tasks`: for a new call, for a running attempt, and for a stored entry or task.

A result shows its *enqueue values*: `enqueued_at`, and the call's options as fields of `result.task`. They come from
the outbox entry, or else from the task in Orbit.

`result_of_entry` starts from an entry, and reads its task. `result_of_row` takes a task that has been read already, and
`result_of_found` one from a search by tag, which has read its attempts and progress too.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, cast

from django.apps import apps
from django.conf import settings
from django.db import Error as DatabaseError
from django.utils import timezone

from orbit_sdk.client import in_memory
from orbit_sdk.contract.limits import NO_SUCH_TASK
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import DjangoTask, TaskResultDoesNotExist, TaskResultStatus
from orbit_sdk.contrib.django.defining.deferred import DeferredRead, defer_fields
from orbit_sdk.contrib.django.defining.payloads import (
    VERSION,
    Call,
    encoded,
    known_task,
    read_payload,
    restore_arguments,
)
from orbit_sdk.contrib.django.defining.task import (
    OrbitTask,
    OrbitTaskCanceled,
    OrbitTaskFailed,
    copy_task,
)
from orbit_sdk.contrib.django.defining.tenants import current_scope
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.contrib.django.results.task_errors import class_path as class_path
from orbit_sdk.contrib.django.results.task_errors import ended_the_task, error_of_class, errors_of, final_error
from orbit_sdk.contrib.django.sharing.destinations import SendsToOrbit
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.errors import NotFound, OrbitError
from orbit_sdk.models.tasks import Attempt, RetryPolicy, Task
from orbit_sdk.states import RetryMode, TaskState
from orbit_sdk.tasks.options import KEY_OPTIONS
from orbit_sdk.tasks.reading import FoundTask, TaskReader
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.internals.django import set_return_value
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
lazy from orbit_sdk.contrib.django.outbox import entries
lazy from orbit_sdk.contrib.django.outbox.entries import canceled_message
lazy from orbit_sdk.contrib.django.outbox.indexes import tags_in
lazy from orbit_sdk.worker.handling.context import Context, OfferedTask

_log = logging.getLogger("orbit_sdk.tasks")
APP = "orbit_sdk.contrib.django"
GENERATED_KEY_PREFIX = "django:"  # of the keys that the project did not choose
STATUS = {
    TaskState.SCHEDULED: TaskResultStatus.READY,
    TaskState.READY: TaskResultStatus.READY,
    TaskState.RESERVED: TaskResultStatus.READY,
    TaskState.RUNNING: TaskResultStatus.RUNNING,
    TaskState.UNKNOWN: TaskResultStatus.RUNNING,
    TaskState.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
    TaskState.FAILED: TaskResultStatus.FAILED,
    TaskState.CANCELED: TaskResultStatus.FAILED,
    TaskState.EXPIRED: TaskResultStatus.FAILED,
}
_HIDDEN_PAYLOAD: dict[str, Any] = {"args": [], "kwargs": {}}  # stands for the payload of a sensitive task
_STORED_OPTIONS = (*KEY_OPTIONS, "sequence_on_failure")  # An entry and a row have them under the same names.
_OFFERED_OPTIONS = ("resource_key", "sequence_key")
# The options of a call that a worker must read separately, because the server's offer lacks them.
_ENQUEUE_OPTIONS = {"queue_name", "run_after", "retry", "key", *_STORED_OPTIONS}.difference(_OFFERED_OPTIONS)
_INCOMPLETE = "The result of task %s is incomplete, because reading it failed: %s"


def new_result(
    task: DjangoTask, result_id: str, *, args: Sequence[Any], kwargs: Mapping[str, Any], alias: str
) -> OrbitTaskResult:
    call = encoded(task, Call(list(args), dict(kwargs), task.priority))
    return result_of_call(task, result_id, call, alias)


def result_of_call(
    task: DjangoTask, result_id: str, call: Call, alias: str, *, must_fit: bool = False
) -> OrbitTaskResult:
    """Return a READY result, whose arguments are those of the encoded `call`, converted back to their types.

    With `must_fit`, an argument that does not fit its type is an error.
    """
    result = OrbitTaskResult(
        task=task,
        id=result_id,
        status=TaskResultStatus.READY,
        enqueued_at=None,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=list(call.args),
        kwargs=dict(call.kwargs),
        backend=alias,
        errors=[],
        worker_ids=[],
    )
    restore_arguments(result, call, must_fit=must_fit)
    return result


def running_result(alias: str, task: DjangoTask, ctx: Context, call: Call) -> OrbitTaskResult:
    offered = ctx.task
    offered_options = {name: getattr(offered, name) for name in _OFFERED_OPTIONS}
    offered_options.update(priority=call.priority, backend=alias)
    if offered.sensitive:
        offered_options["sensitive"] = True
    result_id = call.reference or offered.task_id
    result = result_of_call(_with_options(task, **offered_options), result_id, call, alias, must_fit=True)
    now = timezone.now()
    result.metadata.update(orbit_state=str(TaskState.RUNNING), priority=ctx.priority, task_id=offered.task_id)
    set_tags(result, offered.tags)
    update_result(
        result,
        status=TaskResultStatus.RUNNING,
        started_at=now,
        last_attempted_at=now,
        worker_ids=worker_ids(ctx.attempt),
    )

    _add_enqueue_values(result, alias, task, offered, call.reference, now)
    if ctx.attempt > 1:
        _add_earlier_attempts(result, alias, offered, now)
    return result


def _add_enqueue_values(
    result: OrbitTaskResult, alias: str, task: DjangoTask, offered: OfferedTask, reference: str | None, now: datetime
) -> None:
    """Give a running task's result its enqueue values, which the server's offer lacks.

    They cost a query and most tasks never use them, so they are usually read on first access. A failed read is only
    logged, and the result then has what the offer and the task's definition say.
    """
    defaults = {name: getattr(task, name, None) for name in _ENQUEUE_OPTIONS}
    defaults["enqueued_at"] = min(project_time(offered.available_at), now)
    read = partial(_read_enqueue_values, alias, task, offered, reference, defaults)
    # Only Orbit's task class has deferred fields. A test may inspect the result after its in-memory Orbit has ended.
    if isinstance(result.task, OrbitTask) and in_memory.orbit is None:
        load = DeferredRead(read, defaults)
        defer_fields(result, ["enqueued_at"], load)
        # A key function is not replaced with this call's key.
        plain_options = [name for name in _ENQUEUE_OPTIONS if not callable(getattr(task, name))]
        defer_fields(result.task, plain_options, load)
    else:
        _apply_enqueue_values(result, read())


@own_statements()
def _read_enqueue_values(
    alias: str, task: DjangoTask, offered: OfferedTask, reference: str | None, defaults: dict[str, Any]
) -> dict[str, Any]:
    try:
        entry = None if reference is None else find_entry(reference)
        if entry is not None:
            return defaults | _enqueue_values_of_entry(entry, decode(entry.request))
    except DatabaseError as error:  # The task may have broken its connection, so ask Orbit instead.
        _log.warning(_INCOMPLETE, reference, error)
    try:
        client = _client_of(alias)
        return defaults | _enqueue_values_of_row(task, client, client.get_task(offered.task_id))
    except OrbitError as error:
        _log.warning(_INCOMPLETE, reference or offered.task_id, error)
        return defaults


def _client_of(alias: str) -> OrbitClient:
    return cast(SendsToOrbit, compat.task_backends[alias]).client


def _add_earlier_attempts(result: OrbitTaskResult, alias: str, offered: OfferedTask, now: datetime) -> None:
    """Give a running task's result the first start and the errors of earlier attempts, on first access.

    Each wait of a workflow ends an attempt, so reading these at every resume would take quadratic time.
    """
    defaults = {"started_at": now, "errors": []}
    read = partial(_read_earlier_attempts, alias, offered, result.id, defaults)
    if in_memory.orbit is None:
        defer_fields(result, list(defaults), DeferredRead(read, defaults))
    else:
        update_result(result, **read())


@own_statements()  # Finding a server may need a query.
def _read_earlier_attempts(
    alias: str, offered: OfferedTask, result_id: str, defaults: dict[str, Any]
) -> dict[str, Any]:
    try:
        attempts = TaskReader(_client_of(alias)).attempts(offered.task_id)
    except OrbitError as error:
        _log.warning(_INCOMPLETE, result_id, error)
        return defaults
    earlier = [attempt for attempt in attempts if attempt.attempt < offered.attempt]
    if not earlier:
        return defaults
    return {"started_at": project_time(earlier[0].started_at), "errors": errors_of(earlier, offered.attempt_timeout_ms)}


def result_of_entry(
    backend: SendsToOrbit, result_id: str, entry: OutboxEntry, *, refresh: bool = True
) -> OrbitTaskResult:
    """Return the result of an outbox entry. Without `refresh`, a sent entry's task is not read from Orbit."""
    request = decode(entry.request)
    payload = _HIDDEN_PAYLOAD if request.get("sensitive") else request["payload"]
    result = _stored_result(backend.alias, result_id, request["handler"], request["handler_version"], payload)
    _apply_enqueue_values(result, _enqueue_values_of_entry(entry, request))
    result.metadata.update(orbit_state=str(entry.state))
    set_tags(result, request.get("tags"))
    if not entry.task_id:
        read_refusal(result, entry)
    elif refresh:
        _read_outcome(result, backend.reader, get_task(backend, entry.task_id, result_id))
    return result


def result_of_row(
    backend: SendsToOrbit, result_id: str, row: Task, entry: OutboxEntry | None = None
) -> OrbitTaskResult:
    """Return the result of a task in Orbit. `entry` is its sent outbox entry, if it has one."""
    _require_visible(backend, result_id, row.tags)
    if entry is None:
        result = _enqueued_result(backend, result_id, row)
    else:
        result = result_of_entry(backend, result_id, entry, refresh=False)
    _read_outcome(result, backend.reader, row)
    return result


def result_of_found(backend: SendsToOrbit, found: FoundTask, entry: OutboxEntry | None) -> OrbitTaskResult:
    row = found.task
    if entry is None:
        result = _enqueued_result(backend, reference_in(row) or row.task_id, row)
    else:
        result = result_of_entry(backend, reference_of(entry.key), entry, refresh=False)
    _read_outcome(result, backend.reader, row, found.attempts)
    result.metadata.update(progress=row.raw.get("progress"))
    return result


def reference_in(row: Task) -> str | None:
    """Return the id that `enqueue()` gave the task, if its payload shows it."""
    if row.replayed_from:  # A replay has its original's payload, and so that task's reference.
        return None
    call = read_payload(row.payload)
    return None if call is None else call.reference


def _enqueued_result(backend: SendsToOrbit, result_id: str, row: Task) -> OrbitTaskResult:
    payload = _HIDDEN_PAYLOAD if row.sensitive else row.payload
    result = _stored_result(backend.alias, result_id, row.handler, row.handler_version, payload)
    _apply_enqueue_values(result, _enqueue_values_of_row(result.task, backend.client, row))
    return result


def set_tags(result: OrbitTaskResult, tags: Collection[str] | None) -> None:
    if tags:
        result.metadata["tags"] = list(tags)
    else:
        result.metadata.pop("tags", None)


def find_entry(reference: str) -> OutboxEntry | None:
    if not apps.is_installed(APP):
        return None

    return entries.find(reference)


def read_refusal(result: OrbitTaskResult, entry: OutboxEntry) -> None:
    """Make the result FAILED if its entry was refused or canceled. One that a relay will try again stays READY."""

    if entry.state == OutboxState.PENDING and entry.canceled_at:  # READY until it is certain that it did not start
        result.metadata.update(orbit_state="PENDING", cancel_requested=True)
        return
    if not entry.error_code:
        return
    if entry.has_ended_canceled:
        error = error_of_class(OrbitTaskCanceled, canceled_message(entry))
        result.metadata.update(orbit_state=str(TaskState.CANCELED))
        if entry.superseded_by:
            result.metadata.update(superseded_by=entry.superseded_by)
        update_result(result, status=TaskResultStatus.FAILED, finished_at=entry.updated_at, errors=[error])
        return
    reason = f"{entry.error_code}: {entry.error_message}"
    result.metadata.update(refusal=reason)
    if entry.state == OutboxState.REFUSED:
        text = f"Orbit refused the task: {reason}"
        if entry.error_code == "IDEMPOTENCY_CONFLICT":  # The ID is derived from the key, so both calls have it.
            text += f"\nThis does not affect the earlier task with that key. To see it: orbit task show {result.id}"
        error = error_of_class(OrbitTaskFailed, text)
        update_result(result, status=TaskResultStatus.FAILED, finished_at=entry.updated_at, errors=[error])


def read_state(result: OrbitTaskResult, row: Task) -> None:
    """Update the result with what `row` itself says. `_read_outcome` adds what only the task's attempts say."""
    result.metadata.update(
        orbit_state=str(row.state), priority=row.priority, revision=row.revision, task_id=row.task_id
    )
    set_tags(result, row.tags)
    if row.superseded_by:
        result.metadata.update(superseded_by=row.superseded_by)
    if row.replayed_as:
        result.metadata.update(replayed_as=row.replayed_as)
    update_result(
        result,
        status=STATUS[row.state],
        finished_at=row.finished_at and project_time(row.finished_at),
        worker_ids=worker_ids(row.attempts),
    )
    if row.state is TaskState.SUCCEEDED:
        set_return_value(result, row.result)
    elif STATUS[row.state] is TaskResultStatus.FAILED:
        update_result(result, errors=[final_error(row)])


def get_task(backend: SendsToOrbit, task_id: str, result_id: str) -> Task:
    try:
        row = backend.reader.task(task_id)
    except NotFound:
        raise TaskResultDoesNotExist(f"{result_id}: {NO_SUCH_TASK}") from None
    _require_visible(backend, result_id, row.tags)
    return row


def visible_entry(backend: SendsToOrbit, result_id: str) -> OutboxEntry | None:
    entry = find_entry(result_id)
    if entry is not None:
        _require_visible(backend, result_id, tags_in(entry.request))
    return entry


def _require_visible(backend: SendsToOrbit, result_id: str, tags: Collection[str]) -> None:
    """Treat a task that is not the active tenant's like a missing one. Its ID can be computed from its key."""
    if not current_scope(backend.options).can_see(tags):
        raise TaskResultDoesNotExist(f"{result_id}: {NO_SUCH_TASK}")


def _stored_result(alias: str, result_id: str, handler: str, version: str, payload: Any) -> OrbitTaskResult:
    call = read_payload(payload) if version == VERSION else None
    task = None if call is None else known_task(handler)
    if call is None or task is None:
        raise TaskResultDoesNotExist(f"{result_id} is not a task of this project: {handler}")
    # Django's priority is stored in the payload, so it is unknown for a sensitive task.
    options = {"sensitive": True} if payload is _HIDDEN_PAYLOAD else {"priority": call.priority}
    task = _with_options(task, backend=alias, **options)
    return result_of_call(task, result_id, call, alias)


def _enqueue_values_of_entry(entry: OutboxEntry, request: Mapping[str, Any]) -> dict[str, Any]:
    run_after = request.get("available_at")
    return {
        "enqueued_at": entry.created_at,
        "queue_name": request["queue"],
        "run_after": run_after and project_time(parse_instant(run_after)),
        "retry": _retry_option(request.get("retry", {})),
        **{name: request.get(name) for name in _STORED_OPTIONS},
        "key": None if entry.key.startswith(GENERATED_KEY_PREFIX) else entry.key,
    }


def _enqueue_values_of_row(task: DjangoTask, client: OrbitClient, row: Task) -> dict[str, Any]:
    """Return the values without `key`, which Orbit's task lacks."""
    # Orbit does not store `run_after`. A task's `available_at` begins with that value, but a retry moves it.
    was_rescheduled = row.attempts > 1 or (row.attempts == 1 and STATUS[row.state] is TaskResultStatus.READY)
    is_debounced = getattr(task, "debounce", None) is not None
    # Debouncing moves `available_at` too, and so does reaching the head of a sequence.
    shows_requested_time = not was_rescheduled and not is_debounced and row.sequence_key is None
    has_run_after = row.available_at > row.created_at and shows_requested_time
    queue_name = client.credentials.queue_name(row.queue_id)  # the ID if the name is unknown
    return {
        "enqueued_at": project_time(row.created_at),
        "queue_name": task.queue_name if queue_name == row.queue_id else queue_name,
        "run_after": project_time(row.available_at) if has_run_after else None,
        "retry": _retry_option({**row.retry, "max_attempts": row.max_attempts}),
        **{name: getattr(row, name) for name in _STORED_OPTIONS},
    }


def _retry_option(retry: dict[str, Any]) -> RetryPolicy | int | None:
    """Return the option `retry` for a stored policy.

    A number declares a task safe to repeat, and `result.task` can be enqueued again. So only a SAFE policy becomes one.
    """
    if retry.get("mode") == RetryMode.ON_REQUEST:
        backoff = {name: retry.get(name) for name in ("initial_backoff_ms", "max_backoff_ms", "multiplier")}
        return RetryPolicy.on_request(retry.get("max_attempts"), **backoff)
    return retry.get("max_attempts") if retry.get("mode") == RetryMode.SAFE else None


def _apply_enqueue_values(result: OrbitTaskResult, values: dict[str, Any]) -> None:
    options = {name: value for name, value in values.items() if name != "enqueued_at"}
    update_result(result, task=_with_options(result.task, **options), enqueued_at=values["enqueued_at"])


def _read_outcome(
    result: OrbitTaskResult, reader: TaskReader, row: Task, known_attempts: list[Attempt] | None = None
) -> None:
    """Update the result with the task's state, and with the start times and errors of its attempts."""
    read_state(result, row)
    if not row.attempts:
        return

    all_attempts = reader.attempts(row.task_id) if known_attempts is None else known_attempts
    # An attempt may have started or ended since `row` was read. The result describes the moment of `row`.
    attempts = [attempt for attempt in all_attempts if attempt.attempt <= row.attempts]
    starts = [attempt.started_at for attempt in attempts]
    if starts:
        update_result(result, started_at=project_time(min(starts)), last_attempted_at=project_time(max(starts)))

    if row.state is TaskState.RUNNING:
        attempts = attempts[:-1]
    elif result.status == TaskResultStatus.FAILED and attempts and ended_the_task(attempts[-1], row):
        attempts = attempts[:-1]  # Its error is the task's own, which the result has already.
    update_result(result, errors=[*errors_of(attempts, row.attempt_timeout_ms), *result.errors])


def _with_options(task: DjangoTask, **options: Any) -> DjangoTask:
    """Copy the task without `using()`, which validates. A result must stay readable after its queue has left TASKS."""
    task_copy = copy_task(task)
    for name, value in options.items():
        # A task of another backend lacks Orbit's options. A key function is kept, because the copy can be enqueued with
        # other arguments.
        if hasattr(task_copy, name) and not callable(getattr(task_copy, name)):
            object.__setattr__(task_copy, name, value)
    return task_copy


def project_time(moment: datetime) -> datetime:
    """Convert to the form of `timezone.now()`, which is naive without USE_TZ."""
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def worker_ids(attempts: int) -> list[str]:
    """Return a made-up worker id for each attempt, because Django counts a result's attempts by these ids."""
    return [f"attempt-{number}" for number in range(1, attempts + 1)]
