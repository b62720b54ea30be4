"""procrastinate's Django integration. As a program, this module is the worker."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import django
from procrastinate.contrib.django import app

from bench.compare.programs.project.settings import SLOTS

django.setup()

from bench.compare.programs.project import accounts  # noqa: E402 (models need the setup)

app.task(name="credit")(accounts.credit)


def enqueue_task(name: str, number: int) -> None:
    app.tasks[name].defer(number=number)


async def run_worker() -> None:
    """Run a worker with a thread for each slot. asyncio's default pool has only six threads on two cores."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(SLOTS))
    async with app.open_async():
        await app.run_worker_async(concurrency=SLOTS)


if __name__ == "__main__":
    with app.replace_connector(app.connector.get_worker_connector()):
        asyncio.run(run_worker())
