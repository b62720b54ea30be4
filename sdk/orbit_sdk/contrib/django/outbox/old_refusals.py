"""Tells real refusals from rows that only wait for an upgrade.

An entry or command may need a newer relay or server than the one that is running. Relays before 1.10.0 mark such a row
as REFUSED. A newer relay makes it pending again (see `orbit_sdk.shared.outbox.too_old`), so readers must count it as
pending.
"""

from django.db.models import Q, QuerySet

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.shared.outbox.key_rotation import BEFORE_ALL_KEYS
from orbit_sdk.shared.outbox.too_old import COMMAND_REFUSALS, UNKNOWN_FIELD_REFUSAL, is_too_old


def _refused_with(*refusals: tuple[str, str]) -> Q:
    """Return a filter for REFUSED rows that match one of these pairs of an error code and a part of a message."""
    matches = Q()
    for code, text in refusals:
        matches |= Q(error_code=code, error_message__contains=text)
    return Q(matches, state=OutboxState.REFUSED)


# Filters for the REFUSED entries and commands that only wait for an upgrade. `is_too_old` tests the same in Python.
ENTRY_AWAITS_UPGRADE = _refused_with(UNKNOWN_FIELD_REFUSAL)
COMMAND_AWAITS_UPGRADE = _refused_with(*COMMAND_REFUSALS)


def refused_entries(alias: str, destination: str) -> QuerySet[OutboxEntry]:
    """Return the entries that are refused or canceled, without those that are superseded or wait for an upgrade."""
    refused = OutboxEntry.objects.using(alias).filter(state=OutboxState.REFUSED, destination=destination)
    # An entry is superseded if a newer call of its debounce group has replaced it. It then gets the lowest
    # `fairness_hash`, BEFORE_ALL_KEYS, so that an index can skip it. Releases before 1.10.0 do not set that hash, so
    # `superseded_by` is tested too.
    return refused.filter(fairness_hash__gt=BEFORE_ALL_KEYS, superseded_by=None).exclude(ENTRY_AWAITS_UPGRADE)


def is_refused(entry: OutboxEntry) -> bool:
    """Return whether the entry is REFUSED, and will stay so unless someone resends it."""
    return entry.state == OutboxState.REFUSED and not is_too_old(entry.error_code, entry.error_message)


def is_pending(entry: OutboxEntry) -> bool:
    """Return whether a relay has yet to send the entry."""
    return entry.state != OutboxState.SENT and not is_refused(entry)
