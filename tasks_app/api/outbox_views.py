"""The view through which a relay learns which sent outbox entries it can delete."""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.endpoints import Endpoint
from tasks_app.api.openapi import Returns, operation
from tasks_app.domain.upkeep import short_history
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.states import Action
from tasks_app.wire.json_fields import read_string
from tasks_app.wire.json_schema import INTEGER, STRING, array_of, described, nullable, response_object

_RELEASE: Final = response_object(
    days=described(nullable(INTEGER), "How long succeeded tasks are kept. Null if they have no period of their own."),
    keys=array_of(STRING),
)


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
