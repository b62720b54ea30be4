"""DBOS in the Django project. As a program, this module is the worker."""

import functools
import os
import signal

import django
from dbos import DBOS, DBOSClient

from bench.compare.programs.project.settings import SLOTS

django.setup()

from bench.compare.programs.project import accounts  # noqa: E402 (models need the setup)

DATABASE = f"postgresql://orbit@127.0.0.1:{os.environ['COMPARE_PORT']}/{os.environ['COMPARE_DATABASE']}"
# DBOS fills free slots only when it polls, so its default of a second would allow ten tasks per second.
POLL_SECONDS = 0.01
# Each thread keeps a Django connection, so an unlimited pool would use up those of the server.
THREADS_MAX = 2 * SLOTS


@DBOS.workflow(name="credit")
def credit(number: int) -> None:
    """A step would cost another commit, and could be repeated after a crash all the same."""
    accounts.credit(number)


def enqueue_task(name: str, number: int) -> None:
    _client().enqueue({"queue_name": "default", "workflow_name": name}, number)


@functools.cache
def _client() -> DBOSClient:
    return DBOSClient(system_database_url=DATABASE, application_name="compare")


def migrate() -> None:
    _launch()
    DBOS.destroy()


def _launch() -> None:
    DBOS(
        config={
            "name": "compare",
            "application_version": "1",
            "system_database_url": DATABASE,
            "log_level": "WARNING",
            "max_executor_threads": THREADS_MAX,
        }
    )
    DBOS.launch()
    DBOS.register_queue("default", worker_concurrency=SLOTS, polling_interval_sec=POLL_SECONDS)


if __name__ == "__main__":
    _launch()
    signal.pause()
