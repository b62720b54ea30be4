"""Serves `/v1/tasks` and `/v1/tasks:batch`: submitting, reading, canceling, signaling and reconciling tasks.

A long poll of a task runs its view several times. Each run passes the next one its `baseline`: the revision that the
task must exceed to end the wait.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, replace
from functools import partial
from typing import Annotated, Any, Final

from django.conf import settings
from django.http import HttpResponse
from msgspec import Raw
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import (
    CURSOR,
    IDEMPOTENCY_KEY,
    LIMIT,
    QUEUE_FILTER,
    WAIT_MS,
    Parameter,
    Returns,
    operation,
)
from tasks_app.api.description.schema_components import (
    PRIORITY,
    STATE,
    Reason,
)
from tasks_app.api.endpoints import Endpoint, accepts_reference
from tasks_app.api.requests import long_polling
from tasks_app.api.requests.context import CLIENT_GONE, header_once, header_values
from tasks_app.api.requests.query import Query
from tasks_app.api.responses import documents
from tasks_app.api.responses.documents import (
    attempt_document,
    batch_document,
    receipt_document,
    step_document,
    task_summary,
)
from tasks_app.api.views.enqueue_times import ENQUEUED, FROM_ACCEPTANCE, enqueue_times, indexes_from_acceptance
from tasks_app.contract.declarations import (
    Fault,
    Id,
    Message,
    Omittable,
    Revision,
    choice,
    doc,
    length,
    printable,
    size,
)
from tasks_app.contract.decoding import text_of
from tasks_app.contract.task_fields import TaskRequest
from tasks_app.databases.transactions import database_now_us, reading, transaction_deadline
from tasks_app.domain.core import reconciliation
from tasks_app.domain.core.attempts import history
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.submission.group_commit import accept_batched
from tasks_app.domain.core.submission.submission import Receipt, Submission
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.queries import reads, task_lists, wait_reasons
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.tenants import queues
from tasks_app.domain.workflows import children, signals, step_reads, trees
from tasks_app.domain.workflows.trees import Cancel, Scope
from tasks_app.errors import InvalidArgument, NotFound
from tasks_app.rules.submission_request import BatchRequest, SubmitRequest, digest, read_batch, read_task
from tasks_app.states import WAITING, Action, TaskState
from tasks_app.wire.headers import read_item_traceparents
from tasks_app.wire.json_schema import BOOLEAN, STRING, page, ref, response_object

_REVISION_MAX: Final = 2**63 - 1
_TASK: Final = response_object(task=ref("Task"))
_INSTANT: Final = {"type": "string", "format": "date-time"}
ACCEPTED_RESPONSES: Final = {
    201: Returns(ref("Accepted"), "The task was accepted.", {"Location": "The task."}),
    200: Returns(
        ref("Accepted"),
        "The task was already accepted with this idempotency key, or holds the unique key. "
        "`task` is null if it has been pruned.",
    ),
}


class TaskEndpoint(Endpoint):
    def accepted(self, receipt: Receipt, task: TaskView | None) -> HttpResponse:
        task = task or reads.find(self.principal, receipt.task_id)
        data = {
            "task": None if task is None else documents.visible_task(self.principal, task),
            "receipt": receipt_document(receipt),
            "idempotency_key": self.idempotency_key(),
        }
        if receipt.deduplicated:
            return self.respond(data)
        return self.respond(data, status=201, headers={"Location": f"/v1/tasks/{receipt.task_id}"})

    def submission(
        self,
        key: str,
        submit: SubmitRequest,
        traceparent: str | None = None,
        enqueued_at: int | None = None,
        *,
        from_acceptance: bool = False,
    ) -> Submission:
        content_digest = digest(submit, self.principal.policy)
        return Submission(
            key,
            submit,
            content_digest,
            actor=self.actor,
            traceparent=traceparent or self.context.traceparent,
            enqueued_at=enqueued_at,
            from_acceptance=from_acceptance,
        )

    @contextlib.contextmanager
    def batch_budget(self) -> Iterator[Callable[[], bool]]:
        """Limits the duration of a batch. Yields a function that is true after a timeout or a client disconnect."""
        ends_at = time.monotonic() + settings.ORBIT.batch_budget_ms / 1000
        is_disconnected = self.http.META.get(CLIENT_GONE, lambda: False)
        with transaction_deadline(ends_at):
            yield lambda: time.monotonic() >= ends_at or is_disconnected()

    def respond_with_task(self, task_id: str, **more: Any) -> HttpResponse:
        task = reads.find(self.principal, task_id)
        if task is None:
            raise NotFound("the task was changed, but was pruned before it could be returned")
        return self.respond({"task": documents.visible_task(self.principal, task), **more})


class Tasks(TaskEndpoint):
    @operation(
        "submit_task",
        action=Action.TASKS_SUBMIT,
        summary="Submit a task",
        description=(
            "A receipt confirms that the task is committed. For 90 days, the same idempotency key with the same "
            "content returns the original receipt. The same key with different content is a conflict."
        ),
        body=TaskRequest,
        parameters=[IDEMPOTENCY_KEY],
        responses=ACCEPTED_RESPONSES,
        error_statuses=[404, 409],
        reads_credential=True,
    )
    def post(self, request: Request) -> HttpResponse:
        key = self.idempotency_key()
        (submit,) = queues.with_ids(self.principal, [read_task(self.document)])
        accepted = accept_batched(self.principal, self.submission(key, submit))
        return self.accepted(accepted.receipt, accepted.task)

    @operation(
        "list_tasks",
        action=Action.TASKS_READ,
        summary="List tasks, newest first",
        description=(
            "Returns summaries, which omit `payload`, `result` and `error.details`. If the search takes more "
            "than a second, the page ends early and can be empty. Continue until `next_cursor` is null."
        ),
        parameters=[
            *QUEUE_FILTER,
            Parameter("state", STATE, repeats=True),
            Parameter("handler", STRING),
            Parameter("priority", PRIORITY),
            Parameter("resource_key", STRING),
            Parameter("fairness_key", ref("Name")),
            Parameter("tag", ref("Name")),
            Parameter(
                "in_sequence",
                ref("Name"),
                "Return the head and the waiting tasks of this sequence key, in their order.",
            ),
            Parameter("created_from", _INSTANT, "Return only tasks accepted at or after this time."),
            Parameter("created_to", _INSTANT, "Return only tasks accepted before this time."),
            Parameter(
                "dead", BOOLEAN, "Filter for dead letters: FAILED tasks that have not been replayed or dismissed."
            ),
            Parameter(
                "stopped",
                BOOLEAN,
                "Filter for stopped workflows: tasks that were canceled after a once-only or atomic step, have not "
                "undone their work, have no `on_failure` task, and have not been replayed or dismissed.",
            ),
            Parameter("parent_task_id", ref("Id"), "Return only the children of the task with this ID or reference."),
            Parameter(
                "results",
                BOOLEAN,
                "With `parent_task_id`, also return `result`. Large results are spread over more pages.",
            ),
            LIMIT,
            CURSOR,
        ],
        responses={200: Returns(page(ref("TaskSummary")), "A page of tasks.")},
        error_statuses=[404],
    )
    def get(self, request: Request) -> HttpResponse:
        filters = _filter(self.query, self.queue_filter())
        if filters.in_sequence is not None and filters.parent_task_id is not None:
            raise InvalidArgument.field("in_sequence", "must not be given together with parent_task_id")
        binding = _list_binding(self.principal.namespace_id, filters)

        def read(limit: int, before: str | None) -> tuple[Sequence[TaskView], str | None]:
            tasks, last = task_lists.page(self.principal, filters, limit=limit, before=before)
            return documents.visible_tasks(self.principal, tasks), last

        return self.respond_with_page(binding, read, lambda task: task_summary(task, self.principal.policy))


class TaskBatch(TaskEndpoint):
    @operation(
        "submit_task_batch",
        action=Action.TASKS_SUBMIT,
        summary="Submit a batch of independent tasks (not atomic)",
        description=(
            "This request is not atomic: each item is accepted or rejected independently, in order. A 200 "
            "response means only that there is one result per item; `summary` has the counts. Idempotency keys "
            "are shared with single submissions."
        ),
        body=BatchRequest,
        parameters=[
            ENQUEUED,
            FROM_ACCEPTANCE,
            Parameter(
                "Orbit-Item-Traceparents",
                STRING,
                "One W3C `traceparent` per item, separated by commas. An item whose entry is empty or invalid "
                "continues the request's trace. A list of another length is ignored.",
                location="header",
            ),
        ],
        body_bytes_max=limits.BATCH_BODY_BYTES_MAX,
        body_depth_max=limits.JSON_DEPTH_MAX + limits.BATCH_ENVELOPE_LEVELS,
        responses={200: Returns(ref("BatchResult"), "One result per item, in order.")},
        reads_credential=True,
    )
    def post(self, request: Request) -> HttpResponse:
        if header_values(self.http, "idempotency-key"):
            raise InvalidArgument.field("Idempotency-Key", "must not be sent with a batch: each item has its own key")
        keys, tasks = zip(*read_batch(self.document), strict=True)
        # A relay's batch has tasks from many requests, so headers give each item its own trace and enqueue time.
        traces = read_item_traceparents(header_once(self.http, "orbit-item-traceparents"), len(keys))
        enqueued_at = enqueue_times(self.http, len(keys))
        from_acceptance = indexes_from_acceptance(self.http, len(keys))
        with self.batch_budget() as is_over:
            items = zip(keys, queues.with_ids(self.principal, tasks), strict=True)
            submissions = [
                self.submission(
                    key, submit, traces[index], enqueued_at[index], from_acceptance=index in from_acceptance
                )
                for index, (key, submit) in enumerate(items)
            ]
            results = submission.accept_all(self.principal, submissions, is_over=is_over)
            if self._principal_is_cached:
                self._refuse_if_unusable({result.verdict for result in results}, is_over)
        return self.respond(batch_document(results, "idempotency_key", keys))

    def _refuse_if_unusable(self, verdicts: set[submission.Verdict], is_over: Callable[[], bool]) -> None:
        """Fails the whole request if a revoked credential or an outage is why no item was accepted.

        A principal from the cache was not checked against the database when the request arrived. The response would
        therefore be a 200 in which every item has failed.
        """
        if submission.Verdict.ACCEPTED in verdicts or is_over():
            return
        if submission.Verdict.UNKNOWN in verdicts:
            # That item's task may have been created, so 401 or 403 would wrongly say that nothing happened. Only the
            # database is checked: in an outage, this query fails and the response is 503.
            with reading() as tx:
                tx.row("SELECT 1")
        else:
            self.authorize()


class Task(Endpoint):
    @operation(
        "get_task",
        action=Action.TASKS_READ,
        summary="Get a task, or wait for it to change",
        description=(
            "With `wait_ms`, the server responds when the task's revision is newer than `revision` or the time "
            "runs out. `revision` defaults to the task's revision when the request arrives."
        ),
        parameters=[
            WAIT_MS,
            Parameter("revision", ref("Revision"), "The last revision that the client has seen."),
            Parameter("reveal", BOOLEAN, "Returns the payload of a sensitive task. Requires `workers:consume`."),
            Parameter("If-None-Match", STRING, "The `ETag` values that the client has cached.", location="header"),
        ],
        responses={
            200: Returns(_TASK, "The current task.", {"ETag": "A weak ETag that covers the whole task as returned."}),
            304: Returns(None, "The client's cached copy is up to date."),
        },
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        wait_ms = self.query.integer("wait_ms", minimum=0, maximum=limits.WAIT_MS_MAX)
        seen_revision = self.query.integer("revision", minimum=0, maximum=_REVISION_MAX)
        reveal = bool(self.query.flag("reveal"))
        task = reads.get(self.principal, task_id)
        if reveal:  # A worker's credential receives sensitive payloads in offers anyway.
            self.principal.require(Action.WORKERS_CONSUME)
        reason = wait_reasons.explain(task_id) if task.state in WAITING else None
        document = documents.visible_task(self.principal, task, wait_reason=reason, reveal=reveal)
        if task.attempts and (progress := history.latest_progress(task_id)):
            percent, message = progress
            document["progress"] = {"percent": percent}
            if message is not None:
                document["progress"]["message"] = message
        response = self.respond_with_etag({"task": document})
        if seen_revision is None:
            seen_revision = long_polling.earlier_wait(self.http).get("baseline", task.revision)
        if task.revision <= seen_revision:
            watched = {"task_id": task_id, "revision": task.revision, "baseline": seen_revision}
            long_polling.delay_response(self.http, response, wait_ms, kind="task", **watched)
        return response


class TaskSteps(Endpoint):
    @operation(
        "list_task_steps",
        action=Action.TASKS_READ,
        summary="List the recorded steps of a task",
        description="Returns the steps in the order in which they were first recorded. A page has up to 2 MiB.",
        parameters=[CURSOR],
        responses={200: Returns(page(ref("Step")), "A page of steps, which may be empty.")},
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        return self.respond_with_page(
            ["task steps", self.principal.namespace_id, self.kwargs["task_id"]],  # as sent: it may be a reference
            lambda _limit, after: step_reads.of_task(self.principal, task_id, after),
            step_document,
        )


class TaskAttempts(Endpoint):
    @operation(
        "list_task_attempts",
        action=Action.TASKS_READ,
        summary="List the attempts of a task, oldest first",
        description=(
            "Each attempt includes the error that its worker reported. A page can have fewer items than "
            "requested if the reports are large. Continue until `next_cursor` is null."
        ),
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(ref("Attempt")), "A page of attempts.")},
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        return self.respond_with_page(
            ["task attempts", self.principal.namespace_id, self.kwargs["task_id"]],  # as sent: it may be a reference
            lambda limit, after: history.page(self.principal, task_id, limit=limit, after=after),
            partial(attempt_document, now_us=database_now_us()),
        )


class CancelRequest(Message):
    revision: Revision
    reason: Omittable[Reason] = None
    children: Annotated[bool, doc("Whether to also cancel unfinished descendants. Always applies to a flow.")] = False
    call: Annotated[
        Omittable[Id], doc("The reference of a call that joined the task, if only that call is canceled.")
    ] = None


class TaskCancel(TaskEndpoint):
    @operation(
        "cancel_task",
        action=Action.TASKS_CANCEL,
        summary="Cancel a task",
        description=(
            "A task that has not started becomes CANCELED immediately. A running task is asked to stop, and an "
            "UNKNOWN one will not run again. With `children`, and always for a flow, unfinished descendants are also "
            "canceled. If the task was replayed, its latest replay is canceled. "
            "You can safely repeat this request."
        ),
        body=CancelRequest,
        responses={200: Returns(ref("Canceled"), "The task was canceled, or cancellation was requested.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        body = self.body(CancelRequest)
        scope = Scope.CHILDREN if body.children else Scope.TASK
        calls = Calls(references=(body.call,) if body.call else ())
        cancel = Cancel(self.actor, body.reason, scope, int(body.revision), calls=calls)
        done = trees.cancel_task(self.principal, task_id, cancel)
        if scope is Scope.TASK and not children.is_flow(self.principal.namespace_id, task_id):
            return self.respond_with_task(task_id)
        return self.respond_with_task(task_id, children_canceled=done.descendants, refused=done.refused_ids)


class SignalRequest(Message):
    name: Annotated[str, printable(limits.SIGNAL_NAME_LENGTH_MAX)]
    payload: Annotated[Omittable[Raw], size(limits.SIGNAL_PAYLOAD_BYTES_MAX)] = None


class TaskSignal(TaskEndpoint):
    @operation(
        "signal_task",
        action=Action.TASKS_SIGNAL,
        summary="Send a signal to a task",
        description=(
            "The signal is recorded as a completed step named `signal:NAME`, even if the task is not yet waiting "
            "for it. A task can receive each signal name once. Repeating the request with the same idempotency "
            "key returns the same response."
        ),
        body=SignalRequest,
        parameters=[IDEMPOTENCY_KEY],
        responses={200: Returns(_TASK, "Recorded.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        key, body = self.idempotency_key(), self.body(SignalRequest)
        signals.signal(self.principal, task_id, body.name, text_of(body.payload) or "null", key=key, actor=self.actor)
        return self.respond_with_task(task_id)


_Result = Annotated[Omittable[Raw], size(limits.RESULT_BYTES_MAX)]


class ReconciledError(Message):
    code: Annotated[str, length(1, limits.ERROR_CODE_LENGTH_MAX)]
    message: Annotated[str, length(0, limits.ERROR_MESSAGE_LENGTH_MAX)]
    details: Annotated[Omittable[Raw], size(limits.ERROR_DETAILS_BYTES_MAX)] = None


class ReconciledStep(Message):
    name: str
    result: _Result = None


class ReconcileRequest(Message):
    revision: Revision
    decision: Annotated[str, choice(decision.value for decision in Decision)]
    reason: Reason
    result: _Result = None
    error: Omittable[ReconciledError] = None
    step: Annotated[
        Omittable[ReconciledStep],
        doc("The open step that completed. Required with CONTINUE and not allowed otherwise."),
    ] = None

    def conflicts(self) -> Iterator[Fault]:
        for name, owner in (("result", Decision.SUCCEEDED), ("error", Decision.FAILED), ("step", Decision.CONTINUE)):
            if getattr(self, name) is not None and self.decision != owner.value:
                yield Fault(name, f"is allowed only with the decision {owner.value}")
        if self.step is None and self.decision == Decision.CONTINUE.value:
            yield Fault("step", f"is required with the decision {self.decision}")

    def verdict(self) -> reconciliation.Verdict:
        error, step = self.error, self.step
        return reconciliation.Verdict(
            decision=Decision(self.decision),
            reason=self.reason,
            result=text_of(self.result if step is None else step.result),  # With a step, the task has no result yet.
            error=None if error is None else (error.code, error.message, text_of(error.details)),
            step=None if step is None else step.name,
        )


class TaskReconcile(TaskEndpoint):
    @operation(
        "reconcile_task",
        action=Action.TASKS_RECONCILE,
        summary="Reconcile a task whose outcome is UNKNOWN",
        description=(
            "SUCCEEDED can include `result`, and FAILED can include `error`. RETRY makes the task READY "
            "regardless of its retry mode and discards any open step. CONTINUE records the open step as "
            "completed, with `step.result` as its result. After a cancel request, both make the task CANCELED."
        ),
        body=ReconcileRequest,
        responses={200: Returns(_TASK, "The task was reconciled.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        body = self.body(ReconcileRequest)
        reconciliation.reconcile(self.principal, task_id, body.verdict(), revision=int(body.revision), actor=self.actor)
        return self.respond_with_task(task_id)


def _filter(query: Query, queue_id: str | None) -> TaskFilter:
    parent_task_id, with_results = query.identity("parent_task_id"), query.flag("results") or False
    if with_results and parent_task_id is None:
        raise InvalidArgument.field("results", "requires parent_task_id")
    return TaskFilter(
        queue_id=queue_id,
        states=[TaskState(text) for text in query.choices("state", TaskState.values)],
        handler=query.text("handler"),
        priority=query.integer("priority", minimum=limits.STRICT_PRIORITY_MIN, maximum=limits.STRICT_PRIORITY_MAX),
        resource_key=query.text("resource_key"),
        created_from=query.instant("created_from"),
        created_to=query.instant("created_to"),
        dead=query.flag("dead"),
        stopped=query.flag("stopped"),
        parent_task_id=parent_task_id,
        with_results=with_results,
        fairness_key=query.name("fairness_key"),
        tag=query.name("tag"),
        in_sequence=query.name("in_sequence"),
    )


def _list_binding(namespace_id: str, filters: TaskFilter) -> list[object]:
    """Leaves out `with_results`, which does not change which tasks are listed, so that a cursor stays valid."""
    return ["tasks", namespace_id, *astuple(replace(filters, with_results=False))]
