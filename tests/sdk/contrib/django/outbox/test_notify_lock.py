"""A commit that notifies holds a lock of the whole cluster while it waits for a standby."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from django.db import connections
from django.db.utils import ConnectionHandler

from orbit_sdk.contract import notifications
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from tests.sdk.fake_api import a_task
from tests.support.databases import connect
from tests.support.postgres import USER, private_postgres
from tests.support.sdk.backend import aliases
from tests.support.waiting import eventually

pytestmark = [pytest.mark.database, pytest.mark.postgresql_only("only it has notifications")]
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
SETTINGS = ("synchronous_standby_names = 'absent'", "synchronous_commit = local", "fsync = off")


@pytest.fixture(scope="module")
def locked():
    """A server on which another program holds the lock."""
    with private_postgres(*SETTINGS) as server, connect(server.url) as admin, connect(server.url) as other:
        admin.execute("CHECKPOINT")  # The checkpointer announces synchronous standbys to the sessions.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(other.execute, "SET synchronous_commit = on; CREATE TABLE public.other (); NOTIFY other")
            try:
                eventually(lambda: admin.execute(f"SELECT {WAITING}").rowcount)
                yield server
            finally:
                admin.execute(f"SELECT pg_cancel_backend(pid) {WAITING}")


@pytest.fixture
def project(locked, settings, django_db_blocker):
    settings.TASKS = aliases(default={})
    place = {"HOST": "127.0.0.1", "PORT": locked.port, "USER": USER, "NAME": "postgres"}
    databases = {"default": {}, "locked": {"ENGINE": "django.db.backends.postgresql", **place}}
    with django_db_blocker.unblock(), closing(ConnectionHandler(databases)["locked"]) as connection:
        connections["locked"] = connection
        with connection.schema_editor() as editor:
            editor.create_model(OutboxEntry)
        yield connection
        del connections["locked"]


def test_a_task_is_enqueued_while_the_lock_is_held(project, caplog):
    caplog.set_level("INFO", "orbit_sdk.outbox")
    project.connection.execute("SET lock_timeout = '1h'")

    for _ in range(2):
        entries.add(new_outbox_key(), a_task(), using="locked")

    assert OutboxEntry.objects.using("locked").count() == 2
    assert caplog.text.count("lock timeout") == 1
    assert project.connection.execute("SHOW lock_timeout").fetchone() == ("1h",)


@pytest.mark.parametrize("name", ["psycopg", "psycopg2"])
def test_both_drivers_give_up_and_stay_usable(locked, name):
    driver = pytest.importorskip(name)
    with closing(driver.connect(locked.url)) as session:
        session.autocommit = True

        with pytest.raises(driver.OperationalError, match="lock timeout"):
            notifications.notify(session, "channel")

        assert notifications.is_idle(session)
