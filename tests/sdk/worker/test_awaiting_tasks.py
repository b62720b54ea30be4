"""A task that awaits holds no database connection, unless it has left something there."""

import sys
from collections.abc import Iterator

import pytest

from orbit_sdk.contract.outbox.clock import NOW_US_SQL
from orbit_sdk.worker.databases.session_state import leaves_state
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.awaiting import CROWD, DJANGO, PREFIXES, AwaitingTasks, results_of, serving
from tests.support.databases import private_database


@pytest.fixture(scope="module")
def served() -> Iterator[FakeNode]:
    with private_database("awaits") as url, serving(sys.executable, url) as node:
        yield node


@pytest.mark.database
@pytest.mark.server_only("SQLite has no limit on connections, so tasks keep theirs")
class TestWithoutPool(AwaitingTasks): ...


@pytest.mark.database
@pytest.mark.server_only("SQLite has no limit on connections, so tasks keep theirs")
def test_persistent_connections_last_between_async_tasks_unless_they_may_have_state() -> None:
    with private_database("persistent") as url, serving(sys.executable, url, CONN_MAX_AGE=600) as node:
        assert max(results_of(node, f"{DJANGO}crowd", count=CROWD)) <= 10
        assert len({results_of(node, f"{prefix}session")[0] for prefix in PREFIXES * 5}) == 1

        results_of(node, f"{DJANGO}set_tenant")
        assert results_of(node, f"{DJANGO}inherited_tenant") != ["acme"]


@pytest.mark.parametrize(
    "sql",
    [
        'SELECT COUNT(*) AS "__count" FROM "set_config" WHERE UPPER("a"."b"::text) IN (%s, %s) AND "c" @> %s',
        "INSERT INTO `shop_order` (`id`) VALUES (%s) ON DUPLICATE KEY UPDATE `id` = VALUES(`id`)",
        "insert into shop.orders (id) values ('a@b; GET_LOCK(');",
        "/* f(x) */ (SELECT 1) UNION (SELECT 2) -- ; g(x)\n",
        'RELEASE SAVEPOINT "s1"',
        "SET LOCAL app.tenant = %s",
        "SELECT pg_advisory_xact_lock(%s)",
        *(f"SELECT {now}" for now in NOW_US_SQL.values()),  # An `enqueue()` on MySQL reads the clock like this.
        # Django's TruncQuarter, TruncWeek and difference of two times, on MySQL.
        "SELECT MAKEDATE(YEAR(`at`), 1) + INTERVAL QUARTER(`at`) QUARTER - INTERVAL 1 QUARTER",
        "SELECT DATE_SUB(`at`, INTERVAL WEEKDAY(`at`) DAY), TIME_TO_SEC(`a`) * 1000000 + MICROSECOND(`a`)",
    ],
)
def test_a_statement_without_lasting_effects(sql: str) -> None:
    assert not leaves_state(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "SET search_path = acme",
        "SELECT set_config('app.tenant', %s, false)",
        'SELECT activate_tenant("id") FROM "tenant"',
        'SELECT "activate_tenant" (1)',
        "SELECT acme.lower(1)",
        'SELECT 1 FROM "t" WHERE pg_try_advisory_lock("id")',
        "SELECT 1; SET ROLE acme",
        'SELECT * INTO TEMP scratch FROM "t"',
        "UPDATE `t` SET `n` = (@n := `n` + 1)",
        "/*!40101 SET NAMES latin1 */",
        "BEGIN",
        "LISTEN news",
        "LOCK TABLES t WRITE",
        "CALL setup()",
        b"SELECT 1",
    ],
)
def test_a_statement_that_may_change_its_session(sql: object) -> None:
    assert leaves_state(sql)
