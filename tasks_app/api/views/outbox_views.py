"""The views through which a relay delivers the rows of an outbox, and learns which sent entries it can delete.

A relay may send an entry again weeks later, so Orbit keeps the record of its idempotency key even after the task is
deleted. The relay *releases* the keys of the entries that it has finished sending. Orbit answers with those whose
succeeded tasks are gone, and the relay can then delete their entries.
"""

from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Parameter, Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.contract.declarations import (
    Message,
    count,
)
from tasks_app.contract.outbox.pruning import KEYS_MAX
from tasks_app.contract.outbox.rows import BODY_BYTES_MAX, Answer, Status
from tasks_app.domain.merging import merged_calls
from tasks_app.domain.outbox_rows import BODY_DEPTH_MAX, Delivery, OutboxRows
from tasks_app.domain.queries import reads
from tasks_app.domain.retention import succeeded_tasks
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.states import Action
from tasks_app.wire.json_schema import (
    BOOLEAN,
    INTEGER,
    STRING,
    array_of,
    described,
    nullable,
    one_of,
    ref,
    response_object,
)

_RELEASE: Final = response_object(
    days=described(nullable(INTEGER), "How long succeeded tasks are kept. Null if they have no period of their own."),
    keys=array_of(STRING),
)
_ANSWER: Final = response_object(
    Answer._fields[1:],  # the optional members: all except `status`
    status=one_of([status.value for status in Status]),
    task_id=ref("Id"),
    code=STRING,
    message=STRING,
    retry_after_ms=INTEGER,
    queue_is_deleted=BOOLEAN,
)


class OutboxKeys(Message):
    keys: Annotated[list[str], count(0, KEYS_MAX)]


class OutboxDeliver(TaskEndpoint):
    @operation(
        "deliver_outbox_rows",
        public=False,
        action=Action.TASKS_SUBMIT,
        summary="Deliver the rows of an outbox",
        body=OutboxRows,
        body_bytes_max=BODY_BYTES_MAX,
        body_depth_max=BODY_DEPTH_MAX,
        responses={200: Returns(response_object(answers=array_of(_ANSWER)), "One answer for each row, in order.")},
        reads_credential=True,
    )
    def post(self, request: Request) -> HttpResponse:
        with self.batch_budget() as is_over:
            answers = Delivery(self.principal, self.actor, self.document, is_over, self._current_principal).answers()
        # The principal may come from a cache, and its credential may have been revoked since. If no row succeeded, it
        # is read again. A revoked credential must fail the request, or the relay would take the refusals as final.
        if self._principal_is_cached and not any(answer.status == Status.DONE for answer in answers):
            self.authorize()
        members = [{name: value for name, value in answer._asdict().items() if value} for answer in answers]
        return self.respond({"answers": members})

    def _current_principal(self) -> Principal:
        if self._principal_is_cached:
            self.authorize()
        return self.principal


class OutboxSharedTasks(Endpoint):
    @operation(
        "list_shared_tasks",
        public=False,
        action=Action.TASKS_READ,
        summary="List the unfinished debounced and unique tasks that do the work of a call with a tag",
        parameters=[Parameter("tag", ref("Name"), required=True, example="order-7")],
        responses={200: Returns(response_object(task_ids=array_of(ref("Id"))), "Those in scope.")},
    )
    def get(self, request: Request) -> HttpResponse:
        tag = self.query.name("tag")
        if tag is None:
            raise InvalidArgument.field("tag", "is required")
        tasks = reads.summaries(merged_calls.tasks_wanted_with_tag(self.principal.namespace_id, tag))
        return self.respond({"task_ids": [task.task_id for task in tasks if self.principal.in_scope(task.queue_id)]})


class OutboxRelease(Endpoint):
    @operation(
        "release_outbox_keys",
        public=False,
        action=Action.TASKS_SUBMIT,
        summary="Release the idempotency keys of sent outbox entries",
        description="Of the keys that it returns, Orbit deletes those that the SDK generated. Never submit them again.",
        body=OutboxKeys,
        responses={200: Returns(_RELEASE, "The keys whose succeeded tasks have been deleted.")},
    )
    def post(self, request: Request) -> HttpResponse:
        # Stored keys are ASCII, so no other key can match. MySQL would also refuse to compare one with the column.
        ascii_keys = [key for key in self.body(OutboxKeys).keys if key.isascii()]
        released = succeeded_tasks.release_generated_keys(self.principal, ascii_keys)
        return self.respond(released._asdict())
