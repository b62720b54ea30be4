"""Runs the query with which the restore guide finds the cancellations and signals that Orbit has not received."""

import re

import pytest
from django.db import connection, transaction

from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import fresh_tasks
from tests.support.sdk.backend import orbit as orbit
from tests.support.server import ROOT

pytestmark = [pytest.mark.database, pytest.mark.django_db]


def test_the_query_lists_the_requests_that_are_still_in_the_outbox(orbit: InMemoryOrbit):
    queries = re.findall(r"```sql\n(.*?)```", (ROOT / "docs/production/backups.md").read_text(), re.DOTALL)
    (query,) = [query for query in queries if "orbit_outbox_outboxcommand" in query]
    add = fresh_tasks().add
    canceled, signaled, _untouched = (add.enqueue(number, 1) for number in range(3))
    orbit.run_pending()
    with transaction.atomic():  # Inside a transaction, requests stay in the outbox, as they do while Orbit is stopped.
        canceled.cancel()
        signaled.signal("approved")

    with connection.cursor() as cursor:
        cursor.execute(query)
        listed = {(task_id, action, name) for task_id, action, name, _payload in cursor.fetchall()}

    canceled.refresh()
    signaled.refresh()
    assert listed == {
        (canceled.metadata["task_id"], "CANCEL", ""),
        (signaled.metadata["task_id"], "SIGNAL", "approved"),
    }
