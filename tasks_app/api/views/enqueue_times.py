"""Reads the headers in which a relay says when the tasks of a batch were enqueued.

A task may wait in an outbox before Orbit accepts it. Its delay and deadline count from its enqueue time, unless
`Orbit-From-Acceptance` exempts the task.
"""

import re
from typing import Final

from django.http import HttpRequest

from tasks_app.api.description.openapi import Parameter
from tasks_app.api.requests.context import header_values
from tasks_app.contract.outbox.rows import TIME_US_MAX
from tasks_app.domain.cancels.standing_cancels import clock_correction
from tasks_app.errors import InvalidArgument
from tasks_app.wire.json_schema import STRING

_HEADER: Final = "Orbit-Enqueued"
_FORMAT: Final = "the current time and then each item's enqueue time, in microseconds since 1970, separated by commas"
_TIME: Final = re.compile("[0-9]{1,18}")
ENQUEUED: Final = Parameter(_HEADER, STRING, f"For delays, deadlines and bulk cancels: {_FORMAT}.", location="header")
_EXEMPT_HEADER: Final = "Orbit-From-Acceptance"
_EXEMPT_FORMAT: Final = "indexes of items, from 0, separated by commas"
FROM_ACCEPTANCE: Final = Parameter(
    _EXEMPT_HEADER, STRING, f"The delays and deadlines that ignore `{_HEADER}`: {_EXEMPT_FORMAT}.", location="header"
)


def enqueue_times(request: HttpRequest, items: int) -> list[int | None]:
    """Returns each item's enqueue time by the database's clock, or Nones without the header."""
    parts = _parts(request, _HEADER)
    if not parts:
        return [None] * items
    if len(parts) != items + 1 or not all(map(_TIME.fullmatch, parts)):
        raise InvalidArgument.field(_HEADER, f"must be {_FORMAT}")
    sent_at, *times = map(int, parts)
    if max([sent_at, *times]) > TIME_US_MAX:
        raise InvalidArgument.field(_HEADER, f"must have no time above {TIME_US_MAX}")
    correction = clock_correction(sent_at)
    return [max(0, time + correction) for time in times]


def indexes_from_acceptance(request: HttpRequest, items: int) -> set[int]:
    """Returns the indexes of the exempt items. Their enqueue times only decide whether a bulk cancel covers them."""
    parts = set(_parts(request, _EXEMPT_HEADER))
    if not parts.issubset(map(str, range(items))):
        raise InvalidArgument.field(_EXEMPT_HEADER, f"must be {_EXEMPT_FORMAT}")
    return set(map(int, parts))


def _parts(request: HttpRequest, header: str) -> list[str]:
    return [part.strip() for value in header_values(request, header.lower()) for part in value.split(",")]
