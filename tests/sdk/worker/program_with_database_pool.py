"""A worker that uses Django's PostgreSQL pool. Its arguments are a URL, a queue and the database's port."""

import asyncio
import multiprocessing
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.db import connection, transaction

from orbit_sdk import Context, Worker
from orbit_sdk.testing import run_handler

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "orbit", "HOST": "127.0.0.1"}
POOL = {"min_size": 2, "timeout": 20}
settings.configure(DATABASES={"default": {**DATABASE, "PORT": sys.argv[3], "OPTIONS": {"pool": POOL}}})
django.setup()
worker = Worker(sys.argv[1], "orbit_test_token", queues=[sys.argv[2]], concurrency=1)


def query(number: int) -> list[int]:
    """The number, the database session and the process."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s, pg_backend_pid() FROM pg_sleep(0.01)", [number])
        return [*cursor.fetchone(), os.getpid()]


@worker.handler("fork in thread")
@worker.handler("fork in process", process=True)
def fork(ctx: Context, payload: None) -> list[list[int]]:
    connection.pool.open(wait=True)  # type: ignore[attr-defined]
    with transaction.atomic():
        first = query(0)
        with multiprocessing.get_context("fork").Pool(3) as pool:
            return [first, *pool.map(query, range(1, 39)), query(39)]


@worker.handler("thread")
def use_thread(ctx: Context, payload: None) -> None:
    with ThreadPoolExecutor(1) as thread:
        thread.submit(query, 0).result()


@worker.handler("to_thread")
async def use_threads_of_the_loop(ctx: Context, payload: None) -> None:
    await asyncio.gather(*(asyncio.to_thread(query, number) for number in range(4)))


@worker.handler("transaction")
def leave_transaction(ctx: Context, payload: None) -> None:
    transaction.atomic().__enter__()


if __name__ == "__main__":
    tested = run_handler(fork, None)  # before the worker starts, which would guard these forks too
    worker.handler("fork in test helper")(lambda ctx, payload: tested.result)
    connection.close()
    worker.run()
