"""Celery on Redis. It acknowledges a task after running it, and reserves one task per process."""

import os

from celery import Celery
from redis import Redis

from bench.compare.programs.work import perform

BROKER = f"redis://127.0.0.1:{os.environ['COMPARE_PORT']}/0"

app = Celery("compare", broker=BROKER)
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=1,
    task_ignore_result=True,
    broker_connection_retry_on_startup=True,
)


@app.task(name="work")
def work(number: int) -> None:
    perform(number)


def enqueue(number: int) -> None:
    work.delay(number)


def clear() -> None:
    with Redis.from_url(BROKER) as redis:
        redis.delete("celery", "unacked", "unacked_index")
