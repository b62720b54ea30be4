"""Identifies what is stored as REFUSED but only waits for an upgrade (see `orbit_sdk.shared.outbox.too_old`)."""

from django.db.models import Q

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.shared.outbox.too_old import COMMAND_REFUSALS, UNKNOWN_FIELD_REFUSAL, is_too_old


def _refused_with(*refusals: tuple[str, str]) -> Q:
    matches = Q()
    for code, text in refusals:
        matches |= Q(error_code=code, error_message__contains=text)
    return Q(matches, state=OutboxState.REFUSED)


ENTRY_AWAITS_UPGRADE = _refused_with(UNKNOWN_FIELD_REFUSAL)
COMMAND_AWAITS_UPGRADE = _refused_with(*COMMAND_REFUSALS)


def is_refused(entry: OutboxEntry) -> bool:
    """Return whether the entry is REFUSED, and no relay will send it by itself."""
    return entry.state == OutboxState.REFUSED and not is_too_old(entry.error_code, entry.error_message)


def is_pending(entry: OutboxEntry) -> bool:
    """Return whether a relay has yet to send the entry."""
    return entry.state != OutboxState.SENT and not is_refused(entry)
