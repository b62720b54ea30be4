"""Makes Celery's result agree with Orbit's task after a cancel, a time limit, a crash, a replay or an operator's
decision. Here, that is called *settling* the delivery.

Orbit's final state wins, and replaces any result that Celery already has. `requests.revoke` and `requests.fail` end the
delivery and tell Celery, unless the row has changed.

A replay makes a delivery's `state` unfinished again, but `has_ended` stays set once any run has ended it.

Orbit may erase a sensitive task's payload before Celery has been told the outcome, so the delivery keeps a copy of the
message until the task cannot run again.
"""

import enum
import json
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import celery
from celery import states
from celery.exceptions import TaskError, TimeLimitExceeded, WorkerLostError
from celery.worker.request import Request

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.celery import tenants
from orbit_sdk.contrib.celery.messages import SECRECY, Message, Secrecy, as_text, reference_in
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, DeliveryState
from orbit_sdk.contrib.celery.storage import deliveries, revocations
from orbit_sdk.contrib.celery.storage.stages import Stage, stage_of
from orbit_sdk.contrib.celery.worker import requests, results, time_limits
from orbit_sdk.contrib.celery.worker.commits import Commit
from orbit_sdk.contrib.celery.worker.concealing import concealing
from orbit_sdk.contrib.celery.worker.tracing import Trace
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.failures import RestoredEntries
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.errors import Conflict, NotFound, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import Decision, TaskState
from orbit_sdk.tasks.endings import inheriting, restore_token_of
from orbit_sdk.worker.databases.guard import project_statements
from orbit_sdk.worker.outcomes import Fail

_log = logging.getLogger("orbit_sdk.celery")
ORPHAN_SECONDS = 30 * 86_400  # how long a delivery outlives its task, which `orbit_recover` may submit again
# For each final state of Orbit's task, the states of a delivery that need no correction.
_AGREEING = {
    TaskState.SUCCEEDED: (DeliveryState.SUCCESS,),
    TaskState.FAILED: (DeliveryState.FAILURE, DeliveryState.REVOKED),
    TaskState.CANCELED: (DeliveryState.REVOKED,),
    TaskState.EXPIRED: (DeliveryState.REVOKED,),
}
# In these states, Celery's result is left to the task's own code, or to its retry.
_LEFT_TO_OTHERS = (DeliveryState.IGNORED, DeliveryState.MOVED)
_RECORDED = "The attempt recorded its outcome in the project's database."


class NextCheck(enum.Enum):
    """When the synchronizer checks a delivery again. NEVER makes it delete the row."""

    SOON = enum.auto()
    ROUTINE = enum.auto()
    AFTER_RETENTION = enum.auto()  # once Orbit has pruned the task, which can be replayed until then
    UNTIL_ERASED = enum.auto()  # often, so that the row is deleted soon after a sensitive payload is erased
    NEVER = enum.auto()


