"""The views through which workers learn of the endings that they follow up.

A watch request lists the recorded endings until a worker *confirms* that it has handled them. The routes under
`/v1/failures` do the same for one kind, whose endings have their tasks' IDs.
"""

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.domain.tasks.ledger import watches
from tasks_app.errors import InvalidArgument
from tasks_app.limits import NAME_LENGTH_MAX
from tasks_app.shared.endings import ENDINGS_MAX, FAILURES_MAX, HANDLERS_MAX, WATCH_PERIOD, EndingKind
from tasks_app.states import Action
from tasks_app.wire.json_fields import Fields, read_identity, read_string
from tasks_app.wire.json_schema import array_of, ref, response_object
from tasks_app.wire.printable import printable_fault


class EndingsWatch(Endpoint):
    @operation(
        "watch_endings",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="List the unconfirmed endings of one kind",
        description=f"With `FAILURE`, Orbit also records the handlers' failures for the next {WATCH_PERIOD.days} days.",
        body="EndingWatch",
        responses={200: Returns(response_object(items=array_of(ref("Ending"))), f"Up to {ENDINGS_MAX}.")},
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        if fields.required_string("kind") not in EndingKind.__members__:
            raise InvalidArgument.field("kind", f"must be one of {', '.join(EndingKind)}")
        kind = EndingKind(fields.required_string("kind"))
        is_celery = kind is EndingKind.CELERY
        for name in ("handlers", "after") if is_celery else ("skipped_handlers",):
            if name in fields:
                raise InvalidArgument.field(name, f"must be left out for the kind {kind}")
        handlers = _handlers(fields, "skipped_handlers" if is_celery else "handlers")
        endings = watches.watch(self.principal, kind, handlers, after=fields.identity("after"))
        return self.respond({"items": [{**one._asdict(), "revision": str(one.revision)} for one in endings]})


class EndingsConfirm(Endpoint):
    @operation(
        "confirm_endings",
        public=False,
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Confirm that endings have been handled",
        description="Endings that are not listed, or are out of scope, are ignored. You can safely repeat it.",
        body="EndingConfirmation",
        responses={200: Returns(response_object(), "The endings are no longer listed.")},
    )
    def post(self, request: Request) -> HttpResponse:
        nodes = self.fields().required_elements("ending_ids", at_least=1, at_most=ENDINGS_MAX)
        watches.confirm(self.principal, [read_identity(node) for node in nodes])
        return self.respond({})


class FailuresWatch(Endpoint):
    @operation(
        "watch_failures",
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Watch handlers, and list their unconfirmed failures",
        description=f"For the next {WATCH_PERIOD.days} days, Orbit records their failed, canceled and expired tasks.",
        body="FailureWatch",
        responses={200: Returns(response_object(task_ids=array_of(ref("Id"))), f"Up to {FAILURES_MAX}, oldest first.")},
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        handlers, after = _handlers(fields, "handlers"), fields.identity("after")
        failures = watches.watch(self.principal, EndingKind.FAILURE, handlers, after=after, limit=FAILURES_MAX)
        return self.respond({"task_ids": [failure.task_id for failure in failures]})


class FailuresConfirm(Endpoint):
    @operation(
        "confirm_failures",
        action=Action.TASKS_READ,
        further_actions=[Action.WORKERS_CONSUME],
        summary="Confirm that failures have been handled",
        description="Tasks that are not listed, or are out of scope, are ignored. You can safely repeat it.",
        body="FailureConfirmation",
        responses={200: Returns(response_object(), "The failures are no longer listed.")},
    )
    def post(self, request: Request) -> HttpResponse:
        nodes = self.fields().required_elements("task_ids", at_least=1, at_most=FAILURES_MAX)
        watches.confirm(self.principal, [read_identity(node) for node in nodes])
        return self.respond({})


def _handlers(fields: Fields, name: str) -> list[str]:
    nodes = fields.elements(name, at_most=HANDLERS_MAX) or []
    for node in nodes:
        if reason := printable_fault(read_string(node), length_max=NAME_LENGTH_MAX):
            raise InvalidArgument.field(node.path, reason)
    return [read_string(node) for node in nodes]
