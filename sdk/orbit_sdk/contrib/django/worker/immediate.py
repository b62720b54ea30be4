"""Runs tasks that use Orbit's context, middleware or `atomic` under Django's ImmediateBackend.

Each `enqueue()` gets an in-memory Orbit of its own, and runs the task and its children before it returns. Sleeps take
no time and nothing is retried. A task that waits for a signal stays READY until `result.signal()` sends it.
"""

import secrets
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn, Self, cast

from django.tasks.backends.immediate import ImmediateBackend

from orbit_sdk.app.tasks import AppTask
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import signals
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.defining.payloads import VERSION, Call, types_of
from orbit_sdk.contrib.django.defining.submissions import task_parameters
from orbit_sdk.contrib.django.defining.task import as_invalid_task
from orbit_sdk.contrib.django.defining.tenants import current_scope
from orbit_sdk.contrib.django.results import building
from orbit_sdk.contrib.django.results.result import OrbitTaskResult, update_result
from orbit_sdk.contrib.django.worker.execution import run_attempt
from orbit_sdk.encoding.typed_marks import wrapped_arguments
from orbit_sdk.errors import FailedPrecondition
from orbit_sdk.models import workflow_calls
from orbit_sdk.models.tasks import SubmitTask, Task
from orbit_sdk.states import ENDS, TaskState
from orbit_sdk.tasks.controls import Control, DirectControl, Refusal, cannot_replay
from orbit_sdk.tasks.reading import TaskReader
from orbit_sdk.testing.simulation.orbit import SimulatedOrbit
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.worker.handling.context import AttemptState, Context
from orbit_sdk.worker.handling.handlers import Handler, Handlers
from orbit_sdk.worker.internals.django import run_immediately
from orbit_sdk.worker.outcomes import Fail, Report, failure
from orbit_sdk.worker.workflows.publishing import ChildPublisher

