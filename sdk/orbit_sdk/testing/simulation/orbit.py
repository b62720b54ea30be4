"""An in-memory Orbit: the real client, with a transport backed by a `Store`.

Schedules can only be set and deleted by name, and operation intents are not supported.
"""

import re
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from orbit_sdk.app import App
from orbit_sdk.app.follow_ups import AppFollowUps
from orbit_sdk.app.schedules import app_schedules
from orbit_sdk.client.asynchronous import AsyncOrbitClient
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.encoding.wire import Request, Response, without_none
from orbit_sdk.errors import ConnectionLost, InvalidRequest
from orbit_sdk.models.batches import FROM_ACCEPTANCE_HEADER
from orbit_sdk.models.queues import Queue
from orbit_sdk.models.tasks import Task
from orbit_sdk.states import ENDS, BatchStatus, Policy, TaskState
from orbit_sdk.testing.simulation.attempts import LocalAttempt, offer_of
from orbit_sdk.testing.simulation.cancellations import (
    cancel_matching,
    cancel_one,
    cancel_tree,
    child_counts,
    enqueue_times,
)
from orbit_sdk.testing.simulation.dispatch import start_next, waiting_reason
from orbit_sdk.testing.simulation.endings import confirm_endings, watch_endings
from orbit_sdk.testing.simulation.inquiries import Doubt, LocalInquiries
from orbit_sdk.testing.simulation.ordering import halts, in_order
from orbit_sdk.testing.simulation.outbox import OutboxRows
from orbit_sdk.testing.simulation.plans import ScheduleClock, StoredPlans
from orbit_sdk.testing.simulation.queue_keys import check_key_limits, list_keys, set_key
from orbit_sdk.testing.simulation.replays import without_calls
from orbit_sdk.testing.simulation.rows import QueueRow, TaskRow, as_json
from orbit_sdk.testing.simulation.selections import UnknownTasks, run_matching_now, run_now
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import Refused, check_name, invalid
from orbit_sdk.testing.simulation.subscriptions import PollingClient, async_client
from orbit_sdk.worker.handling.flows import built_in_handler
from orbit_sdk.worker.handling.handlers import Handler, Handlers
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.worker import Worker
from orbit_sdk.worker.workflows.publishing import ChildPublisher

Json = dict[str, Any]

_BATCH_STOPPED = {"code": "BATCH_STOPPED", "message": "not tried in this request"}
_BEHIND_REFUSED = {"field": "sequence_key", "reason": "an earlier item of its sequence was refused"}
_EQUALITY_FILTERS = ("queue_id", "handler", "priority", "resource_key", "fairness_key", "parent_task_id")
_ID = re.compile("(?<=/)[0-9a-f]{32}")


@dataclass
class _Faults:
    """The failures that a test has requested, and that have not happened yet."""

    lost_answers: list[bool] = field(default_factory=list)  # for each, whether the request takes effect
    unknown_commits: list[bool] = field(default_factory=list)  # for each, whether the task is accepted
    garbled_answers: int = 0
    # The crashes, each as a step's name and a moment: "report" (before its result is recorded) or "after".
    deaths: list[tuple[str, str]] = field(default_factory=list)


