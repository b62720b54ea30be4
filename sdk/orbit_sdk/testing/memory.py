"""An in-memory Orbit: the real client and its checks over a transport that ends in a dictionary.

It keeps what a client's code depends on: idempotency, conflicts, quotas, batch statuses, and answers that are lost or
unknown on demand. It has no plans and no operations, and its workers are `run_pending`.
"""

from __future__ import annotations

import re
import secrets
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from orbit_sdk import in_memory
from orbit_sdk.aclient import AsyncOrbitClient
from orbit_sdk.app import App
from orbit_sdk.client import OrbitClient
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConnectionLost, InvalidRequest
from orbit_sdk.jsoncodec import Numbers, decode, encode
from orbit_sdk.queue_names import make_missing_queues
from orbit_sdk.states import BatchStatus, Policy, TaskState
from orbit_sdk.testing.handlers import run_offer
from orbit_sdk.testing.store import Acceptance, QueueRow, Store, TaskRow, as_json
from orbit_sdk.testing.submissions import Refused
from orbit_sdk.wire import Request, Response
from orbit_sdk.worker.context import OfferedTask
from orbit_sdk.worker.flows import built_in_handler
from orbit_sdk.worker.handlers import Handler, Handlers
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.publishing import ChildPublisher
from orbit_sdk.worker.worker import Worker

_AGED_STEP = timedelta(seconds=30)
_OFFERED = {*OfferedTask.__annotations__, "available_at"}


@dataclass
class _Faults:
    """What is to go wrong next."""

    lost_answers: list[bool] = field(default_factory=list)
    unknown_commits: list[bool] = field(default_factory=list)
    garbled_answers: int = 0
    deaths: list[tuple[str, str]] = field(default_factory=list)