RESUMES_MAX = 1000  # Sleeps end at once here, so a loop that polls and sleeps would never end.
# A workflow's code runs from its start after each wait, and so repeats its `enqueue()` calls. This has the results of
# those calls, and of its descendants' calls, by idempotency key.
_workflow_results: ContextVar[dict[str, ImmediateResult] | None] = ContextVar("orbit_immediate_calls", default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class ImmediateResult(OrbitTaskResult):  # type: ignore[misc]  # The stubs omit that the base is frozen.
    """A result of the ImmediateBackend. It is always up to date."""

    # None if Django itself ran the task.
    _orbit: _ImmediateOrbit | None = field(default=None, repr=False, compare=False)

    def refresh(self) -> None:
        """There is nothing to reload."""

    async def arefresh(self) -> None:
        """There is nothing to reload."""

    def wait(self, timeout: float | None = None) -> Self:
        """Return this result at once: nothing runs in the background."""
        return self

    def replay(self, *, steps: bool = True, skip_changed_calls: bool = False) -> Self:
        """Run the task again before returning."""
        if self._orbit is not None:
            return super(ImmediateResult, self).replay(steps=steps, skip_changed_calls=skip_changed_calls)
        if self.status != compat.TaskResultStatus.FAILED:
            raise cannot_replay("it has succeeded")
        return cast(Self, self.task.enqueue(*self.args, **self.kwargs))

    def _for_task(self, task_id: str) -> Self:
        assert self._orbit is not None, "a task that Django ran has no id in Orbit to replay"
        return cast(Self, self._orbit.run_replay(task_id))

    def attach(self, orbit: _ImmediateOrbit) -> None:
        object.__setattr__(self, "_orbit", orbit)

    def _control(self) -> Control:
        if self._orbit is None:
            return _FinishedControl()
        return _ResumingControl(self._orbit, self.metadata["task_id"])

    def _reader(self) -> TaskReader:
        assert self._orbit is not None, "a task that Django ran has no id in Orbit to read"
        return TaskReader(self._orbit)


class _ResumingControl(DirectControl):
    """Lets a task continue after a cancel or signal, because no worker would."""

    def __init__(self, orbit: _ImmediateOrbit, task_id: str) -> None:
        super().__init__(orbit, task_id)
        self._orbit = orbit

    def cancel(self, reason: str | None, *, children: bool | None = None) -> Task:
        task = super().cancel(reason, children=children)
        self._orbit.run_root()
        return task

    def signal(self, name: str, payload: Any) -> None:
        super().signal(name, payload)
        self._orbit.run_root()


class _FinishedControl:
    """Answers for a task that Django itself ran, which has ended when `enqueue()` returns."""

    def cancel(self, reason: str | None, *, children: bool | None) -> None:
        if not children:
            self._refuse()

    def signal(self, name: str, payload: Any) -> None:
        self._refuse()

    def id_in_orbit(self) -> None:
        return None

    def refusals(self) -> list[Refusal]:
        return []

    def _refuse(self) -> NoReturn:
        raise FailedPrecondition(code="FAILED_PRECONDITION", status=409, message="the task has already ended")


def run_call(
    backend: ImmediateBackend, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> ImmediateResult:
    """Run the task, in place of `ImmediateBackend.enqueue`. A call that a workflow repeats gets its first result."""
    backend.validate_task(task)
    results = _workflow_results.get()
    workflow = workflow_calls.current()
    key = None if workflow is None else workflow.key_for(_call_of_workflow(backend, task, args, kwargs))
    # The called task runs right here, but its own calls must not count as those of the calling workflow.
    with workflow_calls.unkeyed():
        if results is None or key is None:
            return _run_new_call(backend, task, args, kwargs)
        if key not in results:
            results[key] = _run_new_call(backend, task, args, kwargs)
        return results[key]


def _call_of_workflow(
    backend: ImmediateBackend, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> workflow_calls.Call:
    options = options_of(task, backend)
    is_merged = bool(options.debounce or options.unique)
    scope = current_scope(backend.options)
    return workflow_calls.Call(
        task.module_path, args, kwargs, (args, kwargs), scope, bool(options.sensitive), is_merged=is_merged
    )


def _run_new_call(
    backend: ImmediateBackend, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> ImmediateResult:
    result = _new_result(backend, task, secrets.token_hex(16), args, kwargs)
    options = options_of(task, backend)
    with as_invalid_task(task):
        tags = options.tags_for(result.args, result.kwargs, task_parameters(task))
        tags = current_scope(backend.options).tags(tags)
    building.set_tags(result, tags)
    needs_orbit = task.takes_context or backend.options.get("MIDDLEWARE") or options.atomic
    if not needs_orbit:
        run_immediately(backend, result)
        return result
    _run_in_memory(backend, task, result, tags)
    return result


def _run_in_memory(backend: ImmediateBackend, task: DjangoTask, result: ImmediateResult, tags: tuple[str, ...]) -> None:
    orbit = _ImmediateOrbit(backend, result)
    payload = Call([], {}, task.priority).as_payload()  # The arguments are in `result`.
    submission = SubmitTask(task.queue_name, task.module_path, payload, tags=tags)
    acceptance = orbit.submit_task(result.id, submission)
    result.metadata.update(task_id=acceptance.task_id)
    result.attach(orbit)
    update_result(result, enqueued_at=_now())
    signals.send("task_enqueued", type(backend), result)
    orbit.run_root()


def _new_result(
    backend: ImmediateBackend, task: DjangoTask, result_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> ImmediateResult:
    plain_result = building.new_result(task, result_id, args=args, kwargs=kwargs, alias=backend.alias)
    names = [member.name for member in fields(compat.TaskResult) if member.init]
    # Django's constructor accepts only arguments that are JSON, so the real ones are added afterwards.
    members: dict[str, Any] = {name: getattr(plain_result, name) for name in names} | {"args": [], "kwargs": {}}
    result = ImmediateResult(**members)
    result.args.extend(plain_result.args)
    result.kwargs.update(plain_result.kwargs)
    return result


def _now() -> datetime:
    return building.project_time(datetime.now(UTC))


class _ImmediateOrbit(SimulatedOrbit):
    """An in-memory Orbit for one enqueued task, the *root*, and its descendants."""

    def __init__(self, backend: ImmediateBackend, root: ImmediateResult) -> None:
        super().__init__()
        make_missing_queues(self)
        self._backend = backend
        # A child keeps its result between attempts.
        self._results = {root.id: root}
        self._root = root
        self._workflow_results: dict[str, ImmediateResult] = {}
        self._handlers = Handlers()
        # The worker's code turns a KeyboardInterrupt into a failed attempt, so it is kept here for `_run` to raise.
        self._interrupt: KeyboardInterrupt | None = None
        self.add(root.task)

    def add(self, task: DjangoTask | AppTask[..., Any]) -> None:
        if isinstance(task, AppTask):
            name, version, function = task.name, task.version, task.handler()
        else:
            name, version, function = task.module_path, VERSION, partial(self._run_django_task, task)
        if self._handlers.get(name, version) is None:
            self._handlers.add(function, name=name, version=version)

    def run_replay(self, task_id: str) -> ImmediateResult:
        """Make the root's replay the new root, and run it."""
        original = self._root
        if original.metadata["task_id"] != task_id:
            self._root = _new_result(self._backend, original.task, task_id, original.args, original.kwargs)
            building.set_tags(self._root, original.tags)
            self._root.metadata.update(task_id=task_id)
            self._root.attach(self)
            update_result(self._root, enqueued_at=_now())
            original.metadata.update(replayed_as=task_id)
            self.run_root()
        return self._root

    def run_root(self) -> None:
        """Run all tasks as far as they can go, and update the root's result."""
        self.run_until_idle()
        result = self._root
        row = self.get_task(result.metadata["task_id"])
        if result.is_finished:  # `run_attempt` has recorded the outcome in the result.
            return
        if row.state in ENDS:
            building.read_state(result, row)
        else:
            result.metadata.update(orbit_state=str(row.state))
            update_result(result, status=building.STATUS[row.state])

    def run_until_idle(self) -> None:
        """Run tasks and skip their sleeps, until each has ended or waits for a signal or for children."""
        while True:
            self.run_pending(self._handlers)
            wake_times = [row.available_at for row in self.store.tasks.values() if _waits_only_for_time(row)]
            if not wake_times:
                return
            self.advance(max(0.0, (min(wake_times) - self.store.now()).total_seconds()))

    def _new_publisher(self) -> ChildPublisher:
        return _Publisher(self)

    def _run(self, task: TaskRow, handler: Handler) -> None:
        task.retry = {"mode": "NEVER", "max_attempts": 1}
        task.deadline_at = None  # Skipped sleeps must not expire it.
        if task.waits > RESUMES_MAX:
            self.store.finish(task, _too_many_resumes())
            return
        with _workflow_results.set(self._workflow_results):
            super()._run(task, handler)
        if self._interrupt is not None:
            raise self._interrupt

    def _finish(self, task: TaskRow, report: Report) -> None:
        # Waits take no time here, so a task that snoozes while a service refuses it would call that service in a loop.
        if report.snooze_ms is not None:
            report = failure("Snooze", "the ImmediateBackend does not run a snoozed task again", retryable=False)
        super()._finish(task, report)

    def _run_django_task(self, task: DjangoTask, ctx: Context, payload: Any) -> Any:
        task_id = ctx.task.task_id
        if task_id == self._root.metadata["task_id"]:
            result = self._root
        else:
            stored_arguments = wrapped_arguments(payload["args"], payload["kwargs"], payload.get("typed", ()))
            child = _new_result(self._backend, task, task_id, *types_of(task).arguments(*stored_arguments))
            result = self._results.setdefault(task_id, child)
            building.set_tags(result, ctx.tags)
        now = _now()
        AttemptState(ctx).forbid_retry()
        result.worker_ids.append(self._backend.worker_id)
        update_result(
            result, status=compat.TaskResultStatus.RUNNING, started_at=result.started_at or now, last_attempted_at=now
        )
        try:
            return run_attempt(task, options_of(task, self._backend), self._backend, result, ctx)
        except Fail as error:
            if isinstance(error.__cause__, KeyboardInterrupt):
                self._interrupt = error.__cause__
            raise


class _Publisher(ChildPublisher):
    def __init__(self, orbit: _ImmediateOrbit) -> None:
        super().__init__(orbit.credentials, client=orbit)
        self._orbit = orbit

    def expect(self, task: Any) -> None:
        """Register the handler of a child that is about to be submitted."""
        self._orbit.add(task)


def _waits_only_for_time(row: TaskRow) -> bool:
    wait = row.wait or {}
    if row.state is not TaskState.SCHEDULED or "signals" in wait:
        return False
    waits_for_children_without_timeout = "children" in wait and "until" not in wait
    return not waits_for_children_without_timeout


def _too_many_resumes() -> Report:
    return failure("STEP_LIMIT", f"ImmediateBackend resumes a task at most {RESUMES_MAX} times", retryable=False)
