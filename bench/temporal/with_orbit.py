"""Submits tasks to Orbit over HTTP. As a program, this module is the worker."""

import os
from concurrent.futures import ThreadPoolExecutor

from bench.compare.programs.work import perform
from bench.compare.records import MeasurementFailed
from orbit_sdk import OrbitClient, SubmitTask, Worker

_client = OrbitClient.from_env()
_task_ids: list[str] = []


def submit(first: int, end: int, clients: int) -> None:
    def submit_one(number: int) -> str:
        task = SubmitTask(queue="default", handler="work", payload={"number": number})
        return _client.submit_task(f"task-{number}", task).task_id

    with ThreadPoolExecutor(clients) as threads:
        _task_ids.extend(threads.map(submit_one, range(first, end)))


def await_results() -> None:
    for task_id in _task_ids:
        if (state := _client.wait_task(task_id, timeout=60).state) != "SUCCEEDED":
            raise MeasurementFailed(f"the task {task_id} is {state}")


def main() -> None:
    worker = Worker.from_env(queues=["default"], concurrency=int(os.environ["COMPARE_SLOTS"]))
    worker.handler("work", version="v1")(lambda context, payload: perform(payload["number"]))
    worker.run(quiet=True)


if __name__ == "__main__":
    main()