class InMemoryOrbit(OrbitClient):
    """A client of an Orbit that lives in this object.

    orbit = InMemoryOrbit(queues=["reports"])
    orbit.lose_next_answer()
    with pytest.raises(ConnectionLost):
        orbit.submit_task("k", task)
    assert orbit.submit_task("k", task).deduplicated
    """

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
        known = {name: self.store.add_queue(name).queue_id for name in queues}
        credentials = Credentials("http://in-memory.invalid", "in-memory", queues=known, policy=Policy(policy))
        transport = _MemoryTransport(self.store, self.faults)
        super().__init__(credentials=credentials, timeout=1.0, decimals=decimals, transport=transport)

    def as_async(self) -> AsyncOrbitClient:
        """A coroutine client of the same Orbit."""
        transport = _AsyncMemoryTransport(_MemoryTransport(self.store, self.faults))
        return AsyncOrbitClient.from_credentials(self.credentials, transport=transport)

    # -- What goes wrong on demand

    def lose_next_answer(self, *, took_effect: bool = True) -> None:
        """The next request ends in ConnectionLost; whether it was carried out is your choice, and not the caller's
        to know.
        """
        self.faults.lost_answers.append(took_effect)

    def unknown_next_commit(self, *, took_effect: bool = True) -> None:
        """The next item that is accepted cannot learn its commit's outcome.

        A single submit answers 503; in a batch the item is UNKNOWN and the rest NOT_ATTEMPTED.
        """
        self.faults.unknown_commits.append(took_effect)

    def garble_next_answer(self) -> None:
        """The next request is carried out, and its answer is no answer (UnverifiableResponse)."""
        self.faults.garbled_answers += 1

    def become_unknown(self, task_id: str) -> None:
        """A worker was lost in the middle of a task that is not safe to repeat."""
        with self.store.lock:
            task = self.store.task(task_id)
            task.attempts = max(1, task.attempts)
            self.store.move(task, TaskState.UNKNOWN, "UNKNOWN")

    def die_after(self, step: str) -> None:
        """The next worker that records this step as done dies right after it."""
        self.faults.deaths.append((step, "after"))

    def die_before_report(self, step: str) -> None:
        """The next worker that has done this step dies before it can say so."""
        self.faults.deaths.append((step, "report"))

    def advance(self, seconds: float) -> None:
        """Let time pass for delays, back-off and deadlines."""
        with self.store.lock:
            self.store.moved += timedelta(seconds=seconds)
            self.store.let_time_pass()

    # -- Running what is ready

    def run_pending(self, handlers: Worker | Handlers | App | None = None, *, limit: int | None = None) -> int:
        """Run what is ready and what it publishes, one after the other in the order of the policy, here and now.

        Without `handlers`: the tasks of this Django project, once its outbox has been sent. Tasks of handlers that are
        not there stay. Returns how many attempts ran.
        """
        if handlers is None:
            from orbit_sdk.contrib.django.in_tests import run_project

            return run_project(self, limit=limit)
        known = handlers if isinstance(handlers, Handlers) else handlers.handlers
        ran = 0
        while limit is None or ran < limit:
            with self.store.lock:
                self.store.let_time_pass()
                task = self._next_ready(known)
                if task is None:
                    break
                task.attempts += 1
                self.store.move(task, TaskState.RUNNING, "STARTED")
            self._run_one(task, known)
            ran += 1
        return ran

    def _next_ready(self, handlers: Handlers) -> TaskRow | None:
        ready = [
            task
            for task in self.store.tasks.values()
            if task.state is TaskState.READY
            and not self.store.queues[task.queue_id].paused
            and _handler_of(task, handlers) is not None
        ]
        return min(ready, key=self._place, default=None)

    def _place(self, task: TaskRow) -> tuple[Any, datetime, int]:
        aged = self.store.policy is Policy.AGED
        urgency = task.available_at - task.priority * _AGED_STEP if aged else -task.priority
        return urgency, task.available_at, task.number

    def _run_one(self, task: TaskRow, handlers: Handlers) -> None:
        handler = _handler_of(task, handlers)
        assert handler is not None  # noqa: S101 (`_next_ready` looked)
        offer = {name: value for name, value in as_json(task).items() if name in _OFFERED}
        offer |= {"payload": task.document["payload"], "attempt": task.attempts}
        death = next((death for death in self.faults.deaths if death[0] not in task.steps), None)
        context, report = run_offer(
            handler,
            offer,
            fencing_token=str(task.attempts),
            publisher=ChildPublisher(self.credentials, client=self),
            decimals=self._numbers is Numbers.DECIMAL,
            steps=task.steps,
            dies=death,
            now=self.store.now,
        )
        with self.store.lock:
            task.steps |= context.recorded  # signals may have come meanwhile
            task.open_step = context.open_step
            if context.has_died and death is not None:
                self.faults.deaths.remove(death)
                _lose(self.store, task)
            else:
                _finish(self.store, task, report)


def _handler_of(task: TaskRow, handlers: Handlers) -> Handler | None:
    document = task.document
    name, version = document["handler"], document["handler_version"]
    return built_in_handler(name, version) or handlers.get(name, version)


def _lose(store: Store, task: TaskRow) -> None:
    """The worker died: what was recorded stays, and an open step is a question for a person."""
    if task.open_step is not None:
        task.error = {"code": "STEP_UNKNOWN", "message": "a step had begun", "details": {"step": task.open_step}}
    if task.open_step is not None or task.retry["mode"] != "SAFE":
        store.move(task, TaskState.UNKNOWN, "UNKNOWN")
    elif task.attempts < task.max_attempts:
        store.move(task, TaskState.READY, "RETRY_SCHEDULED")
    else:
        task.error = {"code": "WORKER_LOST", "message": "the worker was lost and no attempt is left"}
        store.move(task, TaskState.FAILED, "FAILED")


