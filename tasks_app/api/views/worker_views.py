"""The views that workers poll: for waiting work, endings to follow up, alerts to send and the last recovery.

A worker *postpones* a task that it cannot start yet, for example to keep a rate limit, and may later ask Orbit to
*advance* it. The lists of queues and handlers in these requests are limited as in a worker's `hello` message.

A watch request lists the recorded endings until a worker *confirms* that it has handled them. The routes under
`/v1/failures` do the same for the kind FAILURE, where an ending's ID is that of its task.

A worker first *claims* an alert, so that no other worker sends it too. It then sends the alert, and *confirms* that.
"""

from collections.abc import Iterator
from dataclasses import asdict
from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import CURSOR, LIMIT, Returns, operation
from tasks_app.api.description.schema_components import (
    STATE,
    Empty,
    Timestamp,
    instant_of,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.contract.declarations import (
    Fault,
    Id,
    Message,
    Name,
    Omittable,
    choice,
    count,
)
from tasks_app.contract.limits import ENDINGS_MAX, FAILURES_MAX, HANDLERS_MAX, WATCH_PERIOD, EndingKind
from tasks_app.contract.task_fields import Delay
from tasks_app.domain.alerts import channels
from tasks_app.domain.alerts.channels import CLAIM_SECONDS
from tasks_app.domain.alerts.problems import Kind
from tasks_app.domain.controls import run_now
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.queries import due_work
from tasks_app.domain.recovery.period import last_recovery_token
from tasks_app.states import Action
from tasks_app.wire.json_schema import (
    STRING,
    array_of,
    described,
    integer,
    nullable,
    one_of,
    page,
    ref,
    response_object,
)

_DUE: Final = response_object(due=one_of([kind.value for kind in due_work.Due]))
_QUEUE_HANDLERS: Final = response_object(
    queue_id=ref("Id"), handlers=array_of(response_object(handler=STRING, handler_version=STRING))
)
_QueueIds = Annotated[list[Id], count(0, limits.HELLO_QUEUES_MAX)]

_Handlers = Annotated[list[Name], count(0, HANDLERS_MAX)]
_ENDING: Final = response_object(
    ending_id=ref("Id"),
    task_id=ref("Id"),
    handler=STRING,
    state=STATE,
    revision=ref("Revision"),
    event_type=described(nullable(STRING), "The type of the event that caused it. Null for a `FAILURE`."),
)

_ALERT: Final = response_object(
    alert_id=ref("Id"),
    subject=STRING,
    text=STRING,
    link=described(STRING, "A page of the admin site. Only its path, unless the server has `ORBIT_SITE_URL`."),
)


class HandlerVersion(Message):
    handler: Name
    handler_version: Name


class DueWorkRequest(Message):
    worker_name: Name
    queue_ids: _QueueIds
    handlers: Annotated[list[HandlerVersion], count(0, limits.HELLO_HANDLERS_MAX)]
    resource_keys: bool = True  # whether the worker accepts tasks with a resource key


class AdvanceRequest(Message):
    queue_ids: _QueueIds
    handler: Name
    delay_ms: Delay = 0  # until the first task is due
    interval_ms: Delay = 0  # between two tasks


class TasksDue(Endpoint):
    @operation(
        "find_due_work",
        public=False,
        action=Action.WORKERS_CONSUME,
        summary="Find out whether any work is left for a worker",
        description="Future tasks, paused tasks and those that other workers run do not count. It changes nothing.",
        body=DueWorkRequest,
        responses={200: Returns(_DUE, "The first kind of work that is left.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(DueWorkRequest)
        handlers = [(one.handler, one.handler_version) for one in body.handlers]
        due = due_work.find(
            self.principal, body.worker_name, body.queue_ids, handlers, resource_keys=body.resource_keys
        )
        return self.respond({"due": due.value})


class TasksAdvance(Endpoint):
    @operation(
        "advance_postponed_tasks",
        public=False,
        action=Action.WORKERS_CONSUME,
        summary="Shorten the waits of tasks that workers have postponed",
        description="It fills the next 15 seconds with up to 500 tasks, and never extends a wait. You can repeat it.",
        body=AdvanceRequest,
        responses={200: Returns(response_object(advanced=integer(0)), "The number of shortened waits.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(AdvanceRequest)
        advanced = run_now.advance_postponed(
            self.principal, body.queue_ids, body.handler, delay_ms=body.delay_ms, interval_ms=body.interval_ms
        )
        return self.respond({"advanced": advanced})


class ReadyHandlers(Endpoint):
    @operation(
        "list_ready_handlers",
        public=False,
        action=Action.TASKS_READ,
        summary="List the handlers that have READY tasks, by queue",
        description="Tasks count even if a pause or a limit holds them back.",
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(_QUEUE_HANDLERS), "A page of queues.")},
    )
    def get(self, request: Request) -> HttpResponse:
        return self.respond_with_page(
            ["ready-handlers", self.principal.namespace_id],
            lambda limit, after: due_work.page_of_ready_handlers(self.principal, limit=limit, after=after),
            lambda queue: {
                "queue_id": queue.queue_id,
                "handlers": [{"handler": name, "handler_version": version} for name, version in queue.handlers],
            },
        )


class EndingWatch(Message):
    kind: Annotated[str, choice(EndingKind)]
    handlers: Omittable[_Handlers] = None  # those whose endings to list; not for the kind CELERY
    skipped_handlers: Omittable[_Handlers] = None  # for the kind CELERY, which lists the endings of all others
    # Only later endings are listed, so that a worker can get past those that it cannot handle yet.
    after: Omittable[Id] = None

    def conflicts(self) -> Iterator[Fault]:
        for name in ("handlers", "after") if self.kind == EndingKind.CELERY else ("skipped_handlers",):
            if getattr(self, name) is not None:
                yield Fault(name, f"must be left out for the kind {self.kind}")


class EndingConfirmation(Message):
    ending_ids: Annotated[list[Id], count(1, ENDINGS_MAX)]


class FailureWatch(Message):
    handlers: _Handlers
    after: Omittable[Id] = None


class FailureConfirmation(Message):
    task_ids: Annotated[list[Id], count(1, FAILURES_MAX)]


class EndingsWatch(Endpoint):
    @operation(
        "watch_endings",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="List the unconfirmed endings of one kind",
        description=f"With `FAILURE`, Orbit also records the handlers' failures for the next {WATCH_PERIOD.days} days.",
        body=EndingWatch,
        responses={200: Returns(response_object(items=array_of(_ENDING)), f"Up to {ENDINGS_MAX}.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(EndingWatch)
        handlers = body.handlers or body.skipped_handlers or []
        endings = watches.watch(self.principal, EndingKind(body.kind), handlers, after=body.after)
        return self.respond({"items": [{**one._asdict(), "revision": str(one.revision)} for one in endings]})


class EndingsConfirm(Endpoint):
    @operation(
        "confirm_endings",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Confirm that endings have been handled",
        description="Endings that are not listed, or are out of scope, are ignored. You can safely repeat it.",
        body=EndingConfirmation,
        responses={200: Returns(response_object(), "The endings are no longer listed.")},
    )
    def post(self, request: Request) -> HttpResponse:
        watches.confirm(self.principal, self.body(EndingConfirmation).ending_ids)
        return self.respond({})


class FailuresWatch(Endpoint):
    @operation(
        "watch_failures",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Watch handlers, and list their unconfirmed failures",
        description=f"For the next {WATCH_PERIOD.days} days, Orbit records their failed, canceled and expired tasks.",
        body=FailureWatch,
        responses={200: Returns(response_object(task_ids=array_of(ref("Id"))), f"Up to {FAILURES_MAX}, oldest first.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(FailureWatch)
        failures = watches.watch(
            self.principal, EndingKind.FAILURE, body.handlers, after=body.after, limit=FAILURES_MAX
        )
        return self.respond({"task_ids": [failure.task_id for failure in failures]})


class FailuresConfirm(Endpoint):
    @operation(
        "confirm_failures",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Confirm that failures have been handled",
        description="Tasks that are not listed, or are out of scope, are ignored. You can safely repeat it.",
        body=FailureConfirmation,
        responses={200: Returns(response_object(), "The failures are no longer listed.")},
    )
    def post(self, request: Request) -> HttpResponse:
        watches.confirm(self.principal, self.body(FailureConfirmation).task_ids)
        return self.respond({})


class AlertClaim(Message):
    kind: Annotated[str, choice(channels.WORKER_KINDS)] = Kind.INCIDENTS.value
    latest_at: Omittable[Timestamp] = None  # for REFUSALS: when Orbit last refused an entry of the worker's outbox


class AlertsClaim(Endpoint):
    @operation(
        "claim_alerts",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],  # A credential that only reads must not be able to silence alerts.
        summary="Claim the next alert",
        description=f"Send the alert and confirm it. Otherwise it can be claimed again after {CLAIM_SECONDS} seconds.",
        optional_body=AlertClaim,
        responses={200: Returns(response_object(items=array_of(_ALERT)), "One alert, or none.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(AlertClaim)
        claimed = channels.claim_for_worker(self.principal, body.kind, instant_of(body.latest_at))
        if claimed is None:
            return self.respond({"items": []})
        alert_id, summary = claimed
        return self.respond({"items": [{"alert_id": alert_id, **asdict(summary)}]})


class AlertConfirm(Endpoint):
    @operation(
        "confirm_alert",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Confirm that an alert was sent",
        description="You can safely repeat this request. It has no effect if the alert has been claimed again.",
        optional_body=Empty,
        responses={200: Returns(response_object(alert_id=ref("Id")), "The claim has ended.")},
    )
    def post(self, request: Request, alert_id: str) -> HttpResponse:
        self.body(Empty)
        channels.confirm_for_worker(self.principal, alert_id)
        return self.respond({"alert_id": alert_id})


class Recovery(Endpoint):
    @operation(
        "get_recovery",
        public=False,
        action=Action.TASKS_READ,
        summary="Get the token of the last recovery from a backup",
        description="The token is the time of the recovery, in microseconds since the epoch.",
        responses={200: Returns(response_object(restore_token=nullable(STRING)), "Null if there has been none.")},
    )
    def get(self, request: Request) -> HttpResponse:
        token = last_recovery_token()
        return self.respond({"restore_token": None if token is None else str(token)})
