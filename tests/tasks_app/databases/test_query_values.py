"""The backends write plain values into a statement themselves. The server gets what the driver would have sent."""

from typing import Any

import pytest
from django.db import connection
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from tasks_app.databases.dialect import with_plain_values
from tasks_app.databases.transactions import reading

VALUES = st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.binary() | st.text() | st.text("a1'\\%s\n")


@pytest.mark.mariadb_only("SQLite binds its values")
@settings(suppress_health_check=list(HealthCheck))
@given(values=st.lists(VALUES, min_size=1, max_size=6), first=st.sampled_from(["1", "'%%'", "'%%s'"]))
@example(values=["a'b", "%s", "a\\", "", "READY", "٣", True, None, -1], first="1")
def test_a_statement_is_sent_as_the_driver_would_write_it(database: None, values: list[Any], first: str) -> None:
    sql = f"DO {first}{', %s' * len(values)}"
    with connection.cursor() as cursor:
        cursor.execute(sql, values)
        assert cursor._executed.endswith(cursor._mogrify(sql, values))


@pytest.mark.usefixtures("database")
def test_values_come_back_as_they_were_sent():
    values = [None, 0, -1, 2**63 - 1, True, "READY", "007", "", "it's", "\\", "%s", "100%", "a; b", "任务"]

    with reading() as tx:
        assert tx.row("SELECT " + ", ".join(["%s"] * len(values)), values) == tuple(values)
        assert tx.row("SELECT 5-%s, %s", [-2, "a"]) == (7, "a")
        assert tx.row("SELECT '100%%', %s", [1]) == ("100%", 1)


def test_the_driver_gets_only_the_values_that_may_need_escaping():
    assert with_plain_values("%s, %s, %s, %s", [1, None, "it's", "READY"]) == ("1, NULL, %s, 'READY'", ["it's"])
