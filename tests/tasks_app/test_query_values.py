"""The MySQL back end writes plain values into a statement itself; the server gets what the driver would have sent."""

from typing import Any

import pytest
from django.db import connection
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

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
