"""One task of each kind. Those without `retry` cannot hide an interruption."""

import asyncio
import random
import time
from pathlib import Path

from orbit_sdk.contrib.django import task
from tests.system.faults.restarted.journal import STOP_FILE, Work, doing, work_of


@task
def plain(number):
    with doing(Work("plain", number)):
        time.sleep(random.uniform(0.5, 2))


@task
async def coroutine(number):
    with doing(Work("coroutine", number)):
        await asyncio.sleep(random.uniform(0.5, 2))


@task(process=True)
def process(number):
    with doing(Work("process", number)):
        time.sleep(random.uniform(0.5, 2))


@task(retry=3)
def short(number):
    """Workers prefetch these, and the node starts them with their offers."""
    with doing(Work("short", number)):
        time.sleep(0.005)


@task(takes_context=True, steps=True, retry=2)
def workflow(context, number):
    """Lasts longer than a drain, so it has to move to another copy."""
    for work in work_of("workflow", number):
        context.using(once=True).step(f"step-{work.step}", _step, *work)


def _step(kind, number, step):
    with doing(Work(kind, number, step)):
        time.sleep(0 if Path(STOP_FILE).exists() else 0.5)
