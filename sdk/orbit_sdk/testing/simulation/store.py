"""Stores the queues, tasks, idempotency records and events, and changes their states.

A task enters through `accept`, runs between `start` and `finish`, and changes its state with `move`. There is no
background thread: `run_maintenance` applies the time-based changes when a request needs them.

A task's `place` is its rank in its sequence, or 0 outside one. While it waits behind the head, `due_at_turn` keeps its
original due time.

A task is *stopping* if it was canceled but still runs. A new task with its unique key waits until it has stopped.
"""

import secrets
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.contract import celery_calls, limits
from orbit_sdk.contract.idempotency_keys import is_workflow_key
from orbit_sdk.contract.limits import EndingKind
from orbit_sdk.contract.outbox.rows import Position
from orbit_sdk.contract.record_names import signal_name
from orbit_sdk.contract.rulings import STEP_UNKNOWN
from orbit_sdk.encoding.jsoncodec import Numbers, canonical, decode
from orbit_sdk.encoding.names import is_id, reference_of
from orbit_sdk.encoding.text_forms import format_instant, parse_instant
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.models.events import Event
from orbit_sdk.models.tasks import Receipt
from orbit_sdk.states import ENDS, PRIORITY_RANGES, EventType, Policy, TaskState
from orbit_sdk.testing.simulation import ordering, replays, step_limits
from orbit_sdk.testing.simulation.ordering import check_ancestors, halts, heads, waiting_for_ancestors, wake_heads
from orbit_sdk.testing.simulation.rows import QueueRow, TaskRow, as_json, erase_unneeded
from orbit_sdk.testing.simulation.rulings import ruling_on_loss, ruling_on_report
from orbit_sdk.testing.simulation.submissions import (
    Refused,
    debounce_group_of,
    digest_of,
    invalid,
    judge,
    new_task,
    read_submission,
    resubmission_of,
)
from orbit_sdk.testing.simulation.times import moment_of
from orbit_sdk.worker.outcomes import Report

NO_RETRIES_LEFT = {"code": "WORKER_LOST", "message": "the worker was lost and the task has no retries left"}
_KEY_REUSED = "the idempotency key was already used with different content"
_RETRIED_LOSS = {"code": "WORKER_LOST", "message": "the worker was lost, so the task was queued again"}
_NEVER = datetime(9999, 12, 31, tzinfo=UTC)  # the `available_at` of a task that waits for something other than a time
_IMMEDIATE_SNOOZES_MAX = 5  # Later ones last at least 100 ms, so that `run_pending` returns.


def error_of(report: Report) -> dict[str, Any] | None:
    if report.code is None:
        return None
    details = {} if report.details is None else {"details": decode(report.details, numbers=Numbers.LITERAL)}
    return {"code": report.code, "message": report.message, **details}


def _step_unknown(step: str | None, *, cause: dict[str, Any] | None = None) -> dict[str, Any]:
    message = "a step was started, but its outcome is unknown"
    return without_none({"code": "STEP_UNKNOWN", "message": message, "details": {"step": step}, "cause": cause})


