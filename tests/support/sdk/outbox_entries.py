"""Writes outbox entries and reads their states."""

from typing import Any

from django.db import transaction

from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from tests.sdk.fake_api import a_task


def write(*keys: str, **changes: Any) -> list[OutboxEntry]:
    with transaction.atomic():
        return [outbox.submit(key, a_task(**changes)) for key in keys]


def states() -> dict[str, str]:
    return dict(OutboxEntry.objects.values_list("key", "state"))
