"""One interface to the server's code and to the in-memory Orbit: the SDK's client, and the actions of a worker."""

import json
import secrets
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

from django.db.models import F
from django.test import Client

from orbit_sdk import Credentials, Done, Fail, NotDone, OrbitClient, Worker
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.testing import InMemoryOrbit
from orbit_sdk.testing.simulation import store
from orbit_sdk.testing.simulation.dispatch import start_next
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.values import Offer
from tasks_app.domain.core.sweeps.sweeps import sweep_due
from tasks_app.domain.inquiries import answering, asking
from tasks_app.domain.workflows import children
from tasks_app.instants import format_rfc3339, to_datetime
from tasks_app.models import Inquiry
from tasks_app.rules.attempt_items import Answer, Declaration, ErrorReport, StartItem, StepEvent, Wait
from tasks_app.rules.inquiries import Reply, Respondent
from tasks_app.states import Finding
from tests.tasks_app import factories as f

QUEUE = "main"
PLAIN, RECONCILING = "plain", "reconciling"  # Only the second handler has a reconcile function.
RECONCILE_AFTER_SECONDS = 2


@dataclass
class Clock:
    now_us: int


class _DjangoTransport:
    def __init__(self, token: str) -> None:
        self._client = Client(headers={"Authorization": f"Bearer {token}"})

    def send(self, request: Request, *, timeout: float) -> Response:
        path, body = f"{request.path}?{urlencode(request.query)}", request.body or b""
        response = self._client.generic(request.method, path, body, "application/json", headers=request.headers)
        headers = {name.lower(): value for name, value in response.items()}
        return Response(response.status_code, headers, response.content)


class _Orbit:
    client: OrbitClient

    def set_queue(self, *, paused: bool, **settings: Any) -> None:
        """Returns no queue, because only the server counts a pause as a revision."""
        queue = self.client.pause_queue(QUEUE) if paused else self.client.resume_queue(QUEUE)
        self.client.update_queue(QUEUE, queue.revision, **settings)


class OnServer(_Orbit):
    def __init__(self, policy: str) -> None:
        self._tenant = tenant = f.make_tenant(policy=policy)
        self._offers: dict[str, Offer] = {}
        self._parents: set[str] = set()
        credentials = Credentials("http://orbit.invalid", tenant.token, queues={QUEUE: tenant.queue_id})
        self.client = OrbitClient(credentials=credentials, transport=_DjangoTransport(tenant.token))

    def maintain(self) -> None:
        if sweep_due().changed:
            sweep_due()  # A unique task may have waited for one that has just ended.
        for parent_id in self._parents:
            run_transaction(partial(children._wake, parent_id=parent_id))

    def start(self) -> str | None:
        session_id = secrets.token_hex(16)  # One session would not get two tasks that have lost a worker.
        for _ in range(2):  # The first claim may only lend a task its unique key.
            f.execute("UPDATE orbit_task SET visible_at = 1 WHERE visible_at IS NOT NULL")  # In memory, none is hidden.
            sweep_due()
            claim = f.claim(self._tenant, handlers=(PLAIN, RECONCILING), supports_steps=True, session_id=session_id)
            if offers := claim.offers:
                break
        if not offers:
            return None
        (offer,) = offers
        starter = f.starter(self._tenant, session_id=session_id, supports_steps=True, declarations=self._declared())
        assert attempts.move([StartItem(f.held(offer), starter)])[0].answer is Answer.STARTED
        self._offers[offer.task.task_id] = offer
        return offer.task.task_id

    def step(self, task_id: str, name: str, event: str) -> None:
        result = "1" if event == "DONE" else None
        assert f.step(self._offers[task_id], name, StepEvent(event), result).answer is Answer.RECORDED

    def finish(self, task_id: str, outcome: str, code: str | None = None, wait: Any = None, **more: Any) -> None:
        if wait is not None:
            more["wait"] = Wait(**wait)
            if "children" in wait:
                self._parents.add(task_id)
        finished = f.finish(self._offers[task_id], Report(outcome), error_code=code, error_message="no", **more)
        assert finished.answer is Answer.COMMITTED

    def lose(self, task_id: str) -> None:
        f.expire_lease(task_id)
        with patch("tasks_app.contract.retries.backoff_ms", return_value=0):  # A simulated crash is retried at once.
            sweep_due()

    def inquire(self, finding: str) -> None:
        # In memory, there is no backoff between questions, and no lease to wait for.
        Inquiry.objects.exclude(due_at=None).update(due_at=F("opened_at"), runs_until=F("opened_at"))
        worker = Respondent(self._tenant.credential_id, "worker", (self._tenant.queue_id,), self._declared())
        questions = list(iter(lambda: asking.take(worker), None))
        error = ErrorReport("REFUSED", "no") if finding == "FAILED" else None
        for question in sorted(questions, key=lambda question: question.about.task.task_id):
            answering.answer(worker, Reply(question.about.task.task_id, question.call, Finding(finding), "1", error))

    def events(self, task_id: str) -> list[tuple[str, str]]:
        """Leaves out the events of steps, which the in-memory Orbit does not record."""
        events = f.rows_of("orbit_event", "task_id = %s ORDER BY event_id", [task_id])
        return [(event.type, event.state) for event in events if not event.type.startswith("STEP_")]

    def _declared(self) -> dict[int, Declaration]:
        refs = f.order(self._tenant, handlers=[RECONCILING], supports_steps=True).claimant.handler_refs
        return dict.fromkeys(refs, Declaration(reconcile_after_ms=RECONCILE_AFTER_SECONDS * 1000))


class InMemory(_Orbit):
    """Splits `run_pending()` into its parts, so that other operations can happen while tasks run."""

    def __init__(self, policy: str, clock: Clock) -> None:
        self.client = InMemoryOrbit(queues=[QUEUE], policy=policy)
        self._store = self.client.store
        self._store.now = lambda: to_datetime(clock.now_us)

    def maintain(self) -> None:
        self._store.run_maintenance()

    def start(self) -> str | None:
        if (task := start_next(self._store, lambda task: True)) is None:
            return None
        task.has_reconcile = task.document["handler"] == RECONCILING
        return task.task_id

    def step(self, task_id: str, name: str, event: str) -> None:
        task = self._store.tasks[task_id]
        task.open_step = name if event == "BEGUN" else None
        if event == "DONE":
            task.steps[name] = 1

    def finish(self, task_id: str, outcome: str, wait: Any = None, **more: Any) -> None:
        if wait is not None:
            more["wait"] = json.dumps(wait | ({"until": format_rfc3339(wait["until"])} if "until" in wait else {}))
        self._store.finish(self._store.tasks[task_id], store.Report(outcome, message="no", **more))

    def lose(self, task_id: str) -> None:
        self._store.lose_worker(self._store.tasks[task_id])

    def inquire(self, finding: str) -> None:
        def reconcile(context: Any, payload: Any) -> Done | NotDone | None:
            if finding == "FAILED":
                raise Fail("REFUSED", "no")
            return {"DONE": Done(1), "NOT_DONE": NotDone(), "UNDECIDED": None}[finding]

        worker = Worker(credentials=self.client.credentials, queues=[QUEUE])
        register = worker.handler(RECONCILING, reconcile=reconcile, reconcile_after=RECONCILE_AFTER_SECONDS)
        register(lambda context, payload: None)
        self.client._inquiries.ask(worker.handlers, set())

    def events(self, task_id: str) -> list[tuple[str, str]]:
        return [(event["type"], event["state"]) for event in self._store.events if event["task_id"] == task_id]