class Settlement:
    def __init__(self, app: celery.Celery, client: OrbitClient, delivery: Delivery) -> None:
        self._app = app
        self._client = client
        self._delivery = delivery

    def run(self) -> NextCheck:
        delivery = self._delivery
        next_check = self._compare()
        # If the delivery's state is final, ROUTINE means that its task is missing from Orbit, or has not ended there.
        has_lost_task = next_check is NextCheck.ROUTINE and delivery.state not in UNFINISHED
        is_finished = next_check is NextCheck.AFTER_RETENTION or has_lost_task
        if is_finished and has_secrets(delivery):
            return NextCheck.UNTIL_ERASED if may_run_again(self._client, delivery) else NextCheck.NEVER
        return next_check

    def _compare(self) -> NextCheck:
        """Find the delivery's task, and make the next change that brings the delivery into line with it."""
        delivery = self._delivery
        entry = None if delivery.task_id else entries.find(delivery.reference)
        if entry is not None and entry.state != OutboxState.SENT:
            return self._settle_unsent(entry)
        # A restore can give the task a new ID, but its reference stays.
        task = self._find(delivery.task_id) or self._find(delivery.reference)
        # If the delivery's replay has been pruned, the reference finds the original, whose old outcome must not count.
        if task is None or task.replayed_as == delivery.task_id:
            is_old_orphan = time.time() > delivery.starts_at + ORPHAN_SECONDS
            return NextCheck.NEVER if is_old_orphan else NextCheck.ROUTINE
        if self._has_left(task):
            if not delivery.has_ended:
                requests.revoke(self._request(task.handler, task.payload), delivery, "revoked")
                return NextCheck.SOON
            return NextCheck.NEVER
        if not delivery.task_id and not delivery.has_ended:
            is_linked = deliveries.link(delivery, task.task_id)
            # The synchronizer matches endings to deliveries by `task_id`. It may have missed an ending from just before
            # the link, so read the task again.
            return self._compare() if is_linked else NextCheck.SOON
        current_id = task.replayed_as or task.task_id
        if current_id != delivery.task_id:
            requests.reopen(self._celery_task(task.handler), task.payload, delivery, current_id)
            return NextCheck.SOON
        if task.state is TaskState.UNKNOWN:
            self._resolve_unknown(task)
        if not task.ended:
            return NextCheck.ROUTINE
        # The tasks that this sends, such as a chain's next step, inherit the restore token, because they may have run
        # too.
        with inheriting(restore_token_of(task)):
            return self._settle_ended(task)

    def _has_left(self, task: Task) -> bool:
        """Return whether the call had joined this unique task and was revoked, while the task continues for others."""
        delivery = self._delivery
        has_joined = reference_in(task.payload) not in (None, delivery.reference)
        if (
            not has_joined
            or task.state is TaskState.CANCELED
            or delivery.state not in (DeliveryState.WAITING, DeliveryState.REVOKED)
        ):
            return False
        return revocations.revoked_at(delivery, {}) is not None  # by its ID or a purge, ignoring stamps

    def run_canceled(self, task_id: str, request: Request) -> None:
        """Replace `run` when the synchronizer settles a batch of canceled tasks, and need not read them from Orbit."""
        delivery = self._delivery
        is_linked = delivery.task_id == task_id
        if not is_linked and not delivery.task_id:
            is_linked = deliveries.link(delivery, task_id)
        if is_linked:
            requests.revoke(request, delivery, "revoked")

    def request_in(self, submission: dict[str, Any]) -> Request:
        """Return Celery's request for a submission from the outbox, as `run_canceled` needs it."""
        return self._request(submission["handler"], submission["payload"])

    def _find(self, task_id: str) -> Task | None:
        try:
            return task_with_payload(self._client, task_id) if task_id else None
        except NotFound:
            return None

    def _settle_unsent(self, entry: OutboxEntry) -> NextCheck:
        delivery = self._delivery
        if entry.state == OutboxState.PENDING:  # A cancel is not final before its tombstone is sent.
            # `is_urgent` marks a delivery whose state is expected to change.
            return NextCheck.SOON if delivery.is_urgent else NextCheck.ROUTINE
        if delivery.state in UNFINISHED:
            request = self.request_in(decode(entry.request))
            with inheriting(RestoredEntries(self._client).token_of(entry.request, entry.created_at)):
                if entry.has_ended_canceled:
                    requests.revoke(request, delivery, "revoked")
                else:
                    requests.fail(request, delivery, TaskError(f"{entry.error_code}: {entry.error_message}"))
        return NextCheck.AFTER_RETENTION

    def _resolve_unknown(self, task: Task) -> None:
        """Reconcile an UNKNOWN task with its lost attempt's stored conclusion, so that no operator has to."""
        delivery, conclusion = self._delivery, deliveries.conclusion_of(self._delivery)
        if conclusion.state is DeliveryState.RUNNING:  # The attempt has stored no conclusion.
            # `abandon` marks the attempt as lost, so that only one check logs it. The delivery's state stays RUNNING,
            # but its stage, which is a finer form of the state, changes from RUNNING to ABANDONED.
            is_newly_lost = stage_of(delivery) is Stage.RUNNING
            if deliveries.abandon(delivery) and is_newly_lost:
                _log.error("Task %s (%s in Orbit) was lost, and its outcome is unknown.", task.handler, task.task_id)
            return
        if not delivery.attempt:  # No attempt has started the delivery, so it records nothing about the lost one.
            return
        decide = partial(self._client.reconcile_task, task.task_id, task.revision, reason=_RECORDED)
        try:
            if conclusion.state in (DeliveryState.SUCCESS, DeliveryState.IGNORED):
                decide(Decision.SUCCEEDED, result=conclusion.outcome)
            elif conclusion.state is DeliveryState.FAILURE:
                decide(Decision.FAILED, error=conclusion.outcome)
            # What remains is a wait, a revoke or a retry in another queue. Orbit has no decision for those, so the task
            # gets another attempt, which continues from the delivery. That is safe only if the stored conclusion is the
            # latest attempt's: a later attempt might have run the function without leaving a trace.
            elif delivery.attempt == task.attempts and not _is_restored(task):
                # After a request to cancel, RETRY ends the task, and no attempt revokes the delivery.
                if conclusion.state is DeliveryState.WAITING and task.cancel_requested:
                    requests.revoke(self._request(task.handler, task.payload), delivery, "revoked")
                decide(Decision.RETRY)
        except (Conflict, PermissionDenied) as error:
            _log.warning("Task %s ended as %s, but Orbit did not take that: %s", task.task_id, conclusion.state, error)

    def _settle_ended(self, task: Task) -> NextCheck:
        delivery = self._delivery
        if delivery.state in (*_AGREEING[task.state], *_LEFT_TO_OTHERS):
            return NextCheck.NEVER if task.state is TaskState.SUCCEEDED else NextCheck.AFTER_RETENTION
        if delivery.state not in UNFINISHED:
            _log.warning("Task %s is %s, which replaces its %s in Celery.", task.task_id, task.state, delivery.state)
        try:
            request = self._request(task.handler, task.payload)
        except Fail as failure:  # An operator has edited the payload.
            _log.error("Celery cannot be told that task %s is %s: %s", task.task_id, task.state, failure)
            deliveries.end(delivery, requests.failure_of(failure))
            return NextCheck.AFTER_RETENTION
        if task.state is TaskState.SUCCEEDED:
            is_stored = _KnownSuccess(request, delivery, task.result).tell()
            return NextCheck.NEVER if is_stored else NextCheck.SOON
        if task.state is TaskState.FAILED:
            requests.fail(request, delivery, _exception_of(task))
        elif signal := self._terminating_signal(request):
            requests.revoke(request, delivery, "terminated", signal)
        else:
            requests.revoke(request, delivery, requests.EXPIRED if task.state is TaskState.EXPIRED else "revoked")
        return NextCheck.SOON  # A late attempt may have changed the delivery first.

    def _terminating_signal(self, request: Request) -> int:
        """Return the signal of a `revoke(terminate=True)` that has stopped the running task, or 0."""
        if self._delivery.state != DeliveryState.RUNNING:
            return 0
        revocation = revocations.find(request.id, self._delivery.tenant)
        return 0 if revocation is None else revocation.signal

    def _request(self, name: str, payload: Any) -> Request:
        task, message = self._celery_task(name), deliveries.message_of(self._delivery, payload)
        try:
            return requests.request_for(task, self._delivery, message)
        except Fail:  # The body cannot be read, but the result can still be stored.
            return requests.request_without_body(task, message)

    def _celery_task(self, name: str) -> celery.Task:
        """Return the task with this name, or a stand-in, because a task that this code lacks can be canceled too."""
        return self._app.tasks.get(name) or type(name, (self._app.Task,), {"name": name})()