class Store:
    def __init__(self, *, policy: Policy, default_priority: int) -> None:
        self.policy = policy
        self.default_priority = default_priority
        self.lock = threading.RLock()
        self.queues: dict[str, QueueRow] = {}
        self.tasks: dict[str, TaskRow] = {}  # in the order of acceptance
        self.in_question: set[str] = set()  # the IDs of the tasks whose atomic work an inquiry is checking
        # The idempotency records. By operation and key: the request's digest, and its receipt.
        self.records: dict[tuple[str, str], tuple[bytes, dict[str, Any]]] = {}
        self._submissions: dict[tuple[str, str], dict[str, Any]] = {}  # the first under each key, for a conflict
        self.events: list[dict[str, Any]] = []
        # Each function says whether it cancels a new task, given its idempotency key and when it was enqueued.
        self.standing_cancels: list[Callable[[TaskRow, str, datetime], bool]] = []
        # By task ID or by the name of a plan: the position in an outbox of its latest call or change.
        self.positions: dict[str, Position | None] = {}
        # By the ID of a unique task: the reference and the tags of each call that has joined it.
        self.joined_calls: dict[str, dict[str, tuple[str, ...]]] = {}
        # The calls of shared tasks that were canceled. Such a task is canceled only once all its calls are.
        self.withdrawn_calls: set[str] = set()
        self.canceled_trees: set[str] = set()  # the tasks whose later children are canceled on arrival
        self.watched_handlers: set[str] = set()  # those with an `on_failure` task
        self.on_settled_handlers: set[str] = set()
        self.endings: dict[str, dict[str, dict[str, Any]]] = {kind: {} for kind in EndingKind}  # by ID, until handled
        self._latest_calls: dict[object, TaskRow] = {}  # by debounce group: the only task that can be replayed
        self.clock_offset = timedelta(0)
        self._advances: list[tuple[datetime, timedelta]] = []  # the real time and the length of each `advance`

    def now(self) -> datetime:
        return datetime.now(UTC) + self.clock_offset

    def advance(self, period: timedelta) -> None:
        self.clock_offset += period
        self._advances.append((datetime.now(UTC), period))

    def _time_since(self, real_time: datetime) -> timedelta:
        """Return the time that has passed on the store's clock since a moment on the real one."""
        skipped = (period for advanced_at, period in self._advances if advanced_at > real_time)
        return sum(skipped, max(datetime.now(UTC) - real_time, timedelta(0)))

    def add_queue(self, name: str, **settings: Any) -> QueueRow:
        for queue in self.queues.values():
            if queue.name == name and queue.deleted_at is not None:
                again = QueueRow(queue.queue_id, name, queue.created_at, self.now(), queue.revision + 1, **settings)
                self.queues[queue.queue_id] = again
                return again
            if queue.name == name:
                raise Refused("ALREADY_EXISTS", "the object already exists", field="name", queue_id=queue.queue_id)
        if is_id(name):
            raise invalid("name", limits.ID_AS_QUEUE_NAME)
        queue = QueueRow(secrets.token_hex(16), name, self.now(), self.now(), **settings)
        self.queues[queue.queue_id] = queue
        return queue

    def queue(self, queue_id: str) -> QueueRow:
        if queue_id not in self.queues:
            raise Refused("NOT_FOUND", "no such object", field="queue_id")
        return self.queues[queue_id]

    def require_not_deleted(self, queue_id: str) -> None:
        if self.queue(queue_id).deleted_at is not None:
            message = "the queue was deleted; create it again to use it"
            raise Refused("NOT_FOUND", message, field="queue_id", reason="was deleted", deleted=True)

    def delete_queue(self, queue_id: str) -> QueueRow:
        queue = self.queue(queue_id)
        self.run_maintenance()
        tasks = [task for task in self.tasks.values() if task.queue_id == queue_id]
        objections = []
        if any(task.state not in ENDS for task in tasks):
            objections.append("the queue has unfinished tasks")
        if any(map(self.is_dead, tasks)):
            objections.append("the queue has dead letters")
        if any(map(self.is_stopped, tasks)):
            objections.append("the queue has stopped workflows")
        if objections:
            raise Refused("FAILED_PRECONDITION", ". Also, ".join(objections), field="queue_id")
        if queue.deleted_at is None:
            queue.deleted_at = queue.updated_at = self.now()
            queue.revision += 1
        return queue

    def accept(
        self,
        operation: str,
        key: str,
        document: dict[str, Any],
        enqueued_at: datetime | None = None,
        *,
        from_acceptance: bool = False,
        place: int = 0,
        parent_id: str | None = None,
        position: Position | None = None,
        is_followed: bool = False,
        is_tombstone: bool = False,
    ) -> dict[str, Any]:
        """Accept a task, once for each operation and idempotency key, and return its receipt.

        `enqueued_at` is when the call entered an outbox, and `position` is its order there. A delay and a deadline
        count from `enqueued_at`, or with `from_acceptance` from now. With `is_followed`, a newer debounced call is on
        its way from there.

        The replay of a task that halts its sequence takes over its `place`, and neither a full queue nor a unique key
        stops it. `parent_id` is the parent of a replay's original.
        """
        queue = self.queue(document["queue_id"])
        submission = read_submission(document, self.policy)
        if (operation, key) in self.records:
            digest, receipt = self.records[operation, key]
            # When a workflow repeats a call, the key alone says which call it is, so its content may differ.
            if digest != digest_of(submission) and not is_workflow_key(key):
                raise _conflict(receipt, self._judge(operation, key, submission))
            return {**receipt, "deduplicated": True}
        self._submissions[operation, key] = submission
        self.require_not_deleted(queue.queue_id)
        parent = self._parent(document)
        # A replayed parent reuses the children of the task that it repeats.
        earlier_child = replays.earlier_child(self.tasks, self.records, parent, key)
        if parent is not None and earlier_child is not None and not replays.is_submitted_again(earlier_child, parent):
            return replays.receipt_for_repeat(earlier_child, document)

        resumes_sequence = bool(place)
        holder = None if resumes_sequence else self._holder(document)
        is_full = self._is_full(queue, parent_id=document.get("parent_task_id", parent_id))
        replaced = self._replaced_by(submission)
        in_outbox = timedelta(0) if enqueued_at is None or from_acceptance else self._time_since(enqueued_at)
        task = new_task(
            queue,
            document,
            submission,
            now=self.now(),
            parent=parent,
            replaced=replaced,
            in_outbox=in_outbox,
            is_followed=is_followed,
            default_priority=self.default_priority,
        )
        check_ancestors(self.tasks, task)

        has_expired = task.is_past_deadline(task.created_at)
        is_canceled = is_tombstone or (enqueued_at is not None and self._was_canceled_in_outbox(task, key, enqueued_at))
        is_canceled |= document.get("parent_task_id") in self.canceled_trees and not document.get("undo")
        if holder is not None and not is_canceled:  # The call joins the holder, and gets its original receipt.
            receipt = {**as_json(holder, Receipt), "revision": "1", "deduplicated": True}
            self.joined_calls.setdefault(holder.task_id, {})[reference_of(key)] = submission["tags"]
            self.records[operation, key] = digest_of(submission), receipt
            return receipt
        # A task that replaces another, or that ends at once, does not add to the queue's unfinished tasks.
        needs_room = replaced is None and not is_canceled and not has_expired and not resumes_sequence
        if is_full and needs_room:
            message = "queue unfinished task limit reached; retry later using the original identity"
            raise Refused("QUEUE_FULL", message, field="queue_id")

        self._insert(task, place)
        if earlier_child is not None:
            task.replayed_from, earlier_child.replayed_as = earlier_child.task_id, task.task_id
            self.move(earlier_child, earlier_child.state, "REPLAYED")
        receipt = {**as_json(task, Receipt), "deduplicated": False}
        if is_canceled:
            self.stop(task)
        elif replaced is None:
            self.positions[task.task_id] = position
        elif position is not None and position.precedes(self.positions[replaced.task_id]):
            self._supersede(task, replaced)  # A later call of its outbox has arrived first, and wins.
        else:
            self.positions[task.task_id] = position or self.positions[replaced.task_id]
            self._supersede(replaced, task)
        self._note_latest_call(task)
        self.records[operation, key] = digest_of(submission), receipt
        return receipt

    def _judge(self, operation: str, key: str, repeat: dict[str, Any]) -> dict[str, Any]:
        task = self.tasks.get(self.records[operation, key][1]["task_id"])
        # A server keeps no digest of a child's call, and so needs its payload.
        is_unknown = "parent_task_id" in repeat and (task is None or task.erased_at is not None)
        return {} if operation != "task.submit" or is_unknown else judge(self._submissions[operation, key], repeat)

    def _note_latest_call(self, task: TaskRow) -> None:
        group = debounce_group_of(task.document)
        if group is None or task.superseded_by is not None:
            return
        # A call that was canceled in the outbox does not take the place of a task that may need a replay.
        latest = self._latest_calls.get(group)
        if task.state is not TaskState.CANCELED or latest is None or latest.state is TaskState.SUCCEEDED:
            self._latest_calls[group] = task

    def _is_full(self, queue: QueueRow, *, parent_id: str | None) -> bool:
        unfinished = sum(task.state not in ENDS for task in self.tasks.values() if task.queue_id == queue.queue_id)
        unfinished -= waiting_for_ancestors(self.tasks, parent_id, queue.queue_id)
        return queue.max_unfinished is not None and unfinished >= queue.max_unfinished

    def _was_canceled_in_outbox(self, task: TaskRow, key: str, enqueued_at: datetime) -> bool:
        return any(covers(task, key, enqueued_at) for covers in self.standing_cancels)

    def _insert(self, task: TaskRow, place: int) -> None:
        if ordering.follows_stopping_task(self.tasks.values(), task):
            task.state = TaskState.SCHEDULED
        if task.sequence_key is not None:
            task.place = place or len(self.tasks) + 1
            if not place and task.sequence_key in heads(self.tasks):
                task.state = TaskState.SCHEDULED
                task.due_at_turn = task.available_at
                task.available_at = _NEVER
        self.tasks[task.task_id] = task
        self.add_event(task, EventType.ACCEPTED)

    def _supersede(self, replaced: TaskRow, task: TaskRow) -> None:
        replaced.superseded_by = task.task_id
        self.move(replaced, TaskState.CANCELED)
        self.events[-1]["data"] = {"superseded_by": task.task_id}

    def _holder(self, document: dict[str, Any], *, may_borrow: bool = False) -> TaskRow | None:
        """Return the task that holds the document's unique key.

        `may_borrow` is for a replay that resumes a halted sequence. It ignores the tasks that wait in a sequence, which
        may be waiting for this replay.
        """
        if "unique_key" in document:
            self.run_maintenance()
        return ordering.holder_of_key(self.tasks.values(), document, may_borrow=may_borrow)

    def _replaced_by(self, submission: dict[str, Any]) -> TaskRow | None:
        if submission["debounce"] is not None:
            self.run_maintenance()
        return ordering.replaced_by(self.tasks.values(), submission)

    def _parent(self, document: dict[str, Any]) -> TaskRow | None:
        # Only the parent's running attempt or an inquiry may submit children, unless their work has committed. In this
        # simulation, a task's fencing token is its number of attempts.
        if "parent_task_id" not in document:
            return None
        parent = self.tasks.get(document["parent_task_id"])
        if parent is not None and parent.attempts and document.get("committed"):
            return parent
        token = document.get("parent_fencing_token")
        may_publish = parent is not None and (parent.state is TaskState.RUNNING or parent.task_id in self.in_question)
        if parent is None or not may_publish or token != str(parent.attempts):
            raise Refused("FAILED_PRECONDITION", "the parent's token is not its current one", field="parent_task_id")
        return parent

    def task(self, task_id: str) -> TaskRow:
        self.run_maintenance()
        if task_id not in self.tasks:
            raise Refused("NOT_FOUND", "no such object")
        return self.tasks[task_id]

    def with_replays(self, task_id: str) -> list[TaskRow]:
        """Return a task and the chain of its replays. Cancels and signals reach the last one."""
        task = self.task(task_id)
        return [task, *(self.with_replays(task.replayed_as) if task.replayed_as else ())]

    def move(self, task: TaskRow, state: TaskState, event: str | None = None) -> None:
        had_ended = task.state in ENDS
        if task.state is TaskState.UNKNOWN and state is not TaskState.CANCELED:
            # `start` may have marked it as superseded, so that a retry cancels it. Any other end is its own outcome.
            task.superseded_by = None
        task.state = state
        can_be_reconciled = task.has_reconcile if task.open_step is None else task.step_reconcile is not None
        task.is_asked_about = state is TaskState.UNKNOWN and can_be_reconciled  # A worker will decide, not an operator.
        task.revision += 1
        task.updated_at = self.now()
        task.finished_at = (task.finished_at or task.updated_at) if state in ENDS else None
        if event == "RECONCILED":
            task.reconciled_at = task.finished_at
        self.add_event(task, event or state.value)
        if not had_ended:
            self.record_failure(task)

    def add_event(self, task: TaskRow, event: str) -> None:
        now = format_instant(self.now())
        own = {"cursor": f"{len(self.events) + 1:08}", "type": event, "created_at": now, "data": {}}
        self.events.append({**as_json(task, Event), **own})
        ending_id = f"{len(self.events):032x}"
        if task.document.get("handler_version") == celery_calls.VERSION:
            if task.state in ENDS or task.state is TaskState.UNKNOWN:
                self._record(EndingKind.CELERY, ending_id, task, event)
        elif event == "RECONCILED" and task.state in ENDS:
            self._record(EndingKind.SETTLEMENT, ending_id, task, event)

    def record_failure(self, task: TaskRow) -> None:
        has_failed = task.state in ENDS and task.state is not TaskState.SUCCEEDED and task.superseded_by is None
        if has_failed and task.document["handler"] in self.watched_handlers:
            self._record(EndingKind.FAILURE, task.task_id, task, None)

    def _record(self, kind: EndingKind, ending_id: str, task: TaskRow, event: str | None) -> None:
        of_task = {"task_id": task.task_id, "state": task.state.value, "revision": str(task.revision)}
        self.endings[kind][ending_id] = {
            "ending_id": ending_id,
            "event_type": event,
            "handler": task.document["handler"],
            **of_task,
        }

    def start(self, task: TaskRow) -> None:
        # An UNKNOWN task with the same debounce key must not run again after this one, so it is marked as superseded.
        ordering.pass_unknown_tasks(self.tasks.values(), task)
        self.begin_attempt(task)
        self.move(task, TaskState.RUNNING, "STARTED")

    def begin_attempt(self, task: TaskRow) -> None:
        task.attempts += 1
        attempt = {"attempt_id": secrets.token_hex(16), "attempt": task.attempts, "worker_name": "in-memory"}
        task.history.append({**attempt, "state": "RUNNING", "started_at": format_instant(self.now())})

    def end_attempt(self, task: TaskRow, state: str, error: dict[str, Any] | None = None) -> None:
        if task.history and task.history[-1]["state"] == "RUNNING":
            if state == "LOST":
                task.losses += 1
            ending = {"state": state, "finished_at": format_instant(self.now()), "error": error}
            task.history[-1] |= without_none(ending)

    def finish(self, task: TaskRow, report: Report) -> None:
        self.end_attempt(task, report.outcome, error_of(report))
        if report.hold is not None:
            length = timedelta(milliseconds=min(report.snooze_ms or 0, limits.HOLD_MS_MAX))
            self.queues[task.queue_id].hold(report.hold, task.fairness_key, self.now() + length)
        now = self.now()
        ruling = ruling_on_report(task, report, now)
        if ruling.event is EventType.WAITING:
            self._suspend(task, report)
            return
        task.error = error_of(report)
        task.has_undone = report.has_undone
        if ruling.state is TaskState.SUCCEEDED:
            task.result = decode(report.result or "null", numbers=Numbers.LITERAL)
        if ruling.error_code == STEP_UNKNOWN:
            task.error = _step_unknown(task.open_step, cause=task.error)
        if ruling.retry_at is None:
            self.move(task, ruling.state)
        else:
            self._retry(task, moment_of(ruling.retry_at) - now)

    def _suspend(self, task: TaskRow, report: Report) -> None:
        # A wait does not count against the task's attempts.
        now = self.now()
        wait = decode(report.wait or "{}")
        until = parse_instant(wait["until"]) if "until" in wait else _NEVER
        if report.snooze_ms is not None:
            until = now + timedelta(milliseconds=report.snooze_ms)
            task.history[-1]["snoozed_until"] = format_instant(until)
            if task.waits >= _IMMEDIATE_SNOOZES_MAX:
                until = max(until, now + timedelta(milliseconds=100))
        is_over = until <= now or self._is_wait_over(task, wait)
        task.available_at = now if is_over else until
        task.wait = None if is_over else wait
        task.max_attempts += 1
        task.waits += 1
        task.losses = 0
        task.error = error_of(report) or task.error
        event = "WAITING" if report.code is None else "RETRY_SCHEDULED"
        self.move(task, TaskState.READY if is_over else TaskState.SCHEDULED, event)

    def _retry(self, task: TaskRow, delay: timedelta) -> None:
        task.available_at = self.now() + delay
        if self.policy is Policy.STRICT and self.queues[task.queue_id].retry_priority == "LOWER":
            lowest, _highest = PRIORITY_RANGES[self.policy]
            task.priority = max(task.priority - 1, lowest)
        self.move(task, TaskState.SCHEDULED if delay else TaskState.READY, "RETRY_SCHEDULED")

    def lose_worker(self, task: TaskRow) -> None:
        ruling = ruling_on_loss(task, self.now())
        self.end_attempt(task, "LOST")
        task.error = _step_unknown(task.open_step) if ruling.error_code == STEP_UNKNOWN else None
        if ruling.retry_at is not None:
            task.error = _RETRIED_LOSS
            self._retry(task, timedelta(0))
            return
        if ruling.state is TaskState.FAILED:
            task.error = NO_RETRIES_LEFT
        self.move(task, ruling.state)

    def signal(self, key: str, task_id: str, name: str, payload: Any) -> TaskRow:
        # A signal is recorded as a step. A replay that starts over discards it, and its key may then send it again.
        step_limits.check_signal(name, payload)
        task = self.with_replays(task_id)[-1]
        step = signal_name(name)
        digest = canonical([task_id, name, payload])
        earlier_digest, sent = self.records.get(("task.signal", key), (None, {}))
        was_discarded = sent == {"task_id": task_id, "name": name} and step not in task.steps and task.state not in ENDS
        if earlier_digest is not None and not was_discarded:
            if earlier_digest != digest:
                raise Refused("IDEMPOTENCY_CONFLICT", _KEY_REUSED)
            return task
        if task.state in ENDS:
            raise Refused("FAILED_PRECONDITION", f"the task is {task.state}")
        if step in task.steps:
            raise Refused("ALREADY_EXISTS", "the task has already received this signal", field="name")
        step_limits.require_room_for_signal(task, name, payload)
        task.steps[step] = payload
        self.records["task.signal", key] = digest, {"task_id": task_id, "name": name}
        self.add_event(task, "SIGNALED")
        self.run_maintenance()
        return task

    def _is_wait_over(self, task: TaskRow, wait: dict[str, Any]) -> bool:
        if any(signal_name(name) in task.steps for name in wait.get("signals", ())):
            return True
        return "children" in wait and all(child.state in ENDS for child in self.children(task))

    def children(self, task: TaskRow) -> list[TaskRow]:
        return [child for child in self.tasks.values() if child.parent_task_id == task.task_id]

    def run_maintenance(self) -> None:
        now = self.now()
        for queue in self.queues.values():
            queue.drop_ended_holds(now)
        for task in self.tasks.values():
            if task.state in ordering.NOT_STARTED and task.is_past_deadline(now):
                self.move(task, TaskState.EXPIRED)
        wake_heads(self.tasks, now)
        for task in self.tasks.values():
            if task.state is not TaskState.SCHEDULED:
                continue
            if task.wait is not None and self._is_wait_over(task, task.wait):
                task.available_at = min(task.available_at, now)
            if task.available_at > now:
                continue
            if not task.attempts and ordering.follows_stopping_task(self.tasks.values(), task):
                # It stays SCHEDULED. Its waiting time in the queue counts only from the end of the stopping task.
                task.available_at = now
            else:
                task.state, task.wait = TaskState.READY, None
        # A sensitive task keeps its payload while its `on_failure` or `on_settled` task has yet to be enqueued.
        settlements = self.endings[EndingKind.SETTLEMENT].values()
        settled_ids = {ending["task_id"] for ending in settlements if ending["handler"] in self.on_settled_handlers}
        erase_unneeded(self.tasks, {*self.endings[EndingKind.FAILURE], *settled_ids}, now)

    def check_revision(self, task: TaskRow, revision: str) -> None:
        if revision != str(task.revision):
            message = "the object has changed since the given revision"
            raise Refused("REVISION_CONFLICT", message, field="revision", reason=message, current=str(task.revision))

    def cancel(self, task_id: str, revision: str) -> TaskRow:
        named, task = self.task(task_id), self.with_replays(task_id)[-1]
        if named is not task:
            self.check_revision(named, revision)
        if task.state is TaskState.CANCELED or (task.cancel_requested and task.state not in ENDS):
            return task
        if task.state in ENDS:
            raise Refused("FAILED_PRECONDITION", f"the task is {task.state}")
        self.check_revision(named, revision)
        self.stop(task)
        return task

    def stop(self, task: TaskRow) -> None:
        if task.state is TaskState.CANCELED or task.cancel_requested:
            return
        if task.state in (TaskState.RUNNING, TaskState.UNKNOWN):
            task.cancel_requested = True
            task.revision, task.updated_at = task.revision + 1, self.now()
            self.add_event(task, "CANCEL_REQUESTED")
        else:
            self.move(task, TaskState.CANCELED)

    def reconcile(self, task_id: str, document: dict[str, Any], *, is_automatic: bool = False) -> TaskRow:
        """Apply a decision about an UNKNOWN task. The decision is an operator's, or with `is_automatic` a worker's."""
        step_limits.check_decision(document)
        task = self.task(task_id)
        if task.state is not TaskState.UNKNOWN:
            raise Refused("FAILED_PRECONDITION", f"the task is {task.state}")
        self.check_revision(task, document["revision"])
        decision = document["decision"]
        if decision == "CONTINUE":  # The open step took effect. Record its result, and run the task again.
            step = document["step"]
            if step["name"] != task.open_step:
                raise Refused("FAILED_PRECONDITION", "the task has no open step with that name")
            task.steps[step["name"]] = step.get("result")
            task.has_lasting_step = True
            task.has_entered_result |= not is_automatic
        if decision in ("RETRY", "CONTINUE"):
            self._restart(task, is_automatic=is_automatic)
            return task
        task.result, task.error = document.get("result"), document.get("error")
        if decision == "FAILED" and task.error is None:
            task.error = {"code": "RECONCILED_AS_FAILED", "message": document["reason"]}
        self.move(task, TaskState(decision), "RECONCILED")
        return task

    def _restart(self, task: TaskRow, *, is_automatic: bool) -> None:
        """Queue an UNKNOWN task again. An operator's decision overrides the deadline, but not a cancel."""
        now = self.now()
        had_open_step = task.open_step is not None
        task.open_step = task.error = None
        stopped_state = TaskState.CANCELED if task.superseded_by else task.stopped_state(now)
        if stopped_state is not None and (is_automatic or stopped_state is TaskState.CANCELED):
            self.move(task, stopped_state, "RECONCILED")
            return
        task.available_at = now
        # An attempt that ended in an open step is not counted. In any case, the task needs one more attempt.
        task.max_attempts = task.max_attempts + 1 if had_open_step else max(task.max_attempts, task.attempts + 1)
        if task.is_past_deadline(now):
            task.deadline_at = None
        self.move(task, TaskState.READY, "RECONCILED")

    def dismiss(self, task_id: str, document: dict[str, Any]) -> TaskRow:
        task = self.task(task_id)
        if task.dismissed and task.replayed_as is None:
            return task
        if not (self.is_dead(task) or self.is_stopped(task)):
            raise Refused("FAILED_PRECONDITION", "the task is neither a dead letter nor a stopped workflow")
        self.check_revision(task, document["revision"])
        task.dismissed = True
        self.move(task, task.state, "DISMISSED")
        return task

    def is_dead(self, task: TaskRow) -> bool:
        return task.state is TaskState.FAILED and task.replayed_as is None and not task.dismissed

    def is_stopped(self, task: TaskRow) -> bool:
        """Whether a cancel has left the workflow's work half done, and nobody has dealt with that."""
        has_on_failure = task.document["handler"] in self.watched_handlers
        is_dealt_with = task.has_undone or has_on_failure or task.replayed_as or task.dismissed or task.superseded_by
        return task.state is TaskState.CANCELED and task.has_lasting_step and not is_dealt_with

    def replay(self, key: str, task_id: str, document: dict[str, Any]) -> dict[str, Any]:
        source = self.task(task_id)
        record = self.records.get(("task.replay", key))
        if record is None:
            _check_replayable(source)
            if self._latest_calls.get(debounce_group_of(source.document), source) is not source:
                raise Refused("FAILED_PRECONDITION", limits.NOT_LATEST_CALL, field="task_id")
        else:
            _digest, earlier_receipt = record
            if source.erased_at is not None and earlier_receipt["task_id"] == source.replayed_as:
                return {**earlier_receipt, "deduplicated": True}  # Without the payload, `accept` cannot compare it.
        with_steps = document.pop("steps", True)
        skips_calls = document.pop("skip_changed_calls", False)
        if skips_calls and not with_steps:
            message = f"skip_changed_calls {limits.SKIPPING_NEEDS_STEPS}"
            raise Refused("INVALID_ARGUMENT", message, field="skip_changed_calls")
        resubmission = resubmission_of(source)
        place = source.place if halts(source) else 0
        holder = self._holder(resubmission, may_borrow=bool(place))
        if record is None and holder is not None:
            detail = {"field": "unique_key", "reason": "is held by an unfinished task", "task_id": holder.task_id}
            raise Refused("FAILED_PRECONDITION", "an unfinished task has the same unique key", **detail)
        receipt = self.accept("task.replay", key, resubmission | document, place=place, parent_id=source.parent_task_id)
        if not receipt["deduplicated"]:
            self._link_replay(source, self.tasks[receipt["task_id"]], with_steps=with_steps, skips_calls=skips_calls)
        return receipt

    def _link_replay(self, source: TaskRow, replay: TaskRow, *, with_steps: bool, skips_calls: bool) -> None:
        replay.replayed_from = source.task_id
        replay.tags = source.tags
        source.replayed_as = replay.task_id
        if "debounce" in source.document:  # The replay has no wait, but a later call replaces it or waits for it.
            replay.document = {**replay.document, "debounce": source.document["debounce"]}
            self.positions[replay.task_id] = self.positions.get(source.task_id)
            self._note_latest_call(replay)
        if with_steps:
            replay.first_task_id = source.first_task_id or source.task_id  # the task that began its work
            replay.steps = replays.inherited_steps(self.tasks, self.records, source)
            replay.has_lasting_step = source.has_lasting_step
            replay.has_entered_result = source.has_entered_result
            if skips_calls or source.has_entered_result:
                replay.steps = replays.without_calls(replay.steps)
        parent = self.tasks.get(source.parent_task_id or "")
        if parent is not None and parent.state not in ENDS:
            replay.parent_task_id = parent.task_id
        self.move(source, source.state, "REPLAYED")


def _check_replayable(source: TaskRow) -> None:
    if source.state not in (TaskState.FAILED, TaskState.EXPIRED, TaskState.CANCELED):
        raise Refused("FAILED_PRECONDITION", f"the task is {source.state}")
    if source.replayed_as is not None:
        raise Refused("ALREADY_EXISTS", "it was replayed already", task_id=source.replayed_as)
    if source.erased_at is not None:
        raise Refused("FAILED_PRECONDITION", "the task's sensitive payload was erased", field="task_id")


def _conflict(receipt: dict[str, Any], verdict: dict[str, Any]) -> Refused:
    details = {"task_id": receipt["task_id"]}
    if verdict:
        details.update(verdict, queue_id=receipt["queue_id"], created_at=receipt["created_at"])
    return Refused("IDEMPOTENCY_CONFLICT", _KEY_REUSED, field="Idempotency-Key", **details)
