"""pgqueuer in the Django project. As a program, this module is the worker."""

import asyncio
import functools
import os
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import django
import psycopg
import uvloop
from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager
from pgqueuer.db import SyncPsycopgDriver
from pgqueuer.queries import SyncQueries

from bench.compare.programs.project.settings import SLOTS

django.setup()

from bench.compare.programs.project import accounts  # noqa: E402 (models need the setup)

DATABASE = f"postgresql://orbit@127.0.0.1:{os.environ['COMPARE_PORT']}/{os.environ['COMPARE_DATABASE']}"


async def run_worker() -> None:
    """The threads are the slots. pgqueuer's own limit also counts finished tasks that it has not logged yet."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(SLOTS))
    manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(DATABASE))))
    manager.entrypoint("credit")(credit)
    await manager.run()


async def credit(job: Job) -> None:
    await asyncio.to_thread(accounts.credit, int(job.payload))


def enqueue_task(name: str, number: int) -> None:
    _client().enqueue(name, str(number).encode())


@functools.cache
def _client() -> SyncQueries:
    return SyncQueries(SyncPsycopgDriver(psycopg.connect(DATABASE, autocommit=True)))


def migrate() -> None:
    asyncio.run(_install())


async def _install() -> None:
    connection = await asyncpg.connect(DATABASE)
    await Queries(AsyncpgDriver(connection)).install()
    await connection.close()


if __name__ == "__main__":
    uvloop.run(run_worker())
