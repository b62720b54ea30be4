"""The log names the cause of a database error, and never quotes data."""

import logging
from contextlib import closing

import pytest
from django.conf import settings
from django.db import Error
from django.db.utils import ConnectionHandler

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings
from tasks_app.databases import login_watch
from tasks_app.databases.transactions import CommitOutcomeUnknown
from tasks_app.observability import telemetry
from tests.support import engine
from tests.support.databases import private_database
from tests.support.proxies import proxy_to
from tests.support.server import ROOT

pytestmark = pytest.mark.database
SECRET = "canary71"
INCIDENTS = {
    "read-only": {
        engine.POSTGRESQL: ("SET default_transaction_read_only = on", "25006", "read-only"),
        engine.MYSQL: ("SET SESSION TRANSACTION READ ONLY", 1792, "READ ONLY"),
        engine.SQLITE: ("PRAGMA query_only = 1", "SQLITE_READONLY", "readonly"),
    },
    "full": {
        engine.POSTGRESQL: (
            f"DO $$ BEGIN RAISE disk_full USING MESSAGE = 'No space left', DETAIL = '{SECRET}'; END $$",
            "53100",
            "No space left",
        ),
        engine.MYSQL: ("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'is full'", 1114, "is full"),
        engine.SQLITE: ("PRAGMA max_page_count = 1", "SQLITE_FULL", "disk is full"),
    },
}


@pytest.fixture(scope="module")
def url():
    with private_database("logged") as url:
        yield url


@pytest.fixture
def database(url, django_db_blocker, monkeypatch):
    monkeypatch.setattr(telemetry, "_logged_at", {})
    handler = ConnectionHandler({"default": database_settings(parse_database_url(url), base=ROOT)})
    monkeypatch.setattr(login_watch, "connections", handler)
    with django_db_blocker.unblock(), closing(handler["default"]) as database:
        with database.cursor() as cursor:
            if database.vendor == engine.POSTGRESQL:
                cursor.execute("CREATE SCHEMA IF NOT EXISTS orbit")
            cursor.execute("CREATE TABLE IF NOT EXISTS item (name varchar(20) UNIQUE, n int CHECK (n < 9))")
        yield database


def error_of(database, sql, *params):
    with pytest.raises(Error) as caught, database.cursor() as cursor:
        cursor.execute(sql, params or None)
    return caught.value


@pytest.mark.smoke
@pytest.mark.parametrize("incident", INCIDENTS)
def test_an_incident_is_logged_with_its_code_and_message(database, caplog, incident):
    cause, code, message = INCIDENTS[incident][database.vendor]
    with pytest.raises(Error) as caught, database.cursor() as cursor:
        list(map(cursor.execute, [cause, "CREATE TABLE another (n int)"]))
    at_commit = CommitOutcomeUnknown(str(caught.value))
    at_commit.__cause__ = caught.value

    telemetry.database_failed("incident", caught.value)
    telemetry.database_failed("incident", at_commit)
    telemetry.loop_failing("sweep", caught.value)

    logged = [(record.code, message in record.detail, SECRET in record.detail) for record in caplog.records]
    assert logged == [(code, True, False)] * 3


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO item VALUES (%s, 1), (%s, 1)",
        "INSERT INTO item VALUES (%s, 10), (%s, 10)",
        "INSERT INTO item VALUES (%s, %s)",
        "INSERT INTO missing VALUES (%s, %s)",
        "INSERT INTO %s %s",
    ],
)
def test_neither_a_line_nor_a_traceback_quotes_data(database, caplog, sql):
    options = dict(settings.LOGGING["formatters"]["line"])
    formatter = options.pop("()")(**options)
    error = error_of(database, sql, SECRET, SECRET)

    telemetry.database_failed("data", error)
    telemetry.loop_failing("sweep", error)
    logging.getLogger("orbit").error("failed", exc_info=error)

    text = "".join(map(formatter.format, caplog.records))
    assert "Traceback" in text and SECRET not in text


@pytest.mark.server_only("SQLite has no login")
def test_a_refused_login_is_logged_without_its_password(database, caplog):
    database.close()
    database.settings_dict |= {"USER": "stranger", "PASSWORD": SECRET}

    telemetry.database_failed("login", error_of(database, "SELECT 1"))

    (record,) = caplog.records
    assert "stranger" in record.detail and SECRET not in record.detail


@pytest.mark.server_only("SQLite has no login")
def test_an_outage_is_no_refused_login(database, url):
    with proxy_to(url) as proxy:
        database.settings_dict |= {"HOST": "127.0.0.1", "PORT": proxy.port}
        assert login_watch.lasting_refusal() is None
        proxy.refuse()
        assert login_watch.lasting_refusal() is None


@pytest.mark.postgresql_only("it gives no code for this")
def test_too_many_connections_are_named_and_are_no_refused_login(database, caplog):
    limit = f'ALTER DATABASE "{database.settings_dict["NAME"]}" CONNECTION LIMIT %s'
    with database.cursor() as cursor:
        cursor.execute(limit, [0])
        try:
            telemetry.database_failed("full", error_of(database.copy(), "SELECT 1"))
            assert login_watch.lasting_refusal() is None
        finally:
            cursor.execute(limit, [-1])

    assert "too many connections" in caplog.records[0].detail
