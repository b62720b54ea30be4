"""The views of `/v1/workers`, which list the connected workers and drain one."""

import json
from functools import partial
from typing import Annotated, Any, Final

from django.http import HttpResponse
from django.urls import path
from rest_framework.request import Request

import tasks_app.api.urls  # noqa: F401 - registers the converter `segment`
from tasks_app.api.description.openapi import CURSOR, LIMIT, QUEUE_FILTER, Parameter, Returns, add_components, operation
from tasks_app.api.description.schema_components import COUNT
from tasks_app.api.endpoints import Endpoint
from tasks_app.contract.declarations import Message, Omittable, length
from tasks_app.instants import format_rfc3339, from_datetime
from tasks_app.limits import REASON_LENGTH_MAX
from tasks_app.states import Action
from tasks_app.wire.json_schema import BOOLEAN, STRING, array_of, described, page, ref, response_object
from workers_app import connected_workers, operators
from workers_app.connected_workers import ListedWorker

_WORKER: Final = response_object(
    session_id=ref("Id"),
    worker_name=STRING,
    node_id=described(STRING, "The server that it is connected to."),
    sdk=described(STRING, "The `sdk` of its `hello`, up to ` app/`. Empty if it sent none."),
    app_version=described(STRING, "What follows ` app/` in the `sdk` of its `hello`. Empty if it sent none."),
    queues=described(array_of(ref("Name")), "The names of its queues that are in the credential's scope."),
    handlers=array_of(response_object(handler=ref("Name"), handler_version=ref("Name"))),
    capacity=described(COUNT, "Its number of slots. 0 means that it has paused itself."),
    running=described(COUNT, "Its running tasks in `queues`. With prefetching, this can exceed `capacity`."),
    draining=described(BOOLEAN, "Whether it is stopping or was asked to drain."),
    connected_at=ref("Instant"),
)


class DrainWorker(Message):
    reason: Omittable[Annotated[str, length(1, REASON_LENGTH_MAX)]] = None


add_components({}, {"DrainWorker": {"reason": "Its server is being replaced."}})


class Workers(Endpoint):
    @operation(
        "list_workers",
        action=Action.QUEUES_READ,
        tag="workers",
        summary="List the connected workers, oldest session first",
        description="A worker is listed if one of its queues is in the credential's scope.",
        parameters=[*QUEUE_FILTER, Parameter("app_version", ref("Name")), LIMIT, CURSOR],
        responses={200: Returns(page(_WORKER), "A page of workers.")},
        error_statuses=[404],
    )
    def get(self, request: Request) -> HttpResponse:
        queue_id, app_version = self.queue_filter(), self.query.name("app_version")
        read = partial(connected_workers.page, self.principal, queue_id, app_version)
        return self.respond_with_page(["workers", self.principal.namespace_id, queue_id, app_version], read, _document)


class WorkerDrain(Endpoint):
    @operation(
        "drain_worker",
        action=Action.QUEUES_MANAGE,
        tag="workers",
        summary="Drain a worker",
        description=(
            "The worker gets no new tasks, finishes its running ones, and then reconnects and gets tasks again. "
            "All its queues must be in the credential's scope. You can safely repeat this request."
        ),
        optional_body=DrainWorker,
        responses={200: Returns(response_object(worker=_WORKER), "The drain begins within a second.")},
    )
    def post(self, request: Request, session_id: str) -> HttpResponse:
        session = operators.drain_for(
            self.principal, session_id, actor=self.actor, reason=self.body(DrainWorker).reason
        )
        (worker,) = connected_workers.listed(self.principal, [session])
        return self.respond({"worker": _document(worker)})


def _document(worker: ListedWorker) -> dict[str, Any]:
    session = worker.session
    return {
        "session_id": session.session_id,
        "worker_name": session.worker_name,
        "node_id": session.node_id,
        "sdk": session.versions.sdk,
        "app_version": session.versions.app,
        "queues": worker.queues,
        "handlers": [{"handler": name, "handler_version": version} for name, version in json.loads(session.handlers)],
        "capacity": session.capacity,
        "running": worker.running,
        "draining": session.draining or session.drain_requested_at is not None,
        "connected_at": format_rfc3339(from_datetime(session.connected_at)),
    }


urlpatterns = [
    path("v1/workers", Workers.as_view()),
    path("v1/workers/<segment:session_id>:drain", WorkerDrain.as_view()),
]
