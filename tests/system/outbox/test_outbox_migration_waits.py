"""A project's `migrate` says what a change to the outbox is waiting for."""

from contextlib import closing
from unittest.mock import Mock

import pytest
from django.apps import apps
from django.db import connection, connections, transaction
from django.db.models.signals import pre_migrate

from orbit_sdk.contrib.django.migrations import _waits
from tests.support import engine

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
TABLE = "orbit_outbox_outboxentry"


@pytest.mark.skipif(engine.chosen_engine() == engine.SQLITE, reason="SQLite does not show who waits")
def test_a_blocked_change_is_reported(transactional_db, monkeypatch):
    monkeypatch.setattr(connections["default"], "execute_wrappers", [])
    app = apps.get_app_config("orbit_outbox")
    pre_migrate.send(app, app_config=app, using="default", plan=[], verbosity=0)

    with closing(connection.copy()) as other:
        other.inc_thread_sharing()
        other.set_autocommit(False)
        other.cursor().execute(f"SELECT 1 FROM {TABLE}")
        write = Mock(side_effect=lambda line: other.rollback())
        monkeypatch.setattr(_waits, "sys", Mock(stderr=Mock(write=write)))
        unlimited = "SET LOCAL lock_timeout = 0" if connection.vendor == "postgresql" else "DO 0"
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(unlimited)
            cursor.execute(f"ALTER TABLE {TABLE} ALTER priority SET DEFAULT 0")
            transaction.set_rollback(True)

    assert "Orbit's migration is waiting for" in write.call_args_list[0].args[0]
