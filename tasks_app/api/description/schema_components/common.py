"""Schemas of errors, and of the values that several resources use."""

from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta

from tasks_app import limits
from tasks_app.api.responses.envelope import STATUS
from tasks_app.contract.declarations import Fault, Message, length, printable, rule
from tasks_app.instants import parse_rfc3339
from tasks_app.states import TaskState
from tasks_app.wire.json_schema import (
    INTEGER,
    STRING,
    Schema,
    array_of,
    integer,
    one_of,
    ref,
    response_object,
    text,
)

ANY: Final[Schema] = {"description": "Any JSON value. Numbers are preserved exactly."}
# Explicit, because client generators turn a bare "object" into a type without members.
OBJECT: Final[Schema] = {"type": "object", "additionalProperties": True}
STATE: Final[Schema] = one_of(TaskState.values)
KEY: Final[Schema] = text(1, limits.REQUEST_HEADER_KEY_LENGTH_MAX, pattern="^[!-~]+$")
PRIORITY: Final[Schema] = integer(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)
COUNT: Final[Schema] = {**INTEGER, "minimum": 0}
POSITIVE: Final[Schema] = {**INTEGER, "minimum": 1}


def _timestamp_fault(text: str) -> Fault | None:
    try:
        parse_rfc3339(text)
    except ValueError as error:
        return Fault("", str(error))
    return None


def instant_of(timestamp: str | None) -> int | None:
    return None if timestamp is None else parse_rfc3339(timestamp)


Timestamp = Annotated[str, rule(_timestamp_fault, format="date-time")]
Reason = Annotated[str, length(1, limits.REASON_LENGTH_MAX)]
Filter = Annotated[str, printable(2048)]  # a name to look for; one that is too long to exist matches nothing
PolicyPriority = Annotated[int, Meta(extra_json_schema=PRIORITY)]  # The domain checks the range of the policy.


class Empty(Message):
    pass


SCHEMAS: Final[Mapping[str, Schema]] = {
    "ApiError": response_object(
        ["retry_after_ms", "details"],
        # BATCH_STOPPED has no HTTP status, because only a batch's item has it.
        code=one_of([*STATUS, "BATCH_STOPPED"]),
        message=STRING,
        retry_after_ms=COUNT,
        details=array_of(response_object(field=STRING, reason=STRING)),
    ),
    "Failure": response_object(request_id=ref("Id"), error=ref("ApiError")),
    "Name": text(
        1,
        limits.NAME_LENGTH_MAX,
        description="Letters, marks, numbers, punctuation, symbols and interior spaces, compared byte for byte.",
    ),
    "Id": {"type": "string", "pattern": "^[0-9a-f]{32}$", "description": "32 lower-case hex digits."},
    "Instant": {
        "type": "string",
        "format": "date-time",
        "description": "An RFC 3339 timestamp with at most 6 fractional digits. Responses use UTC.",
    },
    "Revision": {"type": "string", "pattern": "^[1-9][0-9]{0,18}$", "description": "A decimal number as a string."},
}
