"""The blocking client, with one method for each operation of the API.

`AsyncOrbitClient` runs these same functions on its own `call`, `_drive` and `_items`. So a method does its I/O by
exactly one of those three, and returns that result untouched (docs/internals/decisions/two-clients.md).
"""

import enum
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from typing import Any, Self, TypeVar
from urllib.parse import quote

from orbit_sdk import limits
from orbit_sdk.client import answers
from orbit_sdk.client.answers import Page, accepted, one, page
from orbit_sdk.client.base import BaseClient
from orbit_sdk.client.cancellations import cancel_all_pages
from orbit_sdk.client.discovered import Nodes
from orbit_sdk.client.driven import drive
from orbit_sdk.client.queue_keys import change_key
from orbit_sdk.client.queue_lookup import after_lookup, fetch_queue_names, looks_up_queues
from orbit_sdk.client.reconciliations import reconcile_in_batches
from orbit_sdk.client.repeating import RetryBackoff, Script, until_answered, until_ended, until_known
from orbit_sdk.client.rotation import TOKEN_REFUSALS
from orbit_sdk.client.transport import HttpTransport, Transport
from orbit_sdk.credentials import UnknownQueue
from orbit_sdk.encoding.wire import Answer, Call, Request, check_id, get, long_poll, post, query_of, without_none
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.batches import BatchItem, BatchResult, batch_document, batch_headers, read_batch
from orbit_sdk.models.cancellations import CancelResult
from orbit_sdk.models.events import AttemptLog, Event, EventPage
from orbit_sdk.models.operations import Operation, Reconciliation
from orbit_sdk.models.plans import Firing, Plan, PlanSync, PlanVersion
from orbit_sdk.models.queues import Queue, QueueKey, QueueStats, StartRate
from orbit_sdk.models.tasks import Accepted, Attempt, Step, SubmitTask, Task, TaskSummary
from orbit_sdk.models.unknown import ReconcileResult, UnknownTask
from orbit_sdk.states import Decision, OperationDecision, OperationState, RetryPriority, TaskState

T = TypeVar("T")
_CREATED = (201,)
_OK_OR_CREATED = (200, 201)


class Unset(enum.Enum):
    """The default for an argument that should stay unchanged, used where None removes a limit."""

    UNSET = "unset"


UNSET = Unset.UNSET