class SimulatedOrbit(PollingClient):
    """A client with its own in-memory Orbit. `orbit_sdk.testing.InMemoryOrbit` is its public form."""

    def __init__(
        self,
        *,
        queues: Sequence[str] = (),
        policy: Policy | str = Policy.AGED,
        default_priority: int = 0,
        decimals: bool = False,
    ) -> None:
        self.store = Store(policy=Policy(policy), default_priority=default_priority)
        self.faults = _Faults()
        self._schedule_clock = ScheduleClock()
        self._plans = StoredPlans(self.store)
        known = {name: self.store.add_queue(name).queue_id for name in queues}
        credentials = Credentials("http://in-memory.invalid", "in-memory", queues=known, policy=Policy(policy))
        transport = _MemoryTransport(self.store, self.faults, self._plans)
        super().__init__(credentials=credentials, timeout=1.0, decimals=decimals, transport=transport)
        self._inquiries = LocalInquiries(self.store, self._numbers, self._new_publisher)

    def as_async(self) -> AsyncOrbitClient:
        """Return an async client for the same in-memory Orbit."""
        transport = _AsyncMemoryTransport(_MemoryTransport(self.store, self.faults, self._plans))
        return async_client(self, transport)

    def lose_next_answer(self, *, took_effect: bool = True) -> None:
        """Make the next request raise ConnectionLost. `took_effect` sets whether it is applied first."""
        self.faults.lost_answers.append(took_effect)

    def unknown_next_commit(self, *, took_effect: bool = True) -> None:
        """Make the commit of the next accepted item have an unknown outcome.

        A single submission gets a 503 response. In a batch, the item is UNKNOWN and the rest are NOT_ATTEMPTED.
        """
        self.faults.unknown_commits.append(took_effect)

    def garble_next_answer(self) -> None:
        """Apply the next request, but corrupt its response so that it raises UnverifiableResponse."""
        self.faults.garbled_answers += 1

    def become_unknown(self, task_id: str) -> None:
        if task_id not in self.store.tasks:
            task_id = self.get_task(task_id).task_id  # This resolves a reference, or raises NotFound.
        with self.store.lock:
            task = self.store.task(task_id)
            if not task.attempts:
                self.store.begin_attempt(task)
            self.store.end_attempt(task, "LOST")
            self.store.move(task, TaskState.UNKNOWN)

    def die_after(self, step: str) -> None:
        """Simulate a worker crash just after this step is next recorded as done."""
        self.faults.deaths.append((step, "after"))

    def die_before_report(self, step: str) -> None:
        """Simulate a worker crash after this step next runs, but before its result is recorded."""
        self.faults.deaths.append((step, "report"))

    def advance(self, seconds: float) -> None:
        with self.store.lock:
            start, length = self.store.now(), timedelta(seconds=seconds)
            self._schedule_clock.jump(start, length)  # `run_pending` fires this period's schedules.
            self.store.advance(length)
            self.store.run_maintenance()
            self._plans.fire(start, length)

    def run_pending(self, handlers: Worker | Handlers | App, *, limit: int | None = None) -> int:
        """Run the ready tasks that `handlers` can run, and return the number of attempts."""
        follow_ups = None
        if isinstance(handlers, App):
            self._schedule_clock.fire(self, partial(app_schedules, handlers))
            follow_ups = AppFollowUps(handlers, self)
            follow_ups.catch_up()
        registry = handlers if isinstance(handlers, Handlers) else handlers.handlers
        ran = 0
        asked: set[Doubt] = set()
        while limit is None or ran < limit:
            with self.store.lock:
                task = start_next(self.store, partial(_handler_of, handlers=registry))
            if task is not None and (handler := _handler_of(task, registry)) is not None:
                self._run(task, handler)
                ran += 1
            elif not (follow_ups and follow_ups.run_once()) and not self._inquiries.ask(registry, asked):
                break
        return ran

    def _new_publisher(self) -> ChildPublisher:
        # Django's immediate backend overrides this method and `_finish`.
        return ChildPublisher(self.credentials, client=self)

    def _run(self, task: TaskRow, handler: Handler) -> None:
        crash = next((crash for crash in self.faults.deaths if crash[0] not in task.steps), None)
        publisher = self._new_publisher()
        attempt = LocalAttempt(
            handler,
            offer_of(self.store, task),
            publisher=publisher,
            numbers=self._numbers,
            steps=task.steps,
            crash_at=crash,
            now=self.store.now,
            is_canceled=lambda: task.cancel_requested,
        )
        report = attempt.run()
        with self.store.lock:
            task.steps |= attempt.steps  # Signals are stored as steps, and some may have come meanwhile.
            task.open_step, task.step_reconcile = attempt.open_step, attempt.step_reconcile
            task.has_lasting_step |= attempt.has_lasting_step
            task.has_reconcile = handler.reconciler is not None and not handler.reconciler.atomic
            if attempt.progress:
                percent, message = attempt.progress[-1]
                task.progress = without_none({"percent": percent, "message": message})
            if attempt.has_crashed and crash is not None:
                self.faults.deaths.remove(crash)
                self.store.lose_worker(task)
            else:
                self._finish(task, report)

    def _finish(self, task: TaskRow, report: Report) -> None:
        self.store.finish(task, report)


