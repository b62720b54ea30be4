"""The views through which workers learn of the endings that they follow up.

A watch request lists the recorded endings until a worker *confirms* that it has handled them. The routes under
`/v1/failures` do the same for one kind, whose endings have their tasks' IDs.
"""

from collections.abc import Iterator
from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components.common import (
    STATE,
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
from tasks_app.contract.endings import ENDINGS_MAX, FAILURES_MAX, HANDLERS_MAX, WATCH_PERIOD, EndingKind
from tasks_app.domain.core.ledger import watches
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, array_of, described, nullable, ref, response_object

_Handlers = Annotated[list[Name], count(0, HANDLERS_MAX)]
_ENDING: Final = response_object(
    ending_id=ref("Id"),
    task_id=ref("Id"),
    handler=STRING,
    state=STATE,
    revision=ref("Revision"),
    event_type=described(nullable(STRING), "The type of the event that caused it. Null for a `FAILURE`."),
)


class EndingWatch(Message):
    kind: Annotated[str, choice(EndingKind)]
    handlers: Omittable[_Handlers] = None
    skipped_handlers: Omittable[_Handlers] = None
    after: Omittable[Id] = None  # Only later endings are listed, so that a worker can leave some.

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