class OrbitClient(BaseClient[Transport]):
    """A blocking client for Orbit's HTTP API. It is safe to share between threads and across a fork.

    Call `close()` when you are done, or use the client as a context manager.

    Any request can raise `ApiError` (Orbit rejected it; one subclass per code), `ConnectionLost` (no response),
    `UnverifiableResponse` (the response does not match the request) or `InvalidRequest` (local validation failed and
    the request was not sent). The client does not retry or split submissions, or generate idempotency keys. To retry a
    submission, use `submit_task_until_known`.

    `timeout` is in seconds. With `decimals=True`, fractional numbers in payloads and results are returned as exact
    `Decimal` values. Otherwise they are `float`, or `Decimal` if a float would lose digits.
    """

    _http_transport = HttpTransport

    def _transport_to(self, nodes: Nodes) -> Transport:
        return nodes.transport()

    def close(self) -> None:
        """Close the client's connections."""
        self._times_closed += 1
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def call(self, call: Call[T]) -> T:
        """Send one prepared call and verify the response. If the token was rotated, send it again with the new one."""
        outgoing = self._rotation.begin(call.request)
        try:
            return self._send(call, outgoing.request)
        except TOKEN_REFUSALS:
            if (retry := self._with_new_token(outgoing)) is None:
                raise
        return self._send(call, retry)

    def _send(self, call: Call[T], request: Request) -> T:
        response = self._transport.send(request, timeout=min(self.timeout, call.seconds_max))
        return call.read(response, self._numbers)

    def _drive(self, script: Script[T]) -> T:
        return drive(script, lambda step: self.call(step) if isinstance(step, Call) else time.sleep(step))

    def _drive_then(self, script: Script[None], method: Callable[[], T]) -> T:
        self._drive(script)
        return method()

    def _items(self, call: Call[Page[T]] | None) -> Iterator[T]:
        while call is not None:
            found = self.call(call)
            yield from found.items
            call = found.next_call

    def _items_through_outages(self, call: Call[Page[T]] | None) -> Iterator[T]:
        was_closed = self._close_detector()
        while call is not None:
            found = self._drive(until_answered(call, was_closed))
            yield from found.items
            call = found.next_call

    # -- Tasks

    @looks_up_queues
    def submit_task(self, key: str, task: SubmitTask) -> Accepted:
        """Submit one task.

        `key` is your idempotency key. Store it before sending, and reuse it with the same content when you retry.
        """
        return self.call(_submission(key, task.as_json(self.credentials)))

    def submit_task_until_known(self, key: str, task: SubmitTask, *, deadline: float) -> Accepted:
        """Submit a task, retrying with backoff for up to `deadline` seconds while the outcome is unknown.

        A rejection is raised immediately. At the deadline, the last error is raised; keep the key to retry later.
        """
        return self._drive(_submit_until_known(self, key, task, RetryBackoff(deadline)))

    @looks_up_queues
    def submit_tasks(self, items: Sequence[BatchItem]) -> BatchResult:
        """Submit 1 to 32 independent tasks in one request. The batch is not atomic: check each item's result."""
        document = batch_document(items, self.credentials)
        queue_ids = [item["task"]["queue_id"] for item in document["items"]]
        verify = partial(read_batch, queue_ids=queue_ids, keys=[item.key for item in items])
        traces = [item.traceparent for item in items]
        call = post(
            "/v1/tasks:batch",
            document,
            verify,
            bytes_max=limits.BATCH_BODY_BYTES_MAX,
            envelope_levels=limits.BATCH_ENVELOPE_LEVELS,
            item_traceparents=traces,
        )
        request = replace(call.request, headers={**call.request.headers, **batch_headers(items)})
        return self.call(replace(call, request=request))

    def get_task(self, task_id: str, *, wait_ms: int | None = None, revision: str | None = None) -> Task:
        """Fetch a task. With `wait_ms` (at most 30000), wait up to that long for a revision newer than `revision`."""
        return self.call(_task_poll(task_id, wait_ms=wait_ms, revision=revision))

    def wait_task(self, task_id: str, *, timeout: float | None = None) -> Task:
        """Wait until the task finishes or becomes UNKNOWN, and return it. Check `state`: UNKNOWN is not final.

        Uses long polling and survives connection errors. Raises WaitTimeout after `timeout` seconds.
        """
        return self._drive(until_ended(task_id, _task_poll, timeout))

    @looks_up_queues
    def list_tasks(
        self,
        *,
        queue: str | None = None,
        states: Iterable[TaskState | str] = (),
        handler: str | None = None,
        priority: int | None = None,
        resource_key: str | None = None,
        fairness_key: str | None = None,
        created_from: datetime | None = None,
        created_to: datetime | None = None,
        dead: bool | None = None,
        parent_task_id: str | None = None,
        results: bool | None = None,
        page_size: int | None = None,
        cursor: str | None = None,
    ) -> Iterator[TaskSummary]:
        """Iterate over all matching tasks, newest first, fetching pages as needed.

        `dead` selects dead letters: FAILED tasks that were neither replayed nor dismissed. With `parent_task_id`,
        `results=True` adds each child's result to its `raw`. `cursor` resumes after an earlier page.
        """
        query = query_of(
            queue_id=None if queue is None else self.credentials.queue_id(queue),
            state=states,
            handler=handler,
            priority=priority,
            resource_key=resource_key,
            fairness_key=fairness_key,
            created_from=created_from,
            created_to=created_to,
            dead=dead,
            parent_task_id=parent_task_id,
            results=results,
        )
        return self._items(page("/v1/tasks", TaskSummary, page_size, cursor, query))

    def cancel_task(self, task_id: str, revision: str, *, reason: str | None = None, children: bool = False) -> Task:
        """Cancel a task if it is still at `revision`. A running task is asked to stop. Safe to retry.

        With `children`, its unfinished descendants are also canceled, except those in the UNKNOWN state.
        """
        return self.call(_task_action(task_id, ":cancel", revision=revision, reason=reason, children=children or None))

    @looks_up_queues
    def cancel_tasks(
        self,
        *,
        queue: str | None = None,
        states: Iterable[TaskState | str] | None = None,
        handler: str | None = None,
        priority: int | None = None,
        resource_key: str | None = None,
        fairness_key: str | None = None,
        created_from: datetime | None = None,
        created_to: datetime | None = None,
        parent_task_id: str | None = None,
        all_tasks: bool = False,
        children: bool = False,
        reason: str | None = None,
        dry_run: bool = False,
    ) -> CancelResult:
        """Cancel every unfinished task that matches the filters, except UNKNOWN ones. Running ones are asked to stop.

        Pass at least one filter, or `all_tasks=True`. `children` also cancels their descendants, and `dry_run` only
        counts. This can take many requests and is not atomic. After an error, call it again to cancel the rest.
        Matching tasks that are still in an outbox are not counted, and are canceled when they arrive.
        """
        times = query_of(created_from=created_from, created_to=created_to)
        filters = {
            "queue_id": None if queue is None else self.credentials.queue_id(queue),
            "states": None if states is None else list(states),
            "handler": handler,
            "priority": priority,
            "resource_key": resource_key,
            "fairness_key": fairness_key,
            "parent_task_id": parent_task_id,
            **dict(times),
        }
        if filters["states"] == []:
            raise InvalidRequest("states", "must not be empty")
        if not all_tasks and not without_none(filters):
            raise InvalidRequest("all_tasks", "must be True if no filter is given")
        options = {"all": all_tasks, "children": children, "reason": reason, "dry_run": dry_run}
        return self._drive(cancel_all_pages(filters | options))

    def reconcile_task(
        self,
        task_id: str,
        revision: str,
        decision: Decision | str,
        reason: str,
        *,
        result: Any = None,
        error: Mapping[str, Any] | None = None,
        step: str | None = None,
    ) -> Task:
        """Resolve an UNKNOWN task as SUCCEEDED, FAILED or RETRY. The reason is recorded in the audit log.

        Use CONTINUE with `step` to record that open step as done, with `result`, and resume the task after it.
        """
        outcome = {"result": result, "error": error} if step is None else {"step": {"name": step, "result": result}}
        call = _task_action(task_id, ":reconcile", revision=revision, decision=decision, reason=reason, **outcome)
        return self.call(call)

    @looks_up_queues
    def list_unknown_tasks(
        self,
        *,
        incident_id: str | None = None,
        handler: str | None = None,
        queue: str | None = None,
        page_size: int | None = None,
        cursor: str | None = None,
    ) -> Iterator[UnknownTask]:
        """Iterate over the matching UNKNOWN tasks, oldest first, each with its incident and cause."""
        queue_id = None if queue is None else self.credentials.queue_id(queue)
        query = query_of(incident_id=incident_id, handler=handler, queue_id=queue_id)
        return self._items(page("/v1/unknown-tasks", UnknownTask, page_size, cursor, query))

    def reconcile_tasks(self, revisions: Mapping[str, str], decision: Decision | str, reason: str) -> ReconcileResult:
        """Resolve many UNKNOWN tasks as SUCCEEDED, FAILED or RETRY. `revisions` maps each task's ID to its revision.

        Check the result's `skipped`, which lists tasks that have changed or need a decision of their own. This can
        take many requests and is not atomic. After an error, call it again with the same arguments.
        """
        return self._drive(reconcile_in_batches(revisions, decision, reason))

    def signal_task(self, key: str, task_id: str, name: str, payload: Any = None) -> Task:
        """Send the signal that `ctx.wait_for(name)` waits for.

        A task accepts each signal name once, and a second signal raises AlreadyExists. Retrying with the same key has
        no further effect.
        """
        document = {"name": name, "payload": payload}
        return self.call(post(_task_path(task_id, ":signal"), document, one(Task, "task", task_id=task_id), key=key))

    def dismiss_task(self, task_id: str, revision: str, reason: str) -> Task:
        """Remove a failed task from the dead letters."""
        return self.call(_task_action(task_id, ":dismiss", revision=revision, reason=reason))

    def replay_task(
        self, key: str, task_id: str, *, priority: int | None = None, delay_ms: int | None = None, steps: bool = True
    ) -> Accepted:
        """Resubmit a FAILED, EXPIRED or CANCELED task as a new task.

        The priority is kept unless you pass one. With `steps=False`, completed steps also run again.
        """
        document = without_none({"priority": priority, "delay_ms": delay_ms, "steps": None if steps else False})
        verify = accepted(key, replayed_from=task_id)
        return self.call(post(_task_path(task_id, ":replay"), document, verify, _OK_OR_CREATED, key=key))

    @looks_up_queues
    def replay_tasks(
        self,
        key: str,
        queue: str,
        *,
        limit: int,
        states: Sequence[TaskState | str] | None = None,
        handler: str | None = None,
        priority: int | None = None,
    ) -> BatchResult:
        """Replay up to `limit` (1 to 500) tasks of a queue, oldest first. The same key always covers the same tasks."""
        if not limits.REPLAY_LIMIT_MIN <= limit <= limits.REPLAY_LIMIT_MAX:
            raise InvalidRequest("limit", f"must be {limits.REPLAY_LIMIT_MIN} to {limits.REPLAY_LIMIT_MAX}")
        queue_id = self.credentials.queue_id(queue)
        document = {"queue_id": queue_id, "states": states, "handler": handler, "limit": limit, "priority": priority}
        verify = partial(read_batch, queue_ids=[queue_id] * limit, replay=True)
        return self.call(post("/v1/tasks:replay", without_none(document), verify, key=key))

    # -- Events, steps and logs

    def task_events(self, task_id: str, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Event]:
        """The events of one task."""
        return self._items(page(_task_path(task_id, "/events"), Event, page_size, cursor, task_id=task_id))

    def task_steps(self, task_id: str) -> list[Step]:
        """The recorded steps of a task, in the order in which they were first recorded."""
        return self.call(get(_task_path(task_id, "/steps"), one(list[Step], "items")))

    def task_attempts(
        self, task_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[Attempt]:
        """The attempts of a task, oldest first, each with the error that its worker reported."""
        return self._items(page(_task_path(task_id, "/attempts"), Attempt, page_size, cursor))

    def task_logs(self, task_id: str) -> tuple[AttemptLog, ...]:
        """The lines that the task's handler wrote with `ctx.log`, grouped by attempt, oldest first."""
        return self.call(get(_task_path(task_id, "/logs"), one(tuple[AttemptLog, ...], "items")))

    def events(self, *, after: str | None = None, limit: int | None = None, wait_ms: int | None = None) -> EventPage:
        """Fetch a page of the namespace's event feed, starting after `after`. Delivery is at least once."""
        return self.call(answers.events(after, limit, wait_ms))

    def follow_events(self, *, after: str | None = None, wait_ms: int = 20_000) -> Iterator[Event]:
        """Iterate over the event feed indefinitely. To resume, pass the `cursor` of the last event you processed.

        If Orbit stops responding, the request is retried for a minute. Then the error is raised.
        """
        return self._items_through_outages(answers.feed(after, wait_ms))

    # -- Queues

    def create_queue(
        self,
        name: str,
        *,
        max_unfinished: int | None = None,
        max_running: int | None = None,
        start_rate: StartRate | None = None,
        weight: int | None = None,
        default_priority: int | None = None,
        retry_priority: RetryPriority | str | None = None,
        key_max_running: int | None = None,
        key_start_rate: StartRate | None = None,
    ) -> Queue:
        """Create a queue. A limit of None means unlimited.

        `key_max_running` and `key_start_rate` apply to each fairness key separately.
        """
        document = {
            "name": name,
            "max_unfinished": max_unfinished,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "weight": weight,
            "default_priority": default_priority,
            "retry_priority": retry_priority,
            "key_max_running": key_max_running,
            "key_start_rate": _rate(key_start_rate, "key_start_rate"),
        }

        def remember(answer: Answer) -> Queue:
            queue = one(Queue, "queue", name=name)(answer)
            self.credentials = self.credentials.with_queues({name: queue.queue_id})
            return queue

        return self.call(post("/v1/queues", without_none(document), remember, _CREATED))

    def list_queues(self, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Queue]:
        """Iterate over the queues."""
        return self._items(page("/v1/queues", Queue, page_size, cursor))

    @looks_up_queues
    def get_queue(self, queue: str) -> Queue:
        """Fetch a queue by name or ID."""
        queue_id = self.credentials.queue_id(queue)
        return self.call(get(f"/v1/queues/{queue_id}", one(Queue, "queue", queue_id=queue_id)))

    @looks_up_queues
    def update_queue(
        self,
        queue: str,
        revision: str,
        *,
        max_unfinished: int | None | Unset = UNSET,
        max_running: int | None | Unset = UNSET,
        start_rate: StartRate | None | Unset = UNSET,
        weight: int | Unset = UNSET,
        default_priority: int | None | Unset = UNSET,
        retry_priority: RetryPriority | str | Unset = UNSET,
        key_max_running: int | None | Unset = UNSET,
        key_start_rate: StartRate | None | Unset = UNSET,
    ) -> Queue:
        """Update a queue if it is still at `revision`. None removes a limit; omitted arguments stay unchanged."""
        document: dict[str, Any] = {
            "revision": revision,
            "max_unfinished": max_unfinished,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "weight": weight,
            "default_priority": default_priority,
            "retry_priority": retry_priority,
            "key_max_running": key_max_running,
            "key_start_rate": _rate(key_start_rate, "key_start_rate"),
        }
        changes = {name: value for name, value in document.items() if value is not UNSET}
        return self.call(_queue_action(self.credentials.queue_id(queue), "", changes, method="PATCH"))

    @looks_up_queues
    def pause_queue(self, queue: str, *, reason: str | None = None) -> Queue:
        """Pause a queue. It still accepts tasks, but none are claimed or started. Safe to retry."""
        return self.call(_queue_action(self.credentials.queue_id(queue), ":pause", without_none({"reason": reason})))

    @looks_up_queues
    def resume_queue(self, queue: str) -> Queue:
        """Let a paused queue start tasks again."""
        return self.call(_queue_action(self.credentials.queue_id(queue), ":resume", {}))

    @looks_up_queues
    def delete_queue(self, queue: str) -> Queue:
        """Delete a queue that has no unfinished tasks, dead letters, plans or connected workers. Safe to retry.

        The result has `deleted_at`.
        """
        queue_id = self.credentials.queue_id(queue)
        return self.call(Call(Request("DELETE", f"/v1/queues/{queue_id}"), one(Queue, "queue", queue_id=queue_id)))

    @looks_up_queues
    def queue_stats(self, queue: str) -> QueueStats:
        """Fetch a queue's task counts and waiting times."""
        return self.call(get(f"/v1/queues/{self.credentials.queue_id(queue)}/stats", one(QueueStats, "stats")))

    @looks_up_queues
    def set_queue_key(
        self,
        queue: str,
        key: str,
        *,
        weight: int | None | Unset = UNSET,
        max_running: int | None | Unset = UNSET,
        start_rate: StartRate | None | Unset = UNSET,
        paused: bool | None = None,
    ) -> QueueKey:
        """Change the given settings of one fairness key. None restores the default weight or limit. Safe to retry.

        A call without any setting restores all defaults, which also resumes the key.
        """
        settings = {
            "weight": 1 if weight is None else weight,
            "max_running": max_running,
            "start_rate": _rate(start_rate),
            "paused": UNSET if paused is None else paused,
        }
        changes = {name: value for name, value in settings.items() if value is not UNSET}
        return self._drive(change_key(f"/v1/queues/{self.credentials.queue_id(queue)}/keys", key, changes))

    @looks_up_queues
    def list_queue_keys(
        self, queue: str, *, key: str | None = None, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[QueueKey]:
        """Iterate over the fairness keys that have settings of their own, or ready or running tasks, in key order.

        With `key`, only that key is listed.
        """
        path, filters = f"/v1/queues/{self.credentials.queue_id(queue)}/keys", without_none({"key": key})
        return self._items(page(path, QueueKey, page_size, cursor, query_of(**filters), **filters))

    # -- Plans

    plan_definition = looks_up_queues(BaseClient.plan_definition)

    def create_plan(self, name: str, definition: Mapping[str, Any]) -> Plan:
        """Create an active plan from a `plan_definition`. Raises AlreadyExists if the name is taken."""
        document = {"name": name, "definition": definition}
        return self.call(post("/v1/plans", document, one(Plan, "plan", name=name), _CREATED))

    def sync_plans(
        self,
        source: str,
        plans: Mapping[str, Mapping[str, Any]],
        *,
        worker_id: str,
        stopping: bool = False,
        aliases: Mapping[str, Sequence[str]] | None = None,
        tasks: Sequence[Mapping[str, Any]] = (),
    ) -> PlanSync:
        """Make the plans of `source` equal to `plans`, which maps names to definitions. Workers call this for you.

        `worker_id` is 32 hex digits that identify the process. A request with `stopping` changes no plan, and only
        reports that the process is stopping.
        `aliases` maps a plan's name to its former names, whose pause it takes over.
        `tasks` has the `handler`, `queue` and `aliases` of each task, which the plans of `set_schedule` follow.
        """
        items: list[dict[str, Any]] = [{"name": name, "definition": definition} for name, definition in plans.items()]
        for item in items:
            if aliases and (former := aliases.get(item["name"])):
                item["aliases"] = list(former)
        document = {"source": source, "worker_id": worker_id, "plans": items, "stopping": stopping}
        if tasks:
            document["tasks"] = list(tasks)
        return self.call(post("/v1/plans:sync", document, one(PlanSync, "sync")))

    def list_plans(self, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Plan]:
        """Iterate over the plans."""
        return self._items(page("/v1/plans", Plan, page_size, cursor))

    def get_plan(self, plan_id: str) -> Plan:
        """Fetch a plan."""
        return self.call(get(_plan_path(plan_id), one(Plan, "plan", plan_id=plan_id)))

    def create_plan_version(self, plan_id: str, definition: Mapping[str, Any]) -> PlanVersion:
        """Add a new, immutable version to a plan. It does not fire until you activate it."""
        path = _plan_path(plan_id, "/versions")
        return self.call(post(path, {"definition": definition}, one(PlanVersion, "version"), _CREATED))

    def list_plan_versions(
        self, plan_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[PlanVersion]:
        """Iterate over a plan's versions."""
        return self._items(page(_plan_path(plan_id, "/versions"), PlanVersion, page_size, cursor))

    def list_plan_firings(
        self, plan_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[Firing]:
        """Iterate over a plan's firings."""
        return self._items(page(_plan_path(plan_id, "/firings"), Firing, page_size, cursor))

    def activate_plan(self, plan_id: str, version: int, revision: str) -> Plan:
        """Activate a version, if the plan is still at `revision`."""
        return self.call(_plan_action(plan_id, ":activate", version=version, revision=revision))

    def pause_plan(self, plan_id: str, *, note: str | None = None) -> Plan:
        """Stop a plan from firing."""
        return self.call(_plan_action(plan_id, ":pause", note=note))

    def resume_plan(self, plan_id: str, *, note: str | None = None) -> Plan:
        """Let a paused plan fire again."""
        return self.call(_plan_action(plan_id, ":resume", note=note))

    def delete_plan(self, plan_id: str) -> Plan:
        """Delete a plan that no running worker declares. Its tasks and firings stay. Safe to retry.

        The result has `deleted_at`.
        """
        return self.call(Call(Request("DELETE", _plan_path(plan_id)), one(Plan, "plan", plan_id=plan_id)))

    def trigger_plan(self, key: str, plan_id: str) -> Accepted:
        """Fire a plan once, now, with your idempotency key."""
        verify = accepted(key, plan_id=plan_id)
        return self.call(post(_plan_path(plan_id, ":trigger"), {}, verify, _OK_OR_CREATED, key=key))

    # -- Operation intents

    def create_operation(self, gid: int, name: str, requester: str) -> Operation:
        """Register an intent and submit it upstream once. If `state` is UNKNOWN, it may have taken effect."""
        document = {"gid": _checked_gid(gid), "name": name, "requester": requester}
        return self.call(post("/v1/operations", document, one(Operation, "operation", gid=gid), (201, 202)))

    def list_operations(
        self, *, state: OperationState | str | None = None, requester: str | None = None, page_size: int | None = None
    ) -> Iterator[Operation]:
        """Iterate over the matching operations."""
        query = query_of(state=state, requester=requester)
        return self._items(page("/v1/operations", Operation, page_size, query=query))

    def get_operation(self, gid: int) -> Operation:
        """Fetch an operation."""
        return self.call(get(_operation_path(gid), one(Operation, "operation", gid=gid)))

    def delete_operation(self, gid: int) -> Operation:
        """Request deletion from the storage node. The row is removed after the node confirms. Safe to retry."""
        return self.call(Call(Request("DELETE", _operation_path(gid)), one(Operation, "operation", gid=gid), (202,)))

    def add_favorite(self, gid: int, requester: str) -> None:
        """Mark an operation as a favorite of `requester`. The mark has no other effect."""
        return self.call(post(_favorite_path(gid, requester), {}, answers.any_object, _OK_OR_CREATED))

    def remove_favorite(self, gid: int, requester: str) -> None:
        """Remove the mark that `add_favorite` set."""
        return self.call(Call(Request("DELETE", _favorite_path(gid, requester)), answers.any_object, _OK_OR_CREATED))

    def reconcile_operation(
        self, gid: int, operation_id: str, state: OperationState | str, decision: OperationDecision | str, reason: str
    ) -> Reconciliation:
        """Resolve an operation intent, provided that its `operation_id` and `state` still match.

        Raises RevisionConflict if either has changed.
        """
        check_id(operation_id, place="operation_id")
        document = {"operation_id": operation_id, "state": state, "decision": decision, "reason": reason}

        def verify(answer: Answer) -> Reconciliation:
            operation = answer.member("operation", Operation | None) and one(Operation, "operation", gid=gid)(answer)
            return Reconciliation(operation=operation, lookup=answer.member("lookup", Any))

        return self.call(post(_operation_path(gid, ":reconcile"), document, verify))


def _submit_until_known(client: BaseClient[Any], key: str, task: SubmitTask, retries: RetryBackoff) -> Script[Accepted]:
    try:
        document = task.as_json(client.credentials)
    except UnknownQueue as unknown:
        yield from fetch_queue_names(client, unknown, retries)
        document = after_lookup(partial(task.as_json, client.credentials))
    return (yield from until_known(_submission(key, document), retries.seconds_left))


def _submission(key: str, document: Mapping[str, Any]) -> Call[Accepted]:
    return post("/v1/tasks", document, accepted(key, queue_id=document["queue_id"]), _OK_OR_CREATED, key=key)


def _task_path(task_id: str, suffix: str = "") -> str:
    return f"/v1/tasks/{check_id(task_id, place='task_id')}{suffix}"


def _task_poll(task_id: str, *, wait_ms: int | None, revision: str | None) -> Call[Task]:
    return long_poll(_task_path(task_id), one(Task, "task", task_id=task_id), wait_ms, revision=revision)


def _task_action(task_id: str, suffix: str, **members: Any) -> Call[Task]:
    return post(_task_path(task_id, suffix), without_none(members), one(Task, "task", task_id=task_id))


def _queue_action(queue_id: str, suffix: str, document: Mapping[str, Any], method: str = "POST") -> Call[Queue]:
    return post(f"/v1/queues/{queue_id}{suffix}", document, one(Queue, "queue", queue_id=queue_id), method=method)


def _rate(rate: StartRate | None | Unset, place: str = "start_rate") -> dict[str, int] | None | Unset:
    if not isinstance(rate, StartRate | Mapping | Unset | None):
        raise InvalidRequest(place, f"must be a StartRate, such as StartRate(10, per_ms=60_000), not {rate!r}")
    return asdict(rate) if isinstance(rate, StartRate) else rate


def _plan_path(plan_id: str, suffix: str = "") -> str:
    return f"/v1/plans/{check_id(plan_id, place='plan_id')}{suffix}"


def _plan_action(plan_id: str, suffix: str, **members: Any) -> Call[Plan]:
    return post(_plan_path(plan_id, suffix), without_none(members), one(Plan, "plan", plan_id=plan_id))


def _checked_gid(gid: int) -> int:
    if type(gid) is not int or not 0 < gid < 2**63:
        raise InvalidRequest("gid", "must be an integer from 1 to 2^63 - 1")
    return gid


def _operation_path(gid: int, suffix: str = "") -> str:
    return f"/v1/operations/{_checked_gid(gid)}{suffix}"


def _favorite_path(gid: int, requester: str) -> str:
    return _operation_path(gid, f"/favorites/{quote(requester, safe='')}")
