"""A worker's threads in a Django project: no task gets a connection that the database has closed meanwhile."""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import sync_to_async
from django.db import connection

from orbit_sdk import App, Config, Credentials
from orbit_sdk.worker.databases import django_connections
from tests.sdk.fake_node import QUEUE, FakeNode


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("in_coroutine", [False, True])
def test_an_app_worker_leaves_a_connection_that_is_too_old(node: FakeNode, in_coroutine: bool) -> None:
    app = App(Config(credentials=Credentials(node.url, "orbit_test_token"), default_queue=QUEUE, concurrency=1))
    used: list[Any] = []

    def use_database() -> None:
        connection.ensure_connection()
        used.append(connection.connection)
        connection.close_at = time.monotonic()  # as CONN_MAX_AGE says it of a connection that has had its time

    async def in_a_thread() -> None:
        await sync_to_async(use_database)()

    app.task(name="look")(in_a_thread if in_coroutine else use_database)
    attempts = [node.submit("look", {"args": [], "kwargs": {}}) for _ in range(2)]
    with app.worker():
        for attempt in attempts:
            assert node.report_of(attempt).outcome == "SUCCEEDED"

    assert len({id(one) for one in used}) == len(used) == 2


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("change", [None, "too old", "error", "other use"])
def test_the_reset_after_a_task_serves_the_next_unless_something_changes(
    monkeypatch: pytest.MonkeyPatch, change: str | None
) -> None:
    clock = Mock(return_value=time.monotonic())
    reset = Mock(wraps=django_connections.reset_connections)
    monkeypatch.setattr(django_connections, "time", Mock(monotonic=clock))
    monkeypatch.setattr(django_connections, "reset_connections", reset)
    resets = django_connections.TaskResets()

    def run_two_tasks() -> None:
        with resets:
            connection.ensure_connection()
            connection.close_at = time.monotonic() + 600
            connection.errors_occurred = change == "error"
        if change == "too old":
            clock.return_value = connection.close_at
        elif change == "other use":
            resets.invalidate()
        with resets:
            pass

    with ThreadPoolExecutor(1) as thread:
        thread.submit(run_two_tasks).result()

    assert reset.call_count == (3 if change is None else 4)
