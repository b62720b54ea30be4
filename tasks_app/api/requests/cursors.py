"""Signs the cursors of pages and of event feeds. Each has a position and a hash of its binding.

A feed reader's `Place` is the position after which it continues, and a time `since` before which it skips events. The
reader is owed every event from the time `complete_from` on. If retention deletes one that it has not read, that is a
*gap*, and it gets an error. A feed's cursor stores one of four values:

- a position, such as 42;
- the text `position:since`, for a place that has a `since`;
- the text `position/since/complete_from`, if `complete_from` is not 0;
- an event's id, if the event had no position yet when a client saw it among its task's events.
"""

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from django.core.signing import BadSignature, Signer

from tasks_app import ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.event_feed import Place
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.instants import parse_rfc3339
from tasks_app.limits import FEED_LOOK_BACK_MAX
from tasks_app.models import FeedEntryKind

_LENGTH_MAX: Final = 1024  # a position can be a fairness key of 512 bytes

NOW: Final = "now"
AFTER_DESCRIPTION: Final = (
    "The cursor of an event or a page. `now` skips the events so far, a timestamp those from before that time, and a "
    "negative number such as `-100` keeps at least that many of the last ones. If omitted, the feed starts at the "
    "oldest retained event."
)
_NEGATIVE: Final = re.compile(r"-[0-9]+")
_TIMESTAMP: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T.*")


class _Utf8Json:
    # Django's serializer escapes a character to as many as 12 bytes, which makes some cursors too long for a query.

    def dumps(self, value: Any) -> bytes:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()

    def loads(self, data: bytes) -> Any:
        return json.loads(data)


def sign_cursor(binding: Sequence[Any], position: Any) -> str:
    return _signer().sign_object([_fingerprint(binding), position], serializer=_Utf8Json)


def unsign_cursor(cursor: str, binding: Sequence[Any], *, field: str = "cursor") -> Any:
    if len(cursor) <= _LENGTH_MAX:
        with contextlib.suppress(BadSignature, ValueError):
            fingerprint, position = _signer().unsign_object(cursor, serializer=_Utf8Json)
            if fingerprint == _fingerprint(binding):
                return position
    raise InvalidArgument.field(field, "is not a valid cursor for this list and these filters")


def _signer() -> Signer:
    return Signer(salt="orbit.cursor", sep=".")


def _fingerprint(binding: Sequence[Any]) -> str:
    return hashlib.sha256(json.dumps(binding).encode("ascii")).hexdigest()[:16]


class Start(NamedTuple):
    place: Place
    complete_from: int


def feed_cursor(principal: Principal, place: Place | str, complete_from: int = 0) -> str:
    if isinstance(place, str):
        return sign_cursor(_binding(principal), place)
    if complete_from:
        return sign_cursor(_binding(principal), f"{place.position}/{place.since}/{complete_from}")
    return sign_cursor(_binding(principal), f"{place.position}:{place.since}" if place.since else place.position)


def feed_start(
    principal: Principal,
    after: str | None,
    *,
    start_now: Callable[[str], Place] = event_feed.start_now,
    start_at: Callable[[str, int], Place] = event_feed.start_at,
) -> Start:
    namespace_id = principal.namespace_id
    if after is None:
        place = Place(0)
    elif after == NOW:
        place = start_now(namespace_id)
    elif _NEGATIVE.fullmatch(after):
        if not 1 <= -int(after) <= FEED_LOOK_BACK_MAX:
            raise InvalidArgument.field("after", f"must be a cursor, now, or from -{FEED_LOOK_BACK_MAX} to -1")
        place = event_feed.start_before_end(namespace_id, -int(after))
    elif _TIMESTAMP.fullmatch(after):
        at_us = _timestamp(after)
        # If events after that time were deleted, its position cannot be found. Starting at 0 makes `require_no_gap`
        # report them.
        has_deleted_entries = event_feed.has_missed(principal, list(FeedEntryKind), Place(0), at_us)
        return Start(Place(0, at_us) if has_deleted_entries else start_at(namespace_id, at_us), at_us)
    else:
        return _start_of_cursor(principal, after)
    return Start(place, event_feed.complete_from_for_new_reader(namespace_id))


def _timestamp(text: str) -> int:
    try:
        at_us = parse_rfc3339(text)
    except ValueError as error:
        raise InvalidArgument.field("after", str(error)) from None
    if not 0 <= at_us <= database_now_us():
        raise InvalidArgument.field("after", "must be a time from 1970 to the present")
    return at_us


def _start_of_cursor(principal: Principal, cursor: str) -> Start:
    stored = unsign_cursor(cursor, _binding(principal), field="after")
    if isinstance(stored, int):
        return Start(Place(stored), 0)
    if ":" in stored:
        return Start(Place(*map(int, stored.split(":"))), 0)
    if "/" in stored:
        position, since, complete_from = map(int, stored.split("/"))
        return Start(Place(position, since), complete_from)
    # The cursor has an event's id. Reading resumes after that event, and may repeat some others.
    return Start(Place(event_feed.start_after(principal, stored)), ids.time_of(stored))


def require_no_gap(principal: Principal, kinds: Collection[FeedEntryKind], start: Start) -> None:
    """Raises InvalidArgument at a gap, with a cursor that continues past it."""
    if event_feed.has_missed(principal, kinds, *start):
        complete_from = event_feed.complete_from_for_new_reader(principal.namespace_id)
        reason = "is too old, because retention has deleted events that come after it"
        raise InvalidArgument.field("after", reason, cursor=feed_cursor(principal, start.place, complete_from))


def _binding(principal: Principal) -> list[str]:
    return ["events", principal.namespace_id]
