"""Runs atomic tasks and steps, and submits their children once the transaction has committed.

A completion record has the result and the children, so any later attempt or inquiry can submit those. This module must
not import Django, so the Django integration implements `CompletionRecords`.
"""

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple, Protocol

from orbit_sdk.contract.limits import TAGS_MAX
from orbit_sdk.encoding.jsoncodec import Numbers, decode
from orbit_sdk.encoding.names import checked_database, reference_of
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import (
    ConfigError,
    Exhausted,
    FailedPrecondition,
    IdempotencyConflict,
    OrbitError,
    PermissionDenied,
)
from orbit_sdk.models.tasks import Accepted, Receipt, SubmitTask
from orbit_sdk.worker.outcomes import Cancelled, Fail, Suspended, Unknown, report_of_result
from orbit_sdk.worker.project_parts import project_part
from orbit_sdk.worker.workflows.caller import Caller
from orbit_sdk.worker.workflows.children import Parent
from orbit_sdk.worker.workflows.reconciling import Done, NotDone
from orbit_sdk.worker.workflows.step_options import StepFunction
from orbit_sdk.worker.workflows.steps import Steps, Store

# A worker with `--burst` waits for a postponed task for this many attempts, about a minute, and then exits without it.
DUE_ATTEMPTS_MAX = 10
PAUSE_SECONDS_MAX = 30


class RecordUnavailable(Exception):
    """Another attempt has locked the completion record, or the database cannot be reached."""


class CommitUnknown(RecordUnavailable):
    """The commit raised an error, and the record cannot be read to find out whether it took effect."""


@dataclass(frozen=True, slots=True)
class AtomicWork:
    """A task, or one of its steps, in one attempt. `database` is True or a database's alias."""

    ctx: Parent
    database: bool | str
    step: str | None = None


class CompletionRecords(Protocol):
    """Results are JSON text. Before a method returns a committed result, it submits the work's children."""

    def run(self, work: AtomicWork, function: Callable[[], str]) -> str:
        """Return the committed result, or else call `function` and commit its result. Raises RecordUnavailable."""

    def settle(self, work: AtomicWork, last_token: int) -> str | None:
        """Return the committed result. Without one, bar attempts up to this fencing token from committing."""

    async def in_database_thread(self, function: Callable[[], object]) -> object:
        """Call `function` in a thread in which an async task may make queries."""


def require_records() -> CompletionRecords:
    kind: Callable[[], CompletionRecords] | None = project_part("records")
    if kind is None:
        raise ConfigError('atomic needs a Django project with "orbit_sdk.contrib.django" installed')
    return kind()


def run_atomic_task(
    ctx: Parent,
    database: bool | str,
    function: Callable[[], object],
    *,
    may_repeat: Callable[[], bool] = lambda: True,
) -> object:
    """Run the task in a transaction, or return the result that an earlier attempt has committed.

    If an outage interrupts `function`, the task is postponed only if `may_repeat()`, and otherwise fails. A rollback
    undoes the task's writes, but not its other effects.
    """
    has_begun = False

    def call() -> str:
        nonlocal has_begun
        has_begun = True
        return _encoded(function())

    try:
        text = require_records().run(AtomicWork(ctx, database), call)
    except ChildrenDelayed as error:
        raise postponed(ctx, error) from error
    except CommitUnknown as error:
        raise Unknown(error, code="COMMIT_UNKNOWN") from error
    except RecordUnavailable as error:
        cause = error.__cause__
        if has_begun and cause is not None and not may_repeat():
            # The task fails with the database's own error, whose chain of causes is kept.
            raise cause from cause.__cause__
        raise postponed(ctx, error) from error
    return decode(text, numbers=Numbers.LITERAL)


def find_completion(database: bool | str, ctx: Parent, payload: object) -> Done | NotDone:
    """Answer Orbit's inquiry about an atomic task. After RecordUnavailable, Orbit asks again."""
    # NotDone is safe, because `settle` keeps the interrupted attempt from committing later.
    text = require_records().settle(AtomicWork(ctx, database), int(ctx.fencing_token))
    return NotDone() if text is None else Done(decode(text, numbers=Numbers.LITERAL))


def atomic_step(
    ctx: Parent, steps: Steps, name: str, function: StepFunction, database: object, *, once: bool, store: Store
) -> StepFunction:
    """Wrap a step's function so that it commits once. `store` converts its result to the form that is recorded."""
    work = AtomicWork(ctx, checked_database(database, f"step {name!r}: atomic"), name)
    records = require_records()
    if once:
        raise ConfigError(f"step {name!r}: atomic cannot be combined with once")
    if inspect.iscoroutinefunction(function):
        raise ConfigError(f"step {name!r}: atomic cannot be used with an async function")
    steps.atomic_names.add(name)

    def run(*args: object, **kwargs: object) -> object:
        def call() -> str:
            result = function(*args, **kwargs)
            return _encoded_for_step(steps, name, store(result))

        with steps.announcing_commit():
            try:
                text = _run_step(records, work, call)
            except (RecordUnavailable, ChildrenDelayed) as error:
                raise steps.suspended_until(_postpone(ctx, error)) from error
        return decode(text, numbers=Numbers.LITERAL)

    async def run_in_thread(*args: object, **kwargs: object) -> object:
        return await records.in_database_thread(partial(run, *args, **kwargs))

    return run_in_thread if steps.place.in_coroutine else run


