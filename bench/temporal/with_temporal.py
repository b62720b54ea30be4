"""Starts standalone activities on Temporal. As a program, this module is the worker."""

import asyncio
import functools
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from temporalio import activity
from temporalio.client import ActivityHandle, Client
from temporalio.worker import Worker

from bench.compare.programs.work import perform

QUEUE = "default"
TIMEOUT = timedelta(minutes=2)

_runner = asyncio.Runner()
_handles: list[ActivityHandle[None]] = []


@activity.defn
def work(number: int) -> None:
    perform(number)


def submit(first: int, end: int, clients: int) -> None:
    numbers = iter(range(first, end))
    start = functools.partial(_client().start_activity, work, task_queue=QUEUE, schedule_to_close_timeout=TIMEOUT)

    async def submit_singly() -> None:
        for number in numbers:
            _handles.append(await start(number, id=f"task-{number}"))

    async def submit_all() -> None:
        await asyncio.gather(*(submit_singly() for _ in range(clients)))

    _runner.run(submit_all())


def await_results() -> None:
    for handle in _handles:
        _runner.run(handle.result())


@functools.cache
def _client() -> Client:
    return _runner.run(Client.connect(f"127.0.0.1:{os.environ['COMPARE_PORT']}"))


async def _serve(client: Client, slots: int) -> None:
    with ThreadPoolExecutor(slots) as threads:
        worker = Worker(
            client, task_queue=QUEUE, activities=[work], activity_executor=threads, max_concurrent_activities=slots
        )
        await worker.run()


if __name__ == "__main__":
    _runner.run(_serve(_client(), int(os.environ["COMPARE_SLOTS"])))
