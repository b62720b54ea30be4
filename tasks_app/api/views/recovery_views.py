"""The view that tells workers of the last recovery from a backup."""

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.domain.recovery.detection import last_recovery_token
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, nullable, response_object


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
