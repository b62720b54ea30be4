"""The auditor adds the parts to a count, and notices a wrong count and a limit that did not hold."""

from collections.abc import Iterator

import pytest

from tests.system.faults.auditor import Database, exceeded_limits, limit_was_passed, read_usage, wrong_counts

COUNTS = "unfinished, running, max_unfinished, max_running"
TABLES = {
    f"orbit_application (application_id, {COUNTS})": "('a', 1, 1, NULL, NULL)",
    f"orbit_queue (queue_id, application_id, parts_folded_at, {COUNTS})": "('q', 'a', 1, 1, 1, NULL, NULL)",
    "orbit_count_part (queue_id, application_id, unfinished, running)": "('q', 'a', 2, 1), ('q', 'a', -1, -1)",
    "orbit_task (queue_id, application_id, fairness_key, state)": (
        "('q', 'a', 'k', 'READY'), ('q', 'a', NULL, 'RUNNING'), ('q', 'a', NULL, 'FAILED')"
    ),
}


@pytest.fixture
def tables() -> Iterator[Database]:
    with Database("sqlite:///:memory:") as made:
        for table, rows in TABLES.items():
            made.rows(f"CREATE TABLE {table}")
            made.rows(f"INSERT INTO {table} VALUES {rows}")
        yield made


def test_a_count_includes_its_parts(tables: Database) -> None:
    assert wrong_counts(read_usage(tables)) == []


def test_a_lost_part_is_reported(tables: Database) -> None:
    tables.rows("DELETE FROM orbit_count_part WHERE running < 0")
    assert wrong_counts(read_usage(tables)) == [
        "orbit_queue q: counters (3, 2), rows (2, 1)",
        "orbit_application a: counters (3, 2), rows (2, 1)",
    ]


def test_a_limit_is_compared_with_the_tasks(tables: Database) -> None:
    tables.rows("UPDATE orbit_queue SET max_unfinished = 1, max_running = 1")
    assert exceeded_limits(read_usage(tables)) == ["orbit_queue q: 2 unfinished, limit 1"]


@pytest.mark.parametrize(("seen", "was_passed"), [([9, 9, 6, 2, 4], False), ([3, 5], True), ([9, 6, 7], True)])
def test_a_count_above_a_new_limit_may_only_fall(seen: list[int], was_passed: bool) -> None:
    assert limit_was_passed(seen, 4) is was_passed
