"""Workers beside a scripted node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from orbit_sdk import Worker, WorkerRefused
from tests.sdk.fake_node import QUEUE, FakeNode, running_node
from tests.sdk.worker.running import MakeWorker


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with running_node() as peer:
        yield peer


@pytest.fixture
def make_worker(node: FakeNode) -> Iterator[MakeWorker]:
    """Makes workers of the node. What a test has left running is stopped afterwards."""
    made: list[Worker] = []

    def make(**options: Any) -> Worker:
        options = {"queues": [QUEUE], "concurrency": 4, "name": "tester", "drain_timeout": 5.0, **options}
        made.append(Worker(node.url, "orbit_test_token", **options))
        return made[-1]

    yield make
    for worker in made:
        worker.stop()
        with suppress(WorkerRefused):
            worker.close()


@pytest.fixture
def worker(make_worker: MakeWorker) -> Worker:
    return make_worker()
