"""Turns a request that a Django project has stored in its outbox into a submission, or into a schedule's task.

A stored request differs from that of the HTTP API in one member: it has `queue`, a name or an ID, instead of
`queue_id`.
"""

import json
from collections.abc import Callable
from functools import partial

from tasks_app.contract.outbox.erasures import ERASED
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.submission.values import Submission
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.tenants.queues import QueueSettings
from tasks_app.errors import AlreadyExists, InvalidArgument
from tasks_app.ids import is_id
from tasks_app.rules.submission_request import SubmitRequest, check_idempotency_key, digest, read_task
from tasks_app.wire.strict_json import JsonValue, parse_document


def submission_of(principal: Principal, known: dict[str, str], key: str, request: str) -> Submission:
    """Validates an entry as the HTTP API would. `known` caches the ids of queues by name."""
    check_idempotency_key([key])
    submit = read_request(request, queue_id_of=partial(queue_id_in, principal, known))
    return Submission(key=key, request=submit, digest=digest(submit, principal.policy), actor=SYSTEM)


def read_request(request: str, *, queue_id_of: Callable[[str], str]) -> SubmitRequest:
    document = parse_document(request)
    members = _members(document)
    queue = json.loads(members.pop("queue", "null"))
    if not isinstance(queue, str):
        raise InvalidArgument.about("queue", "must be the name or the id of a queue")
    return read_stored_task(parse_document(_as_object({**members, "queue_id": json.dumps(queue_id_of(queue))})))


def read_stored_task(task: JsonValue) -> SubmitRequest:
    try:
        return read_task(task)
    except InvalidArgument:
        if ERASED in _members(task):
            raise InvalidArgument("its task had already ended, and its sensitive arguments were erased") from None
        raise


def plan_task_of(task: JsonValue) -> str:
    members = _members(task)
    # This token marks a task that may have run before a restore. The runs of a new definition are all in the future.
    members.pop("restore_token", None)
    return _as_object(members)


def _members(document: JsonValue) -> dict[str, str]:
    return (
        {name: json_value.raw for name, json_value in document.members().items()} if document.kind == "object" else {}
    )


def _as_object(members: dict[str, str]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{raw}" for name, raw in members.items()) + "}"


def queue_id_in(principal: Principal, known: dict[str, str], name: str) -> str:
    """Returns the id of a queue, creating the queue if necessary. An unknown id never becomes a new queue's name."""
    if name in known:
        return known[name]
    if is_id(name):
        return name
    try:
        known[name] = queues.create(principal, QueueSettings(name), actor=SYSTEM).queue_id
    except AlreadyExists:  # `known` is out of date.
        known.update(queues_by_name(principal.namespace_id))
    return known[name]
