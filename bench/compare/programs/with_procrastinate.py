"""procrastinate on PostgreSQL, with a synchronous task. As a program, this module is the worker."""

import asyncio
import functools
import os
from collections.abc import Sequence
from typing import Any

import procrastinate
import psycopg

from bench.compare.programs.procrastinate_worker import run_worker
from bench.compare.programs.work import perform

DATABASE = f"host=127.0.0.1 port={os.environ['COMPARE_PORT']} user=orbit dbname=postgres"

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=DATABASE, min_size=2, max_size=12))


@app.task(name="work")
def work(number: int) -> None:
    perform(number)


def enqueue(number: int) -> None:
    _deferrer().defer(number=number)


def enqueue_many(numbers: Sequence[int]) -> None:
    _deferrer().batch_defer(*({"number": number} for number in numbers))


def migrate() -> None:
    _deferrer()
    app.schema_manager.apply_schema()


def clear() -> None:
    with psycopg.connect(DATABASE, autocommit=True) as connection:
        connection.execute("TRUNCATE procrastinate_jobs, procrastinate_events CASCADE")


@functools.cache
def _deferrer() -> Any:
    app.open()
    return app.configure_task("work")


if __name__ == "__main__":
    asyncio.run(run_worker(app))
