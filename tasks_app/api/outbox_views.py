"""The views through which a relay delivers cancels, and learns which sent outbox entries it can delete."""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.endpoints import Endpoint, reason_of
from tasks_app.api.openapi import Returns, operation
from tasks_app.domain.tasks.bulk_cancellation import cancel_for_relay
from tasks_app.domain.upkeep import short_history
from tasks_app.shared.outbox.commands import CANCELS_MAX
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.states import Action
from tasks_app.wire.json_fields import read_object, read_string
from tasks_app.wire.json_schema import INTEGER, STRING, array_of, described, nullable, ref, response_object

_RELEASE: Final = response_object(
    days=described(nullable(INTEGER), "How long succeeded tasks are kept. Null if they have no period of their own."),
    keys=array_of(STRING),
)
_CANCEL: Final = response_object(
    task_id=ref("Id"), refusal=described(nullable(STRING), "Why the task's state forbids the cancel, if it does.")
)


class OutboxCancel(Endpoint):
    @operation(
        "deliver_outbox_cancels",
        action=Action.TASKS_CANCEL,
        summary="Cancel tasks by ID, whatever their revisions",
        description="Flows, and tasks that are missing or out of scope, are left out. You can safely repeat it.",
        body="OutboxCancels",
        responses={200: Returns(response_object(items=array_of(_CANCEL)), "The tasks that were handled.")},
    )
    def post(self, request: Request) -> HttpResponse:
        nodes = self.fields().required_elements("tasks", at_least=1, at_most=CANCELS_MAX)
        tasks = [read_object(node, required=["task_id"], optional=["reason"]) for node in nodes]
        reasons = {task.required_identity("task_id"): reason_of(task) for task in tasks}
        refusals = cancel_for_relay(self.principal, reasons, self.actor)
        return self.respond({"items": [{"task_id": task_id, "refusal": why} for task_id, why in refusals.items()]})


class OutboxRelease(Endpoint):
    @operation(
        "release_outbox_keys",
        action=Action.TASKS_SUBMIT,
        summary="Release the idempotency keys of sent outbox entries",
        description="Of the keys that it returns, Orbit deletes those that the SDK generated. Never submit them again.",
        body="OutboxKeys",
        responses={200: Returns(_RELEASE, "The keys whose succeeded tasks have been deleted.")},
    )
    def post(self, request: Request) -> HttpResponse:
        keys = map(read_string, self.fields().required_elements("keys", at_most=KEYS_MAX))
        # No other key can exist, and MySQL refuses to compare one with the column.
        return self.respond(short_history.release(self.principal, [key for key in keys if key.isascii()])._asdict())
