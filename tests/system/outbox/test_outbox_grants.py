"""A relay needs no grant on the tables of features that the project does not use."""

from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxPlace, OutboxTag
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.system.outbox.test_outbox_order import cancel

pytestmark = [pytest.mark.database, pytest.mark.postgresql_only("MariaDB hides a table that has no grant")]


@pytest.fixture
def limited_role(transactional_db: None) -> Iterator[None]:
    tables = f"{OutboxTag._meta.db_table}, {OutboxPlace._meta.db_table}"
    with connection.cursor() as cursor:
        cursor.execute(f"REVOKE ALL ON {tables} FROM CURRENT_USER")
    yield
    with connection.cursor() as cursor:
        cursor.execute(f"GRANT ALL ON {tables} TO CURRENT_USER")


def test_a_relay_without_grants_on_tags_and_places_sends_cancels_and_prunes(limited_role: None) -> None:
    orbit = InMemoryOrbit(queues=["work"])
    outbox.add("sent", SubmitTask("work", "h", {"tags": ["an argument"], "sequence_key": "another"}))
    outbox.add("canceled", SubmitTask("work", "h", None))
    cancel("canceled")
    relay = Relay(orbit)

    relay.run_once()

    assert sorted(task.state for task in orbit.list_tasks()) == ["CANCELED", "READY"]
    assert relay.prune_sent(timezone.now() + timedelta(hours=1)) == 2
