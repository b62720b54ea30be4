"""The views of `/v1/alerts`, through which a worker sends the alerts of its namespace.

A worker first *claims* an alert, so that no other worker sends it too. It then sends the alert, and *confirms* that.
"""

from dataclasses import asdict
from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components.common import (
    Empty,
    Timestamp,
    instant_of,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.contract.declarations import (
    Message,
    Omittable,
    choice,
)
from tasks_app.domain.alerts import relaying
from tasks_app.domain.alerts.channels import CLAIM_SECONDS
from tasks_app.domain.alerts.problems import Kind
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, array_of, described, ref, response_object

_ALERT: Final = response_object(
    alert_id=ref("Id"),
    subject=STRING,
    text=STRING,
    link=described(STRING, "A page of the admin site. Only its path, unless the server has `ORBIT_SITE_URL`."),
)


class AlertClaim(Message):
    kind: Annotated[str, choice(relaying.KINDS)] = Kind.INCIDENTS.value
    latest_at: Omittable[Timestamp] = None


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
        claimed = relaying.claim(self.principal, body.kind, instant_of(body.latest_at))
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
        relaying.confirm(self.principal, alert_id)
        return self.respond({"alert_id": alert_id})
