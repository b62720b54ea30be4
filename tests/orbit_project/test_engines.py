"""Both engines are really there, with the session settings that Orbit relies on."""

from contextlib import closing

import pytest
from django.conf import settings
from django.db import connection

from tests.support import engine
from tests.support.fixtures import Site

pytestmark = pytest.mark.each_engine


def ask(statement: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0]


@pytest.mark.django_db
def test_the_database_is_of_the_engine_that_was_asked_for_and_belongs_to_this_run_alone():
    assert connection.vendor == engine.chosen_engine()
    assert engine.database_name("main") in settings.DATABASES["default"]["NAME"]


def test_the_database_of_real_nodes_belongs_to_this_run_alone(orbit_site: Site):
    assert engine.database_name("site") in orbit_site.database_url


@pytest.mark.sqlite_only("the session of the embedded database")
@pytest.mark.django_db(transaction=True)
def test_sqlite_session():
    wanted = {"journal_mode": "wal", "synchronous": 2, "foreign_keys": 0, "busy_timeout": 20_000}

    # A new connection, because a used one keeps the lock timeout of its last transaction.
    with closing(connection.copy()) as new, new.cursor() as cursor:
        found = {pragma: cursor.execute(f"PRAGMA {pragma}").fetchone()[0] for pragma in wanted}

    assert found == wanted


@pytest.mark.mariadb_only("the session of a server database")
@pytest.mark.django_db
def test_mysql_session():
    wanted = {
        "time_zone": "+00:00",
        "innodb_lock_wait_timeout": 5,
        "sql_mode": "STRICT_TRANS_TABLES,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION",
        "character_set_client": "utf8mb4",
        "tx_isolation" if connection.mysql_is_mariadb else "transaction_isolation": "READ-COMMITTED",
    }

    assert {variable: ask(f"SELECT @@session.{variable}") for variable in wanted} == wanted
