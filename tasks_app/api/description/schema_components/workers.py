"""Schemas of the HTTP requests that workers send.

In order, they check for due tasks, shorten the waits of postponed tasks, list endings, confirm that those were
handled, prune an outbox and claim alerts.

The first argument of `request_object` lists the required members. The `HELLO_…` limits are those of the message with
which a worker connects, which lists the same queues and handlers.
"""

from collections.abc import Mapping
from typing import Final

from tasks_app import limits
from tasks_app.api.description.schema_components.common import STATE
from tasks_app.domain.alerts import relaying
from tasks_app.shared import endings
from tasks_app.shared.outbox.pruning import KEYS_MAX
from tasks_app.wire.json_schema import (
    BOOLEAN,
    STRING,
    Schema,
    array_of,
    described,
    integer,
    nullable,
    one_of,
    ref,
    request_object,
    response_object,
)

SCHEMAS: Final[Mapping[str, Schema]] = {
    "DueWorkRequest": request_object(
        ["worker_name", "queue_ids", "handlers"],
        worker_name=ref("Name"),
        queue_ids={**array_of(ref("Id")), "maxItems": limits.HELLO_QUEUES_MAX},
        handlers={
            **array_of(
                request_object(["handler", "handler_version"], handler=ref("Name"), handler_version=ref("Name"))
            ),
            "maxItems": limits.HELLO_HANDLERS_MAX,
        },
        resource_keys=described(BOOLEAN, "Whether the worker takes tasks with a resource key. True by default."),
    ),
    "AdvanceRequest": request_object(
        ["queue_ids", "handler"],
        queue_ids={**array_of(ref("Id")), "maxItems": limits.HELLO_QUEUES_MAX},
        handler=ref("Name"),
        delay_ms=described(integer(0, limits.HORIZON_MS_MAX), "Until the first task is due. 0 by default."),
        interval_ms=described(integer(0, limits.HORIZON_MS_MAX), "Between two tasks. 0 by default."),
    ),
    "EndingWatch": request_object(
        ["kind"],
        kind=one_of(map(str, endings.EndingKind)),
        handlers=described({**array_of(STRING), "maxItems": endings.HANDLERS_MAX}, "Not for the kind `CELERY`."),
        skipped_handlers=described({**array_of(STRING), "maxItems": endings.HANDLERS_MAX}, "Only for `CELERY`."),
        after=described(ref("Id"), "Lists only later endings, so that a worker can leave some. Not for `CELERY`."),
    ),
    "Ending": response_object(
        ending_id=ref("Id"),
        task_id=ref("Id"),
        handler=STRING,
        state=STATE,
        revision=ref("Revision"),
        event_type=described(nullable(STRING), "The type of the event that caused it. Null for a `FAILURE`."),
    ),
    "EndingConfirmation": request_object(
        ["ending_ids"], ending_ids={**array_of(ref("Id")), "minItems": 1, "maxItems": endings.ENDINGS_MAX}
    ),
    "FailureWatch": request_object(
        ["handlers"],
        handlers={**array_of(STRING), "maxItems": endings.HANDLERS_MAX},
        after=described(ref("Id"), "Lists only later tasks, so that a worker can leave failures unconfirmed."),
    ),
    "FailureConfirmation": request_object(
        ["task_ids"], task_ids={**array_of(ref("Id")), "minItems": 1, "maxItems": endings.FAILURES_MAX}
    ),
    "OutboxKeys": request_object(["keys"], keys={**array_of(STRING), "maxItems": KEYS_MAX}),
    "AlertClaim": request_object(
        kind=one_of(map(str, relaying.KINDS), default="INCIDENTS"),
        latest_at=described(ref("Instant"), "Required with `REFUSALS` only: the latest refusal in your outbox."),
    ),
}
