"""Writes outbox entries and reads their states."""

from typing import Any

from django.db import transaction

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.encoding.wire import check_key
from tests.sdk.fake_api import a_task


def write(*keys: str, **changes: Any) -> list[OutboxEntry]:
    """Unlike `outbox.submit`, this also writes a task that Orbit will refuse."""
    with transaction.atomic():
        return [outbox.add(check_key(key), a_task(**changes)) for key in keys]


def states() -> dict[str, str]:
    return dict(OutboxEntry.objects.values_list("key", "state"))
