"""The views through which workers learn of the failures of tasks that have `on_failure`.

A worker *watches* a handler to have Orbit record its failures. Each watch request renews that, and lists the recorded
failures until a worker *confirms* that it has handled them.
"""

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.domain.tasks.ledger import failure_watches
from tasks_app.errors import InvalidArgument
from tasks_app.limits import NAME_LENGTH_MAX
from tasks_app.shared.failures import FAILURES_MAX, HANDLERS_MAX, WATCH_PERIOD
from tasks_app.states import Action
from tasks_app.wire.json_fields import read_identity, read_string
from tasks_app.wire.json_schema import array_of, ref, response_object
from tasks_app.wire.printable import printable_fault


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
        nodes = fields.required_elements("handlers", at_most=HANDLERS_MAX)
        for node in nodes:
            if reason := printable_fault(read_string(node), length_max=NAME_LENGTH_MAX):
                raise InvalidArgument.field(node.path, reason)
        handlers = [read_string(node) for node in nodes]
        task_ids = failure_watches.watch(self.principal, handlers, after=fields.identity("after"))
        return self.respond({"task_ids": task_ids})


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
        failure_watches.confirm(self.principal, [read_identity(node) for node in nodes])
        return self.respond({})
