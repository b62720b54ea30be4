"""Tasks need fewer sessions of Django's PostgreSQL pool than the worker has slots."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.awaiting import AwaitingTasks, for_both_kinds, results_of, serving
from tests.support.postgres import private_postgres
from tests.support.project_environments import python_of


@pytest.fixture(scope="module")
def postgres() -> Iterator[Any]:
    with private_postgres() as server:
        yield server


@pytest.fixture(scope="module")
def served(postgres: Any) -> Iterator[FakeNode]:
    url = postgres.create_database("awaits", icu_locale="da-DK")
    with serving(python_of("pool"), url, OPTIONS={"pool": True}) as node:
        yield node


class TestWithPool(AwaitingTasks): ...


def test_the_pool_of_a_child_process_has_only_the_connection_that_it_uses(served: FakeNode) -> None:
    assert results_of(served, "pool_size", count=3) == [1] * 3


@for_both_kinds
@pytest.mark.parametrize(
    ("pool_seconds", "fields"), [(1, {}), (600, {"attempt_timeout_ms": 16_000})], ids=["pool", "task"]
)
def test_synchronous_tasks_get_a_connection_each_before_a_timeout(
    postgres: Any, prefix: str, pool_seconds: int, fields: dict[str, int]
) -> None:
    url = postgres.create_database(f"small_{len(prefix)}_{pool_seconds}", icu_locale="da-DK")
    pool = {"min_size": 1, "max_size": 2, "timeout": pool_seconds}

    with serving(python_of("pool"), url, OPTIONS={"pool": pool}) as node:
        assert results_of(node, f"{prefix}meet", count=6, **fields) == [None] * 6
