"""procrastinate's Django integration. As a program, this module is the worker."""

import asyncio

import django
from procrastinate.contrib.django import app

from bench.compare.programs.procrastinate_worker import run_worker

django.setup()

from bench.compare.programs.project import accounts  # noqa: E402 (models need the setup)

app.task(name="credit")(accounts.credit)


def enqueue_task(name: str, number: int) -> None:
    app.tasks[name].defer(number=number)


if __name__ == "__main__":
    with app.replace_connector(app.connector.get_worker_connector()):
        asyncio.run(run_worker(app))
