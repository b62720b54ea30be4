"""With `Config(outbox=True)`, a flow commits and rolls back with the transaction."""

from decimal import Decimal

import pytest
from django.db import transaction

from orbit_sdk import App, Config, Credentials, chain, chord, group
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import orbit_in_memory

pytestmark = pytest.mark.django_db


def test_a_rollback_leaves_nothing_and_needs_no_server() -> None:
    app = App(Config(Credentials("http://orbit.invalid", "token"), outbox=True, submit_seconds=0))
    echo = app.task(name="echo")(lambda value: value)

    with transaction.atomic():
        for flow in [chain(echo.s(1), echo.s()), group(echo.s(1)), chord([echo.s(1)], echo.s())]:
            flow.delay()
        assert OutboxEntry.objects.count() == 3
        transaction.set_rollback(True)

    assert not OutboxEntry.objects.exists()
    assert app._client is None


def test_a_committed_flow_runs_once_in_the_queues_of_its_parts() -> None:
    app = App(Config(outbox=True))
    echo = app.task(name="echo")(lambda value: value)
    total = app.task(name="total", queue="reports")(lambda prices: sum(prices))
    flow = chord([echo.s(Decimal("0.10")), echo.s(Decimal("0.20"))], total.s())

    with orbit_in_memory() as orbit:
        first, second = flow.apply_async(key="k"), flow.apply_async(key="k")
        Relay(orbit).run_once()
        orbit.run_pending(app)

        assert (first.deduplicated, second.deduplicated) == (False, True)
        assert repr(first.get(0)) == "Decimal('0.30')"
        assert [task.handler for task in orbit.list_tasks(queue="reports")] == ["total"]