def _finish(store: Store, task: TaskRow, report: Report) -> None:
    """The end of an attempt, by the table of docs/task-lifecycle.md."""
    if report.outcome == "SUCCEEDED":
        task.result = None if report.result is None else decode(report.result, numbers=Numbers.LITERAL)
        store.move(task, TaskState.SUCCEEDED, "SUCCEEDED")
        return
    if report.outcome == "WAITING":
        task.max_attempts += 1
        store.suspend(task, decode(report.wait or "{}"))
        return
    if report.outcome == "CANCELED":
        store.move(task, TaskState.CANCELED, "CANCELED")
        return
    task.error = {"code": report.code, "message": report.message}
    if report.details is not None:
        task.error["details"] = decode(report.details, numbers=Numbers.LITERAL)
    if report.outcome == "UNKNOWN" or task.open_step is not None:
        store.move(task, TaskState.UNKNOWN, "UNKNOWN")
        return
    retry = task.retry
    may_repeat = retry["mode"] == "SAFE" and report.retryable and task.attempts < task.max_attempts
    if not may_repeat or task.cancel_requested:
        store.move(task, TaskState.FAILED, "FAILED")
        return
    backoff = retry["initial_backoff_ms"] * retry["multiplier"] ** (task.attempts - 1)
    delay_ms = min(backoff, retry["max_backoff_ms"]) if report.retry_after_ms is None else report.retry_after_ms
    task.available_at = store.now() + timedelta(milliseconds=delay_ms)
    store.move(task, TaskState.SCHEDULED if delay_ms else TaskState.READY, "RETRY_SCHEDULED")


@contextmanager
def orbit_in_memory(*, policy: Policy | str = Policy.AGED) -> Iterator[InMemoryOrbit]:
    """While the `with` lasts, every App and every `TASKS` backend of this program uses this Orbit.

    Queues are made with their first task.
    """
    orbit = InMemoryOrbit(policy=policy)
    make_missing_queues(orbit)
    before, in_memory.orbit = in_memory.orbit, orbit
    try:
        yield orbit
    finally:
        in_memory.orbit = before


