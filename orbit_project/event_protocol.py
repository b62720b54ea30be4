"""Defines the messages and close codes of `/v1/events/connect`, and builds its AsyncAPI document."""

from enum import IntEnum, StrEnum
from typing import Final

from lifecycle_app.limits import GID_MAX, GID_MIN
from lifecycle_app.states import RELEASED, DisplayStatus, IntentState
from tasks_app.api.description.schema_components import COMPONENTS
from tasks_app.api.requests.cursors import AFTER_DESCRIPTION
from tasks_app.wire import asyncapi
from tasks_app.wire.json_schema import (
    BOOLEAN,
    STRING,
    Schema,
    array_of,
    described,
    integer,
    one_of,
    open_object,
    ref,
    request_object,
    response_object,
)

EVENTS_PATH: Final = "/v1/events/connect"
HEARTBEAT_SECONDS: Final = 10
DEPTH_SECONDS: Final = 1  # the shortest time between two `queue.depth` messages about a queue
DEPTH_QUEUES_MAX: Final = 50


class MessageType(StrEnum):
    TASK_EVENT = "task.event"
    OPERATION_STATUS = "operation.status"
    QUEUE_DEPTH = "queue.depth"
    HEARTBEAT = "heartbeat"


class CloseCode(IntEnum):
    NODE_RESTARTS = 1012
    TRY_LATER = 1013
    INVALID = 4400
    CREDENTIAL = 4401
    FORBIDDEN = 4403
    SILENT = 4408  # The subscriber does not answer pings.


_BY_PRIORITY: Final[Schema] = {"type": "object", "additionalProperties": integer(0)}
# SUBMITTING is never announced.
_STATUSES: Final = [
    status.value for status in (*DisplayStatus, IntentState.DELETED) if status is not DisplayStatus.SUBMITTING
]
_MESSAGES: Final[dict[MessageType, tuple[str, Schema]]] = {
    MessageType.TASK_EVENT: ("An event of the feed.", ref("TaskEvent")),
    MessageType.OPERATION_STATUS: (
        "The status of an operation intent has changed.",
        response_object(
            cursor=STRING,
            id=ref("Id"),
            namespace_id=ref("Id"),
            gid=integer(GID_MIN, GID_MAX),
            operation_id=ref("Id"),
            status=one_of([*_STATUSES, RELEASED]),
            created_at=ref("Instant"),
        ),
    ),
    MessageType.QUEUE_DEPTH: (
        "The due tasks of a queue that no worker holds. Sent at the start, and after a change at most once a second.",
        response_object(
            queue_id=ref("Id"), backlog_by_priority=_BY_PRIORITY, oldest_waiting_ms_by_priority=_BY_PRIORITY
        ),
    ),
    MessageType.HEARTBEAT: (
        f"How far the server has read. Sent after the first read, and then every {HEARTBEAT_SECONDS} seconds.",
        response_object(cursor=STRING),
    ),
}
_QUERY: Final = request_object(
    after=described(STRING, AFTER_DESCRIPTION),
    events=described(BOOLEAN, "Send `task.event`. The default is true."),
    operations=described(BOOLEAN, "Also send `operation.status`. Needs `operations:read`."),
    depth=described(
        {**array_of(STRING), "maxItems": DEPTH_QUEUES_MAX},
        "Also send `queue.depth` for the queue with this name or ID. Can be repeated. Needs `queues:read`.",
    ),
)


def events_asyncapi() -> Schema:
    messages = {
        kind.value: {"summary": summary, "payload": response_object(type={"const": kind.value}, data=data)}
        for kind, (summary, data) in _MESSAGES.items()
    }
    headers = open_object({"Authorization": STRING})
    channel = asyncapi.channel(EVENTS_PATH, "Messages sent by the server.", messages, headers)
    channel["bindings"]["ws"]["query"] = _QUERY
    description = (
        "Each message is a text frame with one JSON object. Subscribers send no messages, and ignore unknown types "
        "and members. To resume, pass the last `data.cursor` that you processed as `after`. Close codes: "
        f"{', '.join(f'{code.value} {code.name.lower()}' for code in CloseCode)}."
    )
    return asyncapi.document(
        {"title": "Orbit event subscriptions", "version": "1.0.0", "description": description},
        channels={"events": channel},
        operations={"push": {"action": "send", "security": asyncapi.SECURITY, **asyncapi.on("events", *messages)}},
        credential="A credential with `tasks:read`.",
        messages=messages,
        schemas={name: COMPONENTS[name] for name in ("TaskEvent", "Id", "Instant", "Revision")},
    )
