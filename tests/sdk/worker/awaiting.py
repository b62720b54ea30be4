"""Tests of async tasks' connections, for a module that provides `served` with its own database settings."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.sdk.fake_node import QUEUE, FakeNode, running_node
from tests.support.server import ROOT

PROGRAM = Path(__file__).with_name("program_with_awaits.py")
CROWD = 60
DJANGO, APP = PREFIXES = ["__main__.", ""]
for_both_kinds = pytest.mark.parametrize("prefix", PREFIXES, ids=["Django", "App"])


@contextmanager
def serving(python: str | Path, database_url: str, **settings: object) -> Iterator[FakeNode]:
    url = parse_database_url(database_url)
    database = {"ENGINE": f"django.db.backends.{url.engine}", "NAME": url.name, "USER": url.user}
    database |= {"PASSWORD": url.password, "HOST": url.host, "PORT": url.port, **settings}
    with running_node() as node:
        node.requeues_released = True
        command = [str(python), "-P", str(PROGRAM), node.url, QUEUE, json.dumps(database)]
        with subprocess.Popen(command, env={"PYTHONPATH": str(ROOT / "sdk")}) as worker:
            try:
                yield node
            finally:
                worker.kill()


def results_of(node: FakeNode, handler: str, *args: object, count: int = 1, **fields: Any) -> list[Any]:
    payload = {"args": list(args), "kwargs": {}}
    attempts = [node.submit(handler, payload, **fields) for _ in range(count)]
    reports = [node.report_of(attempt) for attempt in attempts]
    assert [report.error for report in reports] == [None] * count
    return [json.loads(report.result or "null") for report in reports]


class AwaitingTasks:
    @for_both_kinds
    def test_many_tasks_await_at_once_with_few_connections(self, served: FakeNode, prefix: str) -> None:
        results_of(served, "reset")

        assert max(results_of(served, f"{prefix}crowd", count=CROWD)) <= 10

    @for_both_kinds
    @pytest.mark.parametrize("kind", ["queries", "transaction", "iterator", "enqueue", "thread", "middleware's query"])
    def test_finished_work_leaves_no_connection(self, served: FakeNode, prefix: str, kind: str) -> None:
        results_of(served, f"{prefix}release", kind)

    @for_both_kinds
    @pytest.mark.parametrize(
        "kind", ["SET", "lock", "temporary table", "transaction", "iterator", "new cursor", "used cursor"]
    )
    def test_state_survives_an_await(self, served: FakeNode, prefix: str, kind: str) -> None:
        assert results_of(served, f"{prefix}keep", kind) == [True]

    def test_an_atomic_step_leaves_no_connection(self, served: FakeNode) -> None:
        results_of(served, f"{DJANGO}workflow")

    def test_a_setting_from_middleware_survives_an_await(self, served: FakeNode) -> None:
        assert results_of(served, f"{DJANGO}keep", "middleware's SET") == [True]

    @for_both_kinds
    def test_a_series_of_queries_does_not_connect_for_each(self, served: FakeNode, prefix: str) -> None:
        assert results_of(served, f"{prefix}series")[0] < 25
