"""Orbit works on a server with unusual defaults, and refuses to start on one whose settings it cannot override."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import MySQLdb
import pytest

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from tasks_app.models import Namespace, Task
from tests.support.api import Api, task_request
from tests.support.databases import connect
from tests.support.fixtures import migrated_database
from tests.support.mariadb import PrivateMariaDB, start_private_mariadb
from tests.support.ports import free_port
from tests.support.server import ServerProcess, bootstrap, manage
from tests.tasks_app.factories import Tenant

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.mariadb_only("SQLite has no server settings"),
]

UNUSUAL_DEFAULTS = {
    "default_storage_engine": "MyISAM",
    "innodb_default_row_format": "compact",
    "innodb_force_primary_key": "ON",
    "lc_messages": "zh_CN",
    "autocommit": "OFF",
    "completion_type": "'RELEASE'",
    "sql_select_limit": "1",
    "sql_safe_updates": "ON",
    "max_join_size": "1",
    "max_statement_time": "0.001",
    "unique_checks": "OFF",
    "foreign_key_checks": "OFF",
    "check_constraint_checks": "OFF",
    "sql_auto_is_null": "ON",
    "auto_increment_increment": "7",
    "time_zone": "'+08:00'",
    "tx_isolation": "'SERIALIZABLE'",
    "sql_mode": "'ORACLE,NO_BACKSLASH_ESCAPES,EMPTY_STRING_IS_NULL'",
    "init_connect": "'SET NAMES latin1; START TRANSACTION'",
}


@pytest.fixture(scope="module")
def server() -> Iterator[PrivateMariaDB]:
    with start_private_mariadb(scratch=True, buffer_pool="32M", options=("--log-bin",)) as started:
        yield started


@pytest.fixture(scope="module")
def administrator(server: PrivateMariaDB) -> Iterator[Any]:
    """A cursor whose session keeps the usual settings."""
    with contextlib.closing(
        MySQLdb.connect(user="root", unix_socket=str(server.socket), autocommit=True)
    ) as connection:
        yield connection.cursor()


@pytest.fixture(scope="module")
def url(server: PrivateMariaDB, administrator: Any) -> str:
    """A database that was migrated under the unusual defaults, by an account without global privileges."""
    administrator.execute("CREATE USER plain@'127.0.0.1'")
    administrator.execute("GRANT ALL ON orbit.* TO plain@'127.0.0.1'")
    for variable, value in UNUSUAL_DEFAULTS.items():
        administrator.execute(f"SET GLOBAL {variable} = {value}")
    plain_url = server.url.replace("//orbit@", "//plain@")
    manage(plain_url, "migrate", "--verbosity", "0", DJANGO_SETTINGS_MODULE="tests.schema_settings")
    return plain_url


@contextlib.contextmanager
def global_setting(administrator: Any, variable: str, value: object) -> Iterator[None]:
    administrator.execute(f"SET @usual = @@global.{variable}, GLOBAL {variable} = %s", [value])
    try:
        yield
    finally:
        administrator.execute(f"SET GLOBAL {variable} = @usual")


def try_to_serve(url: str) -> subprocess.CompletedProcess[str]:
    return manage(url, "orbit_serve", "--bind", f"127.0.0.1:{free_port()}", check=False)


def test_tables_use_innodb_whatever_the_default_engine(url: str, administrator: Any):
    administrator.execute(
        "SELECT DISTINCT engine, row_format FROM information_schema.tables"
        " WHERE table_schema = 'orbit' AND table_name <> 'orbit_migration_lock'"
    )

    assert administrator.fetchall() == (("InnoDB", "Dynamic"),)


def test_concurrent_submits_of_one_key_create_one_task_under_unusual_defaults(url: str):
    credentials = bootstrap(url, application="shop", namespace="main", more=("--queue", "work"))
    queue_id, payload = credentials.queues["work"], {"text": "订单 \\ ' 🙂"}
    with (
        ServerProcess(url) as one,
        ServerProcess(url) as other,
        Api(one.url, credentials.token) as api,
        Api(other.url, credentials.token) as other_api,
        ThreadPoolExecutor(2) as pool,
    ):
        for key in map(str, range(10)):
            submits = [pool.submit(to.submit, queue_id, key=key, payload=payload) for to in (api, other_api)]
            assert sorted(submit.result().status for submit in submits) == [200, 201]

        tasks = api.get("/v1/tasks").expect(200).data["items"]
        assert len(tasks) == 10
        assert api.task(tasks[0]["task_id"])["payload"] == payload
    manage(url, "orbit_check")


def test_constraints_are_enforced_and_recognized_under_unusual_defaults(url: str):
    bootstrap(url, application="first", namespace="main")
    bootstrap(url, application="second", namespace="main")
    script = (
        "from django.db import IntegrityError\n"
        "from tasks_app.databases.transactions import run_transaction, violated\n"
        "for change in ('name = \"same\"', 'running = -1'):\n"
        "    try:\n"
        "        run_transaction(lambda tx: tx.execute('UPDATE orbit_application SET ' + change))\n"
        "    except IntegrityError as error:\n"
        "        print(violated(error))\n"
    )

    assert manage(url, "shell", "--verbosity", "0", "--command", script).stdout.split() == ["True", "True"]


@pytest.mark.parametrize(("variable", "value"), [("binlog_format", "STATEMENT"), ("enforce_storage_engine", "Aria")])
def test_a_setting_that_a_session_cannot_override_stops_the_start(
    url: str, administrator: Any, variable: str, value: str
):
    with global_setting(administrator, variable, value):
        results = [manage(url, "migrate", check=False), try_to_serve(url)]

    for refused in results:
        assert refused.returncode == 1
        assert f"- {variable} is {value}" in refused.stderr


def test_an_outbox_is_sent_from_a_server_that_logs_statements(url: str, administrator: Any, tenant: Tenant):
    namespace = Namespace.objects.get(namespace_id=tenant.namespace_id)
    request = json.dumps(task_request("mail")).replace('"queue_id"', '"queue"')
    administrator.execute(
        "INSERT INTO orbit.orbit_outbox_outboxentry (`key`, key_digest, request, state, attempts, task_id, error_code,"
        " error_message, next_attempt_at, created_at, updated_at)"
        " VALUES ('one', 'one', %s, 'PENDING', 0, '', '', '', '2000-01-01', '2000-01-01', '2000-01-01')",
        [request],
    )
    outbox = Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", parse_database_url(url)))

    with global_setting(administrator, "binlog_format", "STATEMENT"):
        outbox.send()

    administrator.execute("SELECT state, task_id FROM orbit.orbit_outbox_outboxentry")
    assert administrator.fetchall() == (("SENT", Task.objects.get().task_id),)


def test_a_small_packet_limit_is_a_warning(url: str, administrator: Any):
    with global_setting(administrator, "max_allowed_packet", 1024 * 1024):
        done = manage(url, "migrate", "--check")

    assert "max_allowed_packet is 1048576 bytes" in done.stderr


def test_tables_of_another_engine_stop_a_node_until_migrate_converts_them():
    with migrated_database("myisam") as url, contextlib.closing(connect(url)) as connection:
        bootstrap(url, application="shop", namespace="main")
        cursor = connection.cursor()
        cursor.execute("ALTER TABLE orbit_application ENGINE=MyISAM")
        cursor.execute("CREATE TABLE not_of_orbit (id INT PRIMARY KEY) ENGINE=MyISAM")

        refused = try_to_serve(url)
        assert refused.returncode == 1
        assert "have no transactions: orbit_application. Run manage.py migrate" in refused.stderr
        assert "orbit_application must be converted" in manage(url, "migrate", "--plan").stdout
        assert manage(url, "migrate", "--check", check=False).returncode == 1

        manage(url, "migrate")

        cursor.execute(
            "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() AND engine <> 'InnoDB'"
        )
        assert cursor.fetchall() == (("not_of_orbit",),)
        cursor.execute("SELECT name FROM orbit_application")
        assert cursor.fetchall() == (("shop",),)
