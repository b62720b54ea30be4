"""The client's methods that submit, fetch, cancel, resolve and replay tasks."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from orbit_sdk.client.answers import OK_OR_CREATED, accepted, one, page
from orbit_sdk.client.base import BaseClient
from orbit_sdk.client.blocking_base import BlockingBase
from orbit_sdk.client.bulk import cancel_all_pages, reconcile_in_batches, run_all_pages
from orbit_sdk.client.queue_lookup import after_lookup, fetch_queue_names, looks_up_queues
from orbit_sdk.client.repeating import RetryBackoff, Script, until_ended, until_known
from orbit_sdk.contract import limits
from orbit_sdk.credentials import UnknownQueue
from orbit_sdk.encoding.wire import Answer, Call, check_id, long_poll, post, query_of, without_none
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.batches import BatchItem, BatchResult, batch_document, batch_headers, read_batch
from orbit_sdk.models.cancellations import CancelResult
from orbit_sdk.models.halts import HaltedSequence
from orbit_sdk.models.run_now import RunNowResult
from orbit_sdk.models.tasks import Accepted, SubmitTask, Task, TaskSummary
from orbit_sdk.models.unknown import ReconcileResult, UnknownTask
from orbit_sdk.states import Decision, TaskState


class TaskMethods(BlockingBase):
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
            envelope_levels=limits.BATCH_ENVELOPE_LEVELS,  # Extra depth allowed for the batch's JSON.
            item_traceparents=traces,
        )
        # `batch_headers` adds the times at which the items were written to an outbox.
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
        tag: str | None = None,
        created_from: datetime | None = None,
        created_to: datetime | None = None,
        in_sequence: str | None = None,
        dead: bool | None = None,
        stopped: bool | None = None,
        parent_task_id: str | None = None,
        results: bool | None = None,
        page_size: int | None = None,
        cursor: str | None = None,
    ) -> Iterator[TaskSummary]:
        """Iterate over all matching tasks, newest first, fetching pages as needed.

        `dead` selects dead letters: FAILED tasks that were neither replayed nor dismissed. With `parent_task_id`,
        `results=True` adds each child's result to its `raw`. `cursor` resumes after an earlier page.
        `in_sequence` is a sequence key, and selects its head and its waiting tasks, in their order.
        `stopped` selects the workflows that a cancel has left half done, until they are replayed or dismissed.
        """
        query = query_of(
            queue_id=None if queue is None else self.credentials.queue_id(queue),
            state=states,
            handler=handler,
            priority=priority,
            resource_key=resource_key,
            fairness_key=fairness_key,
            tag=_one_tag(tag),
            created_from=created_from,
            created_to=created_to,
            in_sequence=in_sequence,
            dead=dead,
            stopped=stopped,
            parent_task_id=parent_task_id,
            results=results,
        )
        return self._items(page("/v1/tasks", TaskSummary, page_size, cursor, query))

    def list_halted_sequences(
        self, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[HaltedSequence]:
        """Iterate over the sequences that a failed task has halted, oldest halt first."""
        return self._items(page("/v1/halted-sequences", HaltedSequence, page_size, cursor))

    def cancel_task(
        self, task_id: str, revision: str, *, reason: str | None = None, children: bool = True, call: str | None = None
    ) -> Task:
        """Cancel a task if it is still at `revision`. A running task is asked to stop. Safe to retry.

        Its descendants are canceled as by `cancel_task_tree()`, unless `children` is False. `call` has the same
        meaning as there.
        """
        suffix = ":cancel-tree" if children else ":cancel"
        return self.call(_cancellation(task_id, suffix, revision=revision, reason=reason, call=call))

    def cancel_task_tree(
        self,
        task_id: str,
        *,
        reason: str | None = None,
        require_unfinished: bool = False,
        call: str | None = None,
        tag: str | None = None,
    ) -> Task:
        """Cancel a task unless it has ended, and all its descendants, including later ones. Safe to retry.

        With `require_unfinished`, it raises FailedPrecondition if all of them had ended without being canceled. If
        several calls share the task, `call` (a reference) or `tag` cancels only those calls, and the task ends with the
        last one. The result's `refused` lists the descendants that the credential may not cancel.
        """
        members = {"require_unfinished": require_unfinished or None, "call": call, "tag": tag}
        return self.call(_cancellation(task_id, ":cancel-tree", reason=reason, **members))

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
        tag: str | None = None,
        created_from: datetime | None = None,
        created_to: datetime | None = None,
        parent_task_id: str | None = None,
        all_tasks: bool = False,
        children: bool | None = None,
        tree: bool | None = None,
        reason: str | None = None,
        dry_run: bool = False,
    ) -> CancelResult:
        """Cancel every unfinished task that matches the filters. Running ones are asked to stop.

        Pass at least one filter, or `all_tasks=True`. Their descendants are canceled as by `cancel_task_tree()`, unless
        `children` or `tree` is False. `dry_run` only counts. This can take many requests and is not atomic. After an
        error, call it again to cancel the rest.
        Matching tasks that are still in an outbox are not counted, and are canceled when they arrive.
        """
        # `query_of` serves here to format the times and to drop those that are None.
        times = query_of(created_from=created_from, created_to=created_to)
        filters = {
            "queue_id": None if queue is None else self.credentials.queue_id(queue),
            "states": None if states is None else list(states),
            "handler": handler,
            "priority": priority,
            "resource_key": resource_key,
            "fairness_key": fairness_key,
            "tag": _one_tag(tag),
            "parent_task_id": parent_task_id,
            **dict(times),
        }
        if filters["states"] == []:
            raise InvalidRequest("states", "must not be empty")
        if not all_tasks and not without_none(filters):
            raise InvalidRequest("all_tasks", "must be True if no filter is given")
        # `children` covers existing descendants. `tree` also covers their replays, and children submitted later.
        tree = children is not False if tree is None else tree
        options = {"all": all_tasks, "children": children, "tree": tree, "reason": reason, "dry_run": dry_run}
        return self._drive(cancel_all_pages(filters | options))

    def run_task_now(self, task_id: str, revision: str, *, reason: str | None = None) -> Task:
        """Make a delayed or retrying task due, if it is still at `revision`. Pauses and limits still apply."""
        return self.call(_task_action(task_id, ":run-now", revision=revision, reason=reason))

    @looks_up_queues
    def run_tasks_now(
        self,
        *,
        queue: str | None = None,
        handler: str | None = None,
        fairness_key: str | None = None,
        tag: str | None = None,
        error_code: str | None = None,
        delayed: bool = False,
        as_of: datetime | None = None,
        reason: str | None = None,
        dry_run: bool = False,
    ) -> RunNowResult:
        """Make every matching task due that waits for a retry, or with `delayed` also for its first attempt.

        `dry_run` only counts. This can take many requests and is not atomic. With the `as_of` of a dry run, you can
        repeat the call after an error, and no task is brought forward twice.
        """
        queue_id = None if queue is None else self.credentials.queue_id(queue)
        filters = {"queue_id": queue_id, "handler": handler, "fairness_key": fairness_key, "error_code": error_code}
        options = {"delayed": delayed, "reason": reason, "dry_run": dry_run, **dict(query_of(as_of=as_of))}
        return self._drive(run_all_pages({**filters, "tag": _one_tag(tag), **options}))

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
        tag: str | None = None,
        page_size: int | None = None,
        cursor: str | None = None,
    ) -> Iterator[UnknownTask]:
        """Iterate over the matching UNKNOWN tasks, oldest first, each with its incident and cause."""
        queue_id = None if queue is None else self.credentials.queue_id(queue)
        query = query_of(incident_id=incident_id, handler=handler, queue_id=queue_id, tag=_one_tag(tag))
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
        return self.call(post(task_path(task_id, ":signal"), document, one(Task, "task", task_id=task_id), key=key))

    def dismiss_task(self, task_id: str, revision: str, reason: str) -> Task:
        """Remove a failed task from the dead letters."""
        return self.call(_task_action(task_id, ":dismiss", revision=revision, reason=reason))

    def replay_task(
        self,
        key: str,
        task_id: str,
        *,
        priority: int | None = None,
        delay_ms: int | None = None,
        steps: bool = True,
        skip_changed_calls: bool = False,
    ) -> Accepted:
        """Resubmit a FAILED, EXPIRED or CANCELED task as a new task.

        The priority is kept unless you pass one. With `steps=False`, completed steps also run again. With
        `skip_changed_calls=True`, a workflow's call with other arguments counts as the earlier one in its place.
        """
        options = {"steps": None if steps else False, "skip_changed_calls": skip_changed_calls or None}
        document = without_none({"priority": priority, "delay_ms": delay_ms, **options})
        verify = accepted(key, replayed_from=task_id)
        return self.call(post(task_path(task_id, ":replay"), document, verify, OK_OR_CREATED, key=key))

    @looks_up_queues
    def replay_tasks(
        self,
        key: str,
        queue: str,
        *,
        limit: int,
        states: Sequence[TaskState | str] | None = None,
        handler: str | None = None,
        tag: str | None = None,
        priority: int | None = None,
        skip_changed_calls: bool = False,
    ) -> BatchResult:
        """Replay up to `limit` (1 to 500) tasks of a queue, oldest first. The same key always covers the same tasks."""
        if not limits.REPLAY_LIMIT_MIN <= limit <= limits.REPLAY_LIMIT_MAX:
            raise InvalidRequest("limit", f"must be {limits.REPLAY_LIMIT_MIN} to {limits.REPLAY_LIMIT_MAX}")
        queue_id = self.credentials.queue_id(queue)
        document = {"queue_id": queue_id, "states": states, "handler": handler, "limit": limit, "priority": priority}
        document["tag"] = _one_tag(tag)
        document["skip_changed_calls"] = skip_changed_calls or None
        verify = partial(read_batch, queue_ids=[queue_id] * limit, replay=True)
        return self.call(post("/v1/tasks:replay", without_none(document), verify, key=key))


def _one_tag(tag: object) -> str | None:
    """Refuse a list of tags. An empty one would vanish from a query, which would then match every task."""
    if not isinstance(tag, str | None):
        raise InvalidRequest("tag", f"must be one string, not {tag!r}")
    return tag


def _submit_until_known(client: BaseClient[Any], key: str, task: SubmitTask, retries: RetryBackoff) -> Script[Accepted]:
    """Look up the queue if necessary, then submit the task. Both requests share the time limit of `retries`."""
    try:
        document = task.as_json(client.credentials)
    except UnknownQueue as unknown:
        yield from fetch_queue_names(client, unknown, retries)
        document = after_lookup(partial(task.as_json, client.credentials))
    return (yield from until_known(_submission(key, document), retries.seconds_left))


def _submission(key: str, document: Mapping[str, Any]) -> Call[Accepted]:
    return post("/v1/tasks", document, accepted(key, queue_id=document["queue_id"]), OK_OR_CREATED, key=key)


def task_path(task_id: str, suffix: str = "") -> str:
    return f"/v1/tasks/{check_id(task_id, place='task_id')}{suffix}"


def _task_poll(task_id: str, *, wait_ms: int | None, revision: str | None) -> Call[Task]:
    return long_poll(task_path(task_id), one(Task, "task", task_id=task_id), wait_ms, revision=revision)


def _cancellation(task_id: str, suffix: str, **members: Any) -> Call[Task]:
    def read(answer: Answer) -> Task:
        task = one(Task, "task", task_id=task_id)(answer)
        refused = answer.member("refused", list[str] | None)
        return replace(task, refused=tuple(refused)) if refused else task

    return post(task_path(task_id, suffix), without_none(members), read)


def _task_action(task_id: str, suffix: str, **members: Any) -> Call[Task]:
    return post(task_path(task_id, suffix), without_none(members), one(Task, "task", task_id=task_id))