class _KnownSuccess(Trace):
    """Runs the tracer with Orbit's result in place of the call, so that it calls the hooks and continues the canvas."""

    def __init__(self, request: Request, delivery: Delivery, result: Any) -> None:
        super().__init__(request, delivery)
        self._result = result
        self._error: Exception | None = None

    def tell(self) -> bool:
        """Store the success and continue the canvas. Return False if the delivery has changed."""
        with project_statements(), concealing(self._request), tenants.activated_if_possible(self._request):
            self.run(is_start=False)
        if self._error is not None:
            raise self._error
        return self.is_committed

    def _result_of(self, function: Callable[[], object]) -> object:
        return results.restored(self._request, self._result)

    def _store_progress(self, state: str, store: Callable[[], object]) -> None:
        if state != states.STARTED:
            store()

    def _write(self, commit: Commit) -> bool:
        """Keep any error for `tell` to raise, so that the synchronizer tries again later.

        The task has succeeded, so a FAILURE means that the tracer has failed, as in sending a callback. Only a
        FAILURE with the code NOT_KEPT is written: the result was too large or not serializable, which another try would
        not change.
        """
        conclusion = commit.conclusion
        try:
            if conclusion.state is DeliveryState.FAILURE and conclusion.outcome["code"] != results.NOT_KEPT:
                raise TaskError(conclusion.outcome["details"]["traceback"])
            return commit.write()
        except Exception as error:  # The tracer would take this for a failure of the task.
            self._error = error
            return False


def _is_restored(task: Task) -> bool:
    """Whether a restore has made the task UNKNOWN. The delivery may then be from the backup, and lack later runs."""
    return task.error is not None and task.error.code == "RESTORED"


def _exception_of(task: Task) -> Exception:
    error = task.error
    if error is None:
        exception = TaskError("the task failed")
    elif error.code == time_limits.HARD_LIMIT and isinstance(error.details, dict) and "seconds" in error.details:
        exception = TimeLimitExceeded(json.loads(as_text(error.details["seconds"])))
    elif error.code in ("WORKER_LOST", SystemExit.__name__):
        exception = WorkerLostError((error.cause or error).message)
    else:
        exception = TaskError(f"{error.code}: {error.message}")
    return cast(Exception, exception)


def has_secrets(delivery: Delivery) -> bool:
    stored = (text for text in (delivery.message, delivery.retry) if text and SECRECY in text)
    return any(Message.of_payload(json.loads(text)).secrecy == Secrecy.SENSITIVE for text in stored)


def may_run_again(client: OrbitClient, delivery: Delivery) -> bool:
    """Return whether the delivery's outbox entry can be resent, or its first or its latest task can be replayed."""
    entry = None if delivery.task_id else entries.find(delivery.reference)
    if entry is not None and entry.state != OutboxState.SENT:
        return not entry.has_ended_canceled
    # The reference finds the first task, and `task_id` is the latest replay. A replay needs the payload.
    return any(_has_payload(client, task_id) for task_id in (delivery.task_id, delivery.reference) if task_id)


def _has_payload(client: OrbitClient, task_id: str) -> bool:
    try:
        return client.get_task(task_id).erased_at is None
    except NotFound:
        return False
