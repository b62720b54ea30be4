"""The views through which a relay delivers cancels, and learns which sent outbox entries it can delete.

A project can cancel tasks inside its own transaction. The cancels wait in its outbox, and the relay delivers them in
batches. The response marks a cancel as `pending` if the relay must send it again, for one of two reasons:

- DEFERRED: the relay has said (`defer`) that more cancels will follow, and this task's end would let other tasks start.
  Those might be tasks that are about to be canceled.
- UNFINISHED: the time ran out, as it can for a task with many descendants.

A relay may send an entry again weeks later, so Orbit keeps the record of its idempotency key even after the task is
deleted. The relay *releases* the keys of the entries that it has finished sending. Orbit answers with those whose
succeeded tasks are gone, and the relay can then delete their entries.
"""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint, reason_of
from tasks_app.domain.tasks.controls.relayed_cancels import cancel_for_relay
from tasks_app.domain.tasks.workflows.children import flows_among
from tasks_app.domain.upkeep.retention import generated_keys
from tasks_app.errors import InvalidArgument
from tasks_app.shared.outbox.bulk_cancels import UNFINISHED, CancelAnswer
from tasks_app.shared.outbox.commands import CANCELS_MAX
from tasks_app.shared.outbox.due_commands import DEFERRED
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.shared.outbox.tree_cancels import SCOPES, CancelRequest
from tasks_app.states import Action
from tasks_app.wire.json_fields import Fields, read_object, read_string
from tasks_app.wire.json_schema import INTEGER, STRING, array_of, described, nullable, one_of, ref, response_object
from tasks_app.wire.printable import printable_fault

_RELEASE: Final = response_object(
    days=described(nullable(INTEGER), "How long succeeded tasks are kept. Null if they have no period of their own."),
    keys=array_of(STRING),
)
_CANCEL_MEMBERS: Final = ("reason", "scope", "defer", "require_unfinished", "calls", "tags")
_CANCEL: Final = response_object(
    ["pending", "refusal_code"],
    task_id=ref("Id"),
    refusal=described(nullable(STRING), "Why the cancel, or a part of it, was refused."),
    refusal_code=described(STRING, "PERMISSION_DENIED if only descendants outside the scope were left out."),
    pending=described(one_of([DEFERRED, UNFINISHED]), "Present if the cancel has to be sent again."),
)


class OutboxCancel(Endpoint):
    @operation(
        "deliver_outbox_cancels",
        action=Action.TASKS_CANCEL,
        summary="Cancel tasks by ID, whatever their revisions",
        description=(
            "Tasks that are missing or out of scope are left out, and so are flows without `scope`. "
            "You can safely repeat it."
        ),
        body="OutboxCancels",
        responses={200: Returns(response_object(items=array_of(_CANCEL)), "The tasks that were handled.")},
    )
    def post(self, request: Request) -> HttpResponse:
        nodes = self.fields().required_elements("tasks", at_least=1, at_most=CANCELS_MAX)
        tasks = [read_object(node, required=["task_id"], optional=_CANCEL_MEMBERS) for node in nodes]
        requests = {task.required_identity("task_id"): _request(task) for task in tasks}
        without_scope = [task.required_identity("task_id") for task in tasks if task.string("scope") is None]
        # `scope` says whether a cancel covers the task's descendants. A *flow* is a task that only coordinates its
        # children, and canceling it always cancels them too. Without a scope, a flow is skipped here, and gets no item
        # in the response. The relay then sends that cancel in a request of its own.
        for task_id in flows_among(without_scope):
            del requests[task_id]
        answers = cancel_for_relay(self.principal, requests, self.actor)
        return self.respond({"items": [_item(task_id, answer) for task_id, answer in answers.items()]})


def _request(task: Fields) -> CancelRequest:
    """Parses one cancel. Its scope defaults to the task alone, but a cancel with `defer` must name one."""
    scope, defer = task.string("scope"), bool(task.boolean("defer"))
    needs_valid_scope = scope is not None or defer
    if needs_valid_scope and scope not in SCOPES:
        raise InvalidArgument.field("scope", f"must be one of {', '.join(SCOPES)}")
    require_unfinished = bool(task.boolean("require_unfinished"))
    calls, tags = _names(task, "calls"), _names(task, "tags")
    return CancelRequest(reason_of(task), scope or "TASK", defer, require_unfinished, calls, tags)


def _names(task: Fields, member: str) -> tuple[str, ...]:
    names = tuple(read_string(node) for node in task.elements(member, at_least=1, at_most=CANCELS_MAX) or ())
    for name in names:
        if reason := printable_fault(name, length_max=limits.NAME_LENGTH_MAX):
            raise InvalidArgument.field(task.path(member), reason)
    return names


def _item(task_id: str, answer: CancelAnswer) -> dict[str, str | None]:
    item = {"task_id": task_id, "refusal": answer.refusal}
    optional = {"pending": answer.pending, "refusal_code": answer.refusal_code}
    return item | {name: value for name, value in optional.items() if value is not None}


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
        # Stored keys are ASCII, so no other key can match. MySQL would also refuse to compare one with the column.
        ascii_keys = [key for key in keys if key.isascii()]
        released = generated_keys.release(self.principal, ascii_keys)
        return self.respond(released._asdict())