class _MemoryTransport:
    """Requests of the contract, answered from the store."""

    def __init__(self, store: Store, faults: _Faults) -> None:
        self._store = store
        self._faults = faults

    def send(self, request: Request, *, timeout: float) -> Response:
        with self._store.lock:
            lost = self._faults.lost_answers.pop(0) if self._faults.lost_answers else None
            if lost is False:
                raise ConnectionLost(f"no answer to {request.method} {request.path}: lost on demand")
            response = self._serve(request)
            if lost is True:
                raise ConnectionLost(f"no answer to {request.method} {request.path}: lost on demand")
            if self._faults.garbled_answers:
                self._faults.garbled_answers -= 1
                return Response(response.status, response.headers, response.body[: len(response.body) // 2])
            return response

    def close(self) -> None:
        """There is nothing to close."""

    def _serve(self, request: Request) -> Response:
        document = decode(request.body, numbers=Numbers.LITERAL) if request.body else {}
        try:
            status, data = _rendered(self._route(request, document))
            return _response(status, {"data": data})
        except Refused as refusal:
            return _response(refusal.status, {"error": refusal.as_json()})

    def _route(self, request: Request, document: dict[str, Any]) -> Any:
        for method, pattern, serve in _ROUTES:
            found = re.fullmatch(pattern, request.path)
            if found is not None and request.method == method:
                return serve(self, request, document, *found.groups())
        raise InvalidRequest("", f"InMemoryOrbit does not know {request.method} {request.path}")

    def _accept(self, key: str, document: dict[str, Any]) -> Acceptance:
        """Raises Refused with UNAVAILABLE where the commit's outcome is not to be learned."""
        known = ("task.submit", key) in self._store.records
        if not known and self._faults.unknown_commits:
            if self._faults.unknown_commits.pop(0):
                self._store.accept("task.submit", key, document)
            raise Refused("UNAVAILABLE", 503, "the outcome could not be learned")
        return self._store.accept("task.submit", key, document)

    # -- Routes

    def submit(self, request: Request, document: dict[str, Any]) -> Acceptance:
        return self._accept(request.headers["Idempotency-Key"], document)

    def submit_batch(self, request: Request, document: dict[str, Any]) -> dict[str, Any]:
        results: list[dict[str, Any]] = []
        stopped = False
        for index, item in enumerate(document["items"]):
            named = {"index": index, "idempotency_key": item["idempotency_key"]}
            if stopped:
                error = {"code": "BATCH_STOPPED", "message": "not tried in this request"}
                results.append({**named, "status": "NOT_ATTEMPTED", "error": error})
                continue
            try:
                accepted = self._accept(item["idempotency_key"], item["task"])
                results.append({**named, "status": "ACCEPTED", "receipt": accepted.receipt})
            except Refused as refusal:
                stopped = refusal.code == "UNAVAILABLE"
                status = "UNKNOWN" if stopped else "REJECTED"
                results.append({**named, "status": status, "error": refusal.as_json()})
        counts = Counter(result["status"] for result in results)
        return {"items": results, "summary": {status.lower(): counts[status] for status in BatchStatus}}

    def list_tasks(self, request: Request, document: dict[str, Any]) -> dict[str, Any]:
        wanted = dict(request.query)
        states = [value for name, value in request.query if name == "state"]
        same = ("queue_id", "handler", "priority", "resource_key", "parent_task_id")
        self._store.let_time_pass()
        rows = [(task, as_json(task)) for task in reversed(self._store.tasks.values())]
        tasks = [
            seen
            for task, seen in rows
            if all(wanted.get(name) in (None, str(seen.get(name))) for name in same)
            and (not states or task.state in states)
            and wanted.get("dead") in (None, "true" if self._store.is_dead(task) else "false")
            and wanted.get("created_from", "") <= seen["created_at"] < wanted.get("created_to", "9")
        ]
        return _page(tasks, wanted)

    def cancel(self, request: Request, document: dict[str, Any], task_id: str) -> TaskRow:
        task = self._store.cancel(task_id, document["revision"])
        if document.get("children"):
            self._store.cancel_children(task)
        return task

    def signal(self, request: Request, document: dict[str, Any], task_id: str) -> TaskRow:
        return self._store.signal(request.headers["Idempotency-Key"], task_id, **document)

    def replay(self, request: Request, document: dict[str, Any], task_id: str) -> Acceptance:
        return self._store.replay(request.headers["Idempotency-Key"], task_id, document)

    def steps(self, request: Request, document: dict[str, Any], task_id: str) -> dict[str, Any]:
        task = self._store.task(task_id)
        named = [{"name": name, "state": "DONE", "result": result} for name, result in task.steps.items()]
        if task.open_step is not None:
            named.append({"name": task.open_step, "state": "OPEN"})
        return {"items": [{**step, "attempt": task.attempts} for step in named]}

    def task_events(self, request: Request, document: dict[str, Any], task_id: str) -> dict[str, Any]:
        self._store.task(task_id)
        return _page([event for event in self._store.events if event["task_id"] == task_id], dict(request.query))

    def feed(self, request: Request, document: dict[str, Any]) -> dict[str, Any]:
        wanted = dict(request.query)
        after, limit = wanted.get("after", ""), int(wanted.get("limit", 50))
        events = [event for event in self._store.events if event["cursor"] > after][:limit]
        return {"items": events, "next_cursor": events[-1]["cursor"] if events else after or "0"}

    def create_queue(self, request: Request, document: dict[str, Any]) -> tuple[int, Any]:
        return 201, {"queue": as_json(self._store.add_queue(**decode(request.body or b"")))}

    def list_queues(self, request: Request, document: dict[str, Any]) -> dict[str, Any]:
        return _page([as_json(queue) for queue in self._store.queues.values()], dict(request.query))

    def patch_queue(self, request: Request, document: dict[str, Any], queue_id: str) -> QueueRow:
        queue, changes = self._store.queue(queue_id), decode(request.body or b"")
        if changes.pop("revision") != str(queue.revision):
            raise Refused("REVISION_CONFLICT", 409, "the queue changed", field="revision", current=str(queue.revision))
        queue.__dict__.update(changes, revision=queue.revision + 1)
        return queue

    def pause_queue(self, request: Request, document: dict[str, Any], queue_id: str) -> QueueRow:
        queue = self._store.queue(queue_id)
        queue.paused, queue.pause_reason = request.path.endswith(":pause"), document.get("reason")
        return queue

    def stats(self, request: Request, document: dict[str, Any], queue_id: str) -> dict[str, Any]:
        self._store.queue(queue_id)
        self._store.let_time_pass()
        tasks = [task for task in self._store.tasks.values() if task.queue_id == queue_id]
        counts = Counter(task.state for task in tasks)
        now = self._store.now()
        tiers: dict[str, list[timedelta]] = {}
        for task in tasks:
            if task.state in (TaskState.READY, TaskState.SCHEDULED):
                tiers.setdefault(str(task.priority), []).append(max(timedelta(0), now - task.available_at))
        stats = {
            "counts": {state: counts[state] for state in TaskState},
            "backlog_by_priority": {priority: len(waits) for priority, waits in tiers.items()},
            "oldest_waiting_ms_by_priority": {
                priority: max(waits) // timedelta(milliseconds=1) for priority, waits in tiers.items()
            },
            "running": counts[TaskState.RUNNING],
            "reserved": 0,
        }
        return {"stats": stats}


def _rendered(answer: Any) -> tuple[int, Any]:
    """Status and data."""
    if isinstance(answer, TaskRow | QueueRow):
        return 200, {"task" if isinstance(answer, TaskRow) else "queue": as_json(answer)}
    if isinstance(answer, Acceptance):
        return (201 if answer.is_new else 200), {"task": as_json(answer.task), "receipt": answer.receipt}
    return answer if isinstance(answer, tuple) else (200, answer)


def _page(items: Sequence[Any], wanted: Mapping[str, str]) -> dict[str, Any]:
    start, limit = int(wanted.get("cursor", 0)), int(wanted.get("limit", 50))
    end = start + limit
    return {"items": list(items[start:end]), "next_cursor": str(end) if end < len(items) else None}


def _response(status: int, body: Mapping[str, Any]) -> Response:
    envelope = encode({"request_id": secrets.token_hex(16), **body})
    return Response(status, {"content-type": "application/json"}, envelope)


_ID = "([0-9a-f]{32})"
_ROUTES: list[tuple[str, str, Any]] = [
    ("POST", "/v1/tasks", _MemoryTransport.submit),
    ("POST", "/v1/tasks:batch", _MemoryTransport.submit_batch),
    ("GET", "/v1/tasks", _MemoryTransport.list_tasks),
    ("GET", f"/v1/tasks/{_ID}", lambda self, request, document, task_id: self._store.task(task_id)),
    ("GET", f"/v1/tasks/{_ID}/events", _MemoryTransport.task_events),
    ("GET", f"/v1/tasks/{_ID}/steps", _MemoryTransport.steps),
    ("POST", f"/v1/tasks/{_ID}:cancel", _MemoryTransport.cancel),
    ("POST", f"/v1/tasks/{_ID}:reconcile", lambda self, _, document, task_id: self._store.reconcile(task_id, document)),
    ("POST", f"/v1/tasks/{_ID}:signal", _MemoryTransport.signal),
    ("POST", f"/v1/tasks/{_ID}:dismiss", lambda self, _, document, task_id: self._store.dismiss(task_id, document)),
    ("POST", f"/v1/tasks/{_ID}:replay", _MemoryTransport.replay),
    ("GET", "/v1/events", _MemoryTransport.feed),
    ("POST", "/v1/queues", _MemoryTransport.create_queue),
    ("GET", "/v1/queues", _MemoryTransport.list_queues),
    ("GET", f"/v1/queues/{_ID}", lambda self, request, document, queue_id: self._store.queue(queue_id)),
    ("PATCH", f"/v1/queues/{_ID}", _MemoryTransport.patch_queue),
    ("POST", f"/v1/queues/{_ID}:(?:pause|resume)", _MemoryTransport.pause_queue),
    ("GET", f"/v1/queues/{_ID}/stats", _MemoryTransport.stats),
]


class _AsyncMemoryTransport:
    """The same for coroutines: nothing here waits for anything."""

    def __init__(self, transport: _MemoryTransport) -> None:
        self._transport = transport

    async def send(self, request: Request, *, timeout: float) -> Response:  # noqa: ASYNC109 (the client's interface)
        return self._transport.send(request, timeout=timeout)

    async def close(self) -> None:
        """There is nothing to close."""
