"""Orbit without Django: `OrbitClient` submits over HTTP. As a program, this module is the `Worker`."""

import functools
import os
import time
from collections.abc import Sequence
from typing import Any

from bench.compare.programs.work import perform
from orbit_sdk import BatchItem, OrbitClient, RetryPolicy, SubmitTask, Worker

RETRY = RetryPolicy.safe(3) if os.environ["COMPARE_RETRY"] else None


def enqueue(number: int) -> None:
    _client().submit_task(_key(number), _task(number))


def enqueue_many(numbers: Sequence[int]) -> None:
    result = _client().submit_tasks([BatchItem(_key(number), _task(number)) for number in numbers])
    if not result.all_accepted:
        raise RuntimeError(f"Orbit did not accept the whole batch: {result}")


def _key(number: int) -> str:
    return f"{time.time_ns()}-{number}"


def _task(number: int) -> SubmitTask:
    return SubmitTask(queue="default", handler="work", payload={"number": number}, retry=RETRY)


@functools.cache
def _client() -> OrbitClient:
    return OrbitClient.from_env()


def main() -> None:
    worker = Worker.from_env(queues=["default"], concurrency=int(os.environ["COMPARE_SLOTS"]))

    @worker.handler("work", version="v1")
    def work(context: Any, payload: Any) -> None:
        perform(payload["number"])

    worker.run()


if __name__ == "__main__":
    main()
