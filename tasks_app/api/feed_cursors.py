"""Converts between positions in a namespace's event feed and their cursors."""

from tasks_app.api.cursors import sign_cursor, unsign_cursor
from tasks_app.domain.tasks import event_feed
from tasks_app.domain.tenants.credentials import Principal


def feed_cursor(principal: Principal, place: int | str) -> str:
    """Returns the cursor for a position, or for the id of an event that has no position yet."""
    return sign_cursor(_binding(principal), place)


def feed_position(principal: Principal, cursor: str | None) -> int:
    """Returns the position to continue after. Raises InvalidArgument for the parameter `after`."""
    place = 0 if cursor is None else unsign_cursor(cursor, _binding(principal), field="after")
    return place if isinstance(place, int) else event_feed.start_after(principal, place)


def _binding(principal: Principal) -> list[str]:
    return ["events", principal.namespace_id]
