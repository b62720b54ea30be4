"""The searches among refused entries do not read the ones that earlier releases superseded or canceled."""

from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import retry_all
from orbit_sdk.contrib.django.server import identity
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.worker.admin_mail import find_refusals
from orbit_sdk.contrib.django.worker.failures import FailedEntries
from tests.support.domain.query_costs import assert_not_more, work_of
from tests.support.sdk.relays import SUPERSEDED

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.each_engine]
on_postgresql = pytest.mark.postgresql_only("has partial indexes")


def add_entries(count: int, columns: dict) -> None:
    then = timezone.now() - timedelta(days=1)
    times = {"next_attempt_at": then, "created_at": then, "updated_at": then}
    keys = [f"{count} {number}" for number in range(count)]
    OutboxEntry.objects.bulk_create(OutboxEntry(key=key, key_digest=key, **times, **columns) for key in keys)
    if connection.vendor == "postgresql":
        connection.cursor().execute(f"ANALYZE {OutboxEntry._meta.db_table}")


@pytest.mark.parametrize(
    "columns",
    [
        pytest.param(SUPERSEDED, id="superseded"),
        pytest.param(SUPERSEDED | {"fairness_hash": 0}, id="superseded by 1.9.0", marks=on_postgresql),
        pytest.param({"state": OutboxState.REFUSED, "error_code": "CANCELED"}, id="canceled", marks=on_postgresql),
    ],
)
def test_periodic_searches_skip_the_history(columns: dict) -> None:
    failed = FailedEntries("")
    failed.watch(["h"])
    searches = [lambda: find_refusals(""), lambda: list(failed.new())]
    searches.append(lambda: retry_all(OutboxEntry.objects.filter(destination="")))
    add_entries(1, columns)
    before = [work_of(search) for search in searches]

    add_entries(1000, columns)

    for search, alone in zip(searches, before, strict=True):
        assert_not_more(work_of(search), alone)


def test_startup_reads_only_the_latest_sent_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "RECENT_ENTRIES", 5)
    NodeDatabase.objects.create(namespace="shop/main", database_id="0" * 32)
    guard = identity.DatabaseGuard("default", "shop/main", lambda: None)
    monkeypatch.setattr(identity, "release_connections", lambda: None)  # The work is counted on one connection.
    add_entries(500, {"state": OutboxState.SENT, "task_id": "1" * 32})
    add_entries(10, {"state": OutboxState.SENT, "task_id": "2" * 32})
    add_entries(1000, SUPERSEDED)

    assert guard.last_sent() == "2" * 32
    assert_not_more(work_of(guard.last_sent), 10)