def _handler_of(task: TaskRow, handlers: Handlers) -> Handler | None:
    name, version = task.document["handler"], task.document["handler_version"]
    # The built-in handler runs flows, and needs no registration.
    return built_in_handler(name, version) or handlers.get(name, version)


class _MemoryTransport:
    def __init__(self, store: Store, faults: _Faults, plans: StoredPlans) -> None:
        self._plans = plans
        self._store = store
        self._faults = faults

    def send(self, request: Request, *, timeout: float) -> Response:
        with self._store.lock:
            if self._faults.lost_answers:
                if self._faults.lost_answers.pop(0):  # it took effect
                    self._serve(request)
                raise ConnectionLost(f"no response to {request.method} {request.path}: simulated connection loss")
            status, members = self._serve(request)
            # The two outer objects of a response do not count against the limit on JSON nesting.
            body = encode({"request_id": secrets.token_hex(16), **members}, envelope_levels=2)
            if self._faults.garbled_answers:
                self._faults.garbled_answers -= 1
                body = body[: len(body) // 2]
            return Response(status, {"content-type": "application/json"}, body)

    def close(self) -> None:
        """There is nothing to close."""

    def _serve(self, request: Request) -> tuple[int, Json]:
        route = f"{request.method} {_ID.sub('{id}', request.path)}"
        requested_id = "".join(_ID.findall(request.path))
        row_id = self._resolve(requested_id) if request.path.startswith("/v1/tasks/") else requested_id
        try:
            if route == "POST /v1/queues":
                settings = decode(request.body or b"")
                check_key_limits(settings, prefix="key_")
                return 201, {"data": _queue(self._store.add_queue(**settings))}
            serve: Callable[[str, str, Request], dict[str, Any] | None]
            if request.path.startswith("/v1/queues"):
                serve = self._serve_queues
            elif request.path.startswith("/v1/plans"):
                serve = self._serve_plans
            elif route in ("POST /v1/outbox:deliver", "GET /v1/outbox:shared-tasks"):
                serve = OutboxRows(self._store, self._plans, self._submit, self._resolve).serve
            else:
                serve = self._serve_tasks
            data = serve(route, row_id, request)
            if data is None:
                raise InvalidRequest("", f"InMemoryOrbit does not support {request.method} {request.path}")
        except Refused as refusal:
            return refusal.status, {"error": refusal.error}
        if row_id != requested_id:  # The path had a reference. A server then says which task that stands for.
            data = {**data, "resolved": {"reference": requested_id, "task_id": row_id}}
        is_new = "receipt" in data and not data["receipt"]["deduplicated"]
        return 201 if is_new else 200, {"data": data}

    def _resolve(self, task_id: str) -> str:
        """Return the ID of the task that a reference stands for. Any other ID is returned as it is."""
        if task_id not in self._store.tasks:
            for (operation, key), (_, receipt) in self._store.records.items():
                if operation == "task.submit" and reference_of(key) == task_id:
                    return str(receipt["task_id"])
        return task_id

    def _serve_tasks(self, route: str, task_id: str, request: Request) -> Json | None:
        """Return None for an unsupported route, as all `_serve_` methods do."""
        store, query, key = self._store, dict(request.query), request.headers.get("Idempotency-Key", "")
        document = decode(request.body or b"{}", numbers=Numbers.LITERAL)
        match route:
            case "POST /v1/tasks":
                return self._accepted(key, self._submit(key, document))
            case "POST /v1/tasks:batch":
                return self._submit_batch(document["items"], request.headers)
            case "GET /v1/tasks":
                states = [value for name, value in request.query if name == "state"]
                return _page(self._find_tasks(query, states), query)
            case "POST /v1/tasks:cancel":
                document = decode(request.body or b"{}")
                filters = {name: str(value) for name, value in document.items()}
                matches = self._find_tasks(filters, document.get("states", ()))
                return cancel_matching(store, [store.task(task["task_id"]) for task in reversed(matches)], document)
            case "GET /v1/tasks/{id}":
                task = store.task(task_id)
                response = _task(task, waiting=waiting_reason(store, task))
                if query.get("reveal") == "true":
                    response["task"]["payload"] = task.document["payload"]
                return response
            case "GET /v1/tasks/{id}/steps":
                return _steps(store.task(task_id))
            case "GET /v1/tasks/{id}/attempts":
                return _page(store.task(task_id).history, query)
            case "GET /v1/tasks/{id}/events":
                task = store.task(task_id)
                return _page([event for event in store.events if event["task_id"] == task.task_id], query)
            case "POST /v1/tasks/{id}:cancel":
                return _task(cancel_one(store, store.task(task_id), document))
            case "POST /v1/tasks/{id}:cancel-tree":
                return _task(cancel_tree(store, store.task(task_id), document))
            case "GET /v1/tasks/{id}/child-counts":
                return {"counts": child_counts(store, store.task(task_id))}
            case "POST /v1/tasks/{id}:run-now":
                return _task(run_now(store, task_id, document["revision"]))
            case "POST /v1/tasks:run-now":
                matches = self._find_tasks(document, [TaskState.SCHEDULED])
                return run_matching_now(store, [store.tasks[task["task_id"]] for task in matches], document)
            case "POST /v1/tasks/{id}:reconcile":
                return _task(store.reconcile(task_id, document))
            case "POST /v1/tasks:reconcile":
                return UnknownTasks(store).reconcile(document)
            case "GET /v1/halted-sequences":
                return _page(self._halted_sequences(), query)
            case "GET /v1/workers":  # No worker connects to an in-memory Orbit.
                return _page([], query)
            case "GET /v1/unknown-tasks":
                return UnknownTasks(store).page(query)
            case "POST /v1/tasks/{id}:signal":
                store.signal(key, task_id, **document)
                return _task(store.task(task_id))
            case "POST /v1/tasks/{id}:dismiss":
                return _task(store.dismiss(task_id, document))
            case "POST /v1/tasks/{id}:replay":
                return self._accepted(key, store.replay(key, task_id, document))
            case "POST /v1/endings:watch":
                return watch_endings(store, document)
            case "POST /v1/endings:confirm":
                return confirm_endings(store, document)
            case "GET /v1/recovery":  # An in-memory Orbit is never restored from a backup.
                return {"restore_token": None}
            # A relay asks which sent entries it may delete, because their tasks are gone.
            case "POST /v1/outbox:release":
                return {"days": None, "keys": []}
            case "GET /v1/events":
                return _page_of_events(store.events, query)
        return None

    def _serve_queues(self, route: str, queue_id: str, request: Request) -> Json | None:
        store, document = self._store, decode(request.body or b"{}")
        if request.method in ("POST", "PATCH"):
            store.require_not_deleted(queue_id)
        for queue in store.queues.values():
            queue.drop_ended_holds(store.now())
        match route:
            case "GET /v1/queues":
                existing = [queue for queue in store.queues.values() if queue.deleted_at is None]
                return _page([as_json(queue, Queue) for queue in existing], dict(request.query))
            case "DELETE /v1/queues/{id}":
                return _queue(store.delete_queue(queue_id))
            case "GET /v1/queues/{id}":
                return _queue(store.queue(queue_id))
            case "GET /v1/queues/{id}/stats":
                states = [value for name, value in request.query if name == "state"]
                return {"stats": self._stats(store.queue(queue_id), states or list(TaskState))}
            case "GET /v1/queues/{id}/keys":
                return _page_of_keys(list_keys(store, store.queue(queue_id)), dict(request.query))
            case "POST /v1/queues/{id}/keys" | "PATCH /v1/queues/{id}/keys":
                return {"key": set_key(store, store.queue(queue_id), document)}
            case "PATCH /v1/queues/{id}":
                check_key_limits(document, prefix="key_")
                queue = store.queue(queue_id)
                if document["revision"] != (current := str(queue.revision)):
                    raise Refused("REVISION_CONFLICT", "the queue changed", field="revision", current=current)
                queue.__dict__.update(document, revision=queue.revision + 1)
                return _queue(queue)
            case "POST /v1/queues/{id}:lift-hold":
                queue = store.queue(queue_id)
                if "key" in document:
                    check_name(document["key"], "key")
                    queue.keys.holds.pop(document["key"], None)
                else:
                    queue.held_until = None
                return _queue(queue)
            case "POST /v1/queues/{id}:pause" | "POST /v1/queues/{id}:resume":
                queue = store.queue(queue_id)
                queue.paused = route.endswith(":pause")
                queue.pause_reason = document.get("reason", queue.pause_reason) if queue.paused else None
                return _queue(queue)
        return None

    def _serve_plans(self, route: str, _plan_id: str, request: Request) -> Json | None:
        body = request.body or b"{}"
        document = decode(body)
        match route:
            case "POST /v1/plans:set":
                task = decode(body, numbers=Numbers.LITERAL)["definition"]["task"]
                self._plans.set(document["name"], document["definition"]["schedule"], task)
                return {}
            case "POST /v1/plans:delete":
                return {"deleted": self._plans.delete(document["name"])}
        return None

    def _submit(self, key: str, document: Json, enqueued_at: datetime | None = None, **options: Any) -> Json:
        if self._faults.unknown_commits and self._is_new_key(key):
            takes_effect = self._faults.unknown_commits.pop(0)
            if takes_effect:
                self._store.accept("task.submit", key, document, enqueued_at, **options)
            raise Refused("UNAVAILABLE", "the outcome of the request is unknown")
        return self._store.accept("task.submit", key, document, enqueued_at, **options)

    def _is_new_key(self, key: str) -> bool:
        return ("task.submit", key) not in self._store.records

    def _accepted(self, key: str, receipt: Json) -> Json:
        return {**_task(self._store.tasks[receipt["task_id"]]), "receipt": receipt, "idempotency_key": key}

    def _submit_batch(self, items: list[Json], headers: Mapping[str, str]) -> Json:
        # If a limit refuses an item of a sequence, its later items are refused too, or they would overtake it.
        times = enqueue_times(headers)
        # These are the indexes of the items whose delay and deadline count from now, and not from their enqueue time.
        from_acceptance = headers.get(FROM_ACCEPTANCE_HEADER, "").split(",")
        results: list[Json] = []
        stopped = False
        refusals: dict[str, Json] = {}
        for index, item in enumerate(items):
            key = item["idempotency_key"]
            result: Json = {"status": "NOT_ATTEMPTED", "error": _BATCH_STOPPED}
            sequence_key = item["task"].get("sequence_key")
            if not stopped and sequence_key in refusals and self._is_new_key(key):
                result = {"status": "REJECTED", "error": refusals[sequence_key]}
            elif not stopped:
                try:
                    receipt = self._submit(
                        key, item["task"], times.get(index), from_acceptance=str(index) in from_acceptance
                    )
                    result = {"status": "ACCEPTED", "receipt": receipt}
                except Refused as refusal:
                    stopped = refusal.status == 503
                    if refusal.status == 429 and sequence_key is not None:
                        refusals[sequence_key] = {**refusal.error, "details": [_BEHIND_REFUSED]}
                    result = {"status": "UNKNOWN" if stopped else "REJECTED", "error": refusal.error}
            results.append({"index": index, "idempotency_key": key, **result})
        counts = Counter(result["status"] for result in results)
        return {"items": results, "summary": {status.lower(): counts[status] for status in BatchStatus}}

    def _find_tasks(self, filters: Mapping[str, str], states: Sequence[str]) -> list[Json]:
        """The newest task comes first, except with the filter `in_sequence`. Empty `states` match any state."""
        query = dict(filters)
        for name in ("handler", "resource_key", "fairness_key", "tag", "in_sequence"):
            check_name(query.get(name, "-"), name)
        if "parent_task_id" in query:
            query["parent_task_id"] = self._resolve(query["parent_task_id"])
        self._store.run_maintenance()
        tasks = list(reversed(self._store.tasks.values()))
        if "in_sequence" in query:
            if "parent_task_id" in query:
                raise invalid("in_sequence", "must not be given together with parent_task_id")
            tasks = in_order(self._store.tasks).get(query["in_sequence"], [])
        rows = [(task, as_json(task, Task)) for task in tasks]
        return [task_json for task, task_json in rows if self._matches(task, task_json, query, states)]

    def _matches(self, task: TaskRow, task_json: Json, query: Mapping[str, str], states: Sequence[str]) -> bool:
        for name in _EQUALITY_FILTERS:
            if name in query and (name not in task_json or query[name] != str(task_json[name])):
                return False
        if states and task.state not in states:
            return False
        if query.get("tag") not in (None, *task.tags):
            return False
        dead = "true" if self._store.is_dead(task) else "false"
        if query.get("dead") not in (None, dead):
            return False
        stopped = "true" if self._store.is_stopped(task) else "false"
        if query.get("stopped") not in (None, stopped):
            return False
        # Instants compare as text, and "9" sorts after all of them.
        created_at: str = task_json["created_at"]
        return query.get("created_from", "") <= created_at < query.get("created_to", "9")

    def _halted_sequences(self) -> list[Json]:
        self._store.run_maintenance()
        sequences: list[Json] = []
        for key, (first, *rest) in in_order(self._store.tasks).items():
            if halts(first):
                head = as_json(first, Task)
                sequences.append(
                    {"sequence_key": key, "halted_at": head["finished_at"], "waiting": len(rest), "head": head}
                )
        return sorted(sequences, key=lambda halt: halt["halted_at"])

    def _stats(self, queue: QueueRow, states: list[str]) -> Json:
        self._store.run_maintenance()
        tasks = [task for task in self._store.tasks.values() if task.queue_id == queue.queue_id]
        counts = Counter(task.state for task in tasks)
        now = self._store.now()
        waits_ms: dict[str, list[int]] = {}
        for task in tasks:
            if task.state in (TaskState.READY, TaskState.SCHEDULED):
                wait_ms = max(0, (now - task.available_at) // timedelta(milliseconds=1))
                waits_ms.setdefault(str(task.priority), []).append(wait_ms)
        return {
            "counts": {state: counts[state] for state in TaskState if state in states or state not in ENDS},
            "backlog_by_priority": {priority: len(waits) for priority, waits in waits_ms.items()},
            "oldest_waiting_ms_by_priority": {priority: max(waits) for priority, waits in waits_ms.items()},
            "running": counts[TaskState.RUNNING],
            "reserved": 0,
        }


def _task(task: TaskRow, *, waiting: Json | None = None) -> Json:
    return {"task": without_none({**as_json(task, Task), "progress": task.progress, "waiting": waiting})}


def _queue(queue: QueueRow) -> Json:
    return {"queue": as_json(queue, Queue)}


def _steps(task: TaskRow) -> Json:
    recorded = without_calls(task.steps)
    results = dict.fromkeys(recorded) if task.sensitive else recorded
    steps = [{"name": name, "state": "DONE", "result": result} for name, result in results.items()]
    if task.open_step is not None:
        steps.append({"name": task.open_step, "state": "OPEN"})
    return {"items": [{**step, "attempt": task.attempts} for step in steps], "next_cursor": None}


def _page(items: list[Json], query: Mapping[str, str]) -> Json:
    start = int(query.get("cursor", 0))
    end = start + int(query.get("limit", 50))
    return {"items": items[start:end], "next_cursor": str(end) if end < len(items) else None}


def _page_of_events(events: list[Json], query: Mapping[str, str]) -> Json:
    # Cursors are numbers with leading zeros, and are compared as text.
    # `after=-N` asks for the last N events. As text it sorts before every cursor, so all are returned.
    after = query.get("after", "")
    if after == "now":
        after = events[-1]["cursor"] if events else ""
    page = [event for event in events if event["cursor"] > after][: int(query.get("limit", 50))]
    return {"items": page, "next_cursor": page[-1]["cursor"] if page else after or "0"}


def _page_of_keys(keys: list[Json], query: Mapping[str, str]) -> Json:
    # The cursor is a key, because a caller's changes can remove keys from earlier pages.
    if "key" in query:
        check_name(query["key"], "key")
        keys = [key_json for key_json in keys if key_json["key"] == query["key"]]
    rest = [key_json for key_json in keys if key_json["key"] > query.get("cursor", "")]
    limit = int(query.get("limit", 50))
    return {"items": rest[:limit], "next_cursor": rest[limit - 1]["key"] if len(rest) > limit else None}


class _AsyncMemoryTransport:
    def __init__(self, transport: _MemoryTransport) -> None:
        self._transport = transport

    async def send(self, request: Request, *, timeout: float) -> Response:  # noqa: ASYNC109 (the client's interface)
        return self._transport.send(request, timeout=timeout)

    async def close(self) -> None:
        """There is nothing to close."""
