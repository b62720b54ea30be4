"""HTTP clients of a fleet's separate servers. As a program, this module is the `Worker` of one server."""

import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from bench.compare.programs import fleet
from orbit_sdk import BatchItem, OrbitClient, SubmitTask, Worker

BATCH_SIZE = 32
CLIENTS_PER_SERVER = 4

_numbers = itertools.count()
_clients: list[OrbitClient] = []


def connect(url: str) -> None:
    os.environ["ORBIT_URL"] = url
    _clients.extend(OrbitClient.from_env() for _ in range(CLIENTS_PER_SERVER))


def enqueue_fleet(count: int) -> None:
    for first in range(0, count, BATCH_SIZE):
        result = _clients[0].submit_tasks([BatchItem(*_next_task()) for _ in range(min(BATCH_SIZE, count - first))])
        if not result.all_accepted:
            raise RuntimeError(f"Orbit did not accept the whole batch: {result}")


def submit_singly(rate: float, seconds: float) -> None:
    """The clients take turns. Each waits for its reply, so slow servers get fewer tasks than `rate` per second."""
    began = time.monotonic()

    def submit(index: int) -> None:
        for turn in range(index, round(rate * seconds), len(_clients)):
            time.sleep(max(0, began + turn / rate - time.monotonic()))
            if time.monotonic() < began + seconds:
                _clients[index].submit_task(*_next_task())

    with ThreadPoolExecutor(len(_clients)) as threads:
        list(threads.map(submit, range(len(_clients))))


def _next_task() -> tuple[str, SubmitTask]:
    number = next(_numbers)
    return f"task-{number}", SubmitTask(queue="default", handler=fleet.name_of(number), payload={"number": number})


def main(url: str) -> None:
    os.environ["ORBIT_URL"] = url
    fleet.slow_down_prefetching()
    worker = Worker.from_env(queues=["default"], concurrency=int(os.environ["COMPARE_SLOTS"]))
    for name in fleet.NAMES:
        worker.handler(name, version="v1")(lambda context, payload: fleet.perform(payload["number"]))
    worker.run()


if __name__ == "__main__":
    main(sys.argv[1])