def _run_step(records: CompletionRecords, work: AtomicWork, function: Callable[[], str]) -> str:
    """Return an atomic step's committed result.

    The task may catch the function's exception, and continue as if the step had no effect. So earlier attempts, which
    may still be running, are first barred from committing. If one has committed, its result is used.
    """
    try:
        return records.run(work, function)
    except RecordUnavailable, ChildrenDelayed:
        raise
    except Exception, Cancelled:
        if work.ctx.attempt <= 1:
            raise
        last_earlier_token = int(work.ctx.fencing_token) - 1
        committed = records.settle(work, last_earlier_token)
        if committed is None:
            raise
        return committed


def postponed(ctx: Caller, reason: object) -> Suspended:
    """Return the exception that postpones the task. The pause grows by a second with each attempt."""
    until = format_instant(_postpone(ctx, reason))
    # `is_postponed` makes the task count as still due, so that a worker that exits when idle (`--burst`) waits for it.
    counts_as_due = ctx.attempt <= DUE_ATTEMPTS_MAX
    return Suspended({"until": until}, is_postponed=counts_as_due)


def _postpone(ctx: Caller, reason: object) -> datetime:
    seconds = min(ctx.attempt, PAUSE_SECONDS_MAX)
    ctx.log.warning("%s; trying again in %d s", reason, seconds)
    return datetime.now(UTC) + timedelta(seconds=seconds)


def _encoded(result: object) -> str:
    report = report_of_result(result)
    if report.code is not None:
        raise Fail(report.code, report.message)
    return report.result or "null"


def _encoded_for_step(steps: Steps, name: str, result: object) -> str:
    # The limits on steps are checked here, because Orbit would check them only after the commit.
    text = _encoded(marked(result))
    steps.require_room(f"step {name!r}", size=len(text.encode()), steps=0)  # The running step has its place.
    return text


class Publication(NamedTuple):
    """A child that atomic work has submitted with `ctx.publish()`, and its idempotency key."""

    key: str
    child: SubmitTask

    def promise(self, queue_id: str) -> Accepted:
        """Return what `publish` returns before the commit. Orbit accepts the key's reference as the child's ID."""
        receipt = Receipt(reference_of(self.key), queue_id, "1", datetime.now(UTC), deduplicated=False)
        return Accepted(receipt, task=None, request_id="")


class ChildrenDelayed(Exception):
    """The work has committed, but Orbit cannot be reached or has no room for its children."""


def submit_children(parent: Parent, publications: Iterable[Publication]) -> None:
    """Submit the children of committed work. Raises ChildrenDelayed, or Unknown if Orbit refuses a child.

    A refusal makes the task UNKNOWN, because failing it would say that the work has had no effect, and a success would
    drop the child. Each inquiry about the task then submits the child again.
    """
    for key, child in publications:
        try:
            _submit(parent, key, child)
        except IdempotencyConflict:  # An earlier submission had another parent or none, so it counts as different.
            parent.log.info("the child with the key %r exists already", key)
        except OrbitError as error:
            problem = f"the work is committed, but Orbit has not accepted its child {child.handler}: {error}"
            if error.outcome_unknown or isinstance(error, Exhausted):
                raise ChildrenDelayed(problem) from error
            raise Unknown(problem, code="CHILD_REFUSED") from error


def _submit(parent: Parent, key: str, child: SubmitTask) -> None:
    publisher = parent._require_publisher()
    own = replace(child, parent_task_id=parent.task.task_id, parent_fencing_token=parent.fencing_token, committed=True)
    try:
        publisher.publish(key, own)
    except FailedPrecondition:  # Retention has deleted the task, or a restore has erased its attempts.
        publisher.publish(key, _without_parent(parent, child))


def _without_parent(parent: Parent, child: SubmitTask) -> SubmitTask:
    """Return the child as an independent task, with the values that it would have inherited from its parent."""
    fairness_key = child.fairness_key
    if fairness_key is None:
        with suppress(PermissionDenied):  # Offers lack the key, and a worker need not have `tasks:read`.
            fairness_key = parent._require_publisher().client.get_task(parent.task.task_id).fairness_key
    tags = tuple(dict.fromkeys([*child.tags, *parent.task.tags]))
    return replace(
        child,
        parent_task_id=None,
        parent_fencing_token=None,
        priority=parent.task.priority if child.priority is None else child.priority,
        fairness_key=fairness_key,
        sensitive=child.sensitive or parent.task.sensitive,
        tags=tags[:TAGS_MAX],
    )
