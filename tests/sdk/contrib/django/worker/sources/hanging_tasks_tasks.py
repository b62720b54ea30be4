# ruff: noqa: ASYNC110, ASYNC240
import asyncio
import os
import time
from contextlib import suppress
from orbit_sdk import App, Config
from orbit_sdk.contrib.django import task
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.running import children, processes

# By default, a report has two seconds before its child is killed or its worker restarts. A busy machine needs more.
children.OVERDUE_SECONDS = processes.KILL_SECONDS = stuck.OVERDUE_SECONDS = stuck.GRACE_SECONDS = 120
stuck.WAIT_SECONDS = 60  # The first child must be free when its task has ended.

app = App(Config(middleware=["orbit_sdk.contrib.sentry.report_to_sentry"]))


def call_provider():
    while not os.path.exists("release"):
        time.sleep(0.1)


async def await_provider():
    while not os.path.exists("release"):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0.1)


@task(timeout=0.1)
def in_thread():
    call_provider()


@task(process=True)
def start_a_process():
    pass


@task(timeout=5, process=True)
def in_process():
    call_provider()


@task(timeout=0.1)
async def blocks_its_loop():
    call_provider()


@task(timeout=0.1)
async def ignores_cancellation():
    await await_provider()


@app.task(timeout=0.1)
async def of_app():
    await await_provider()


@app.task(timeout=0.1)
async def of_app_stops():
    await asyncio.sleep(600)


@task(timeout=0.1, takes_context=True)
def stops(context):
    context.wait_cancelled(600)
    context.raise_if_cancelled()


@task
async def without_timeout():
    while not os.path.exists("release"):
        await asyncio.sleep(0.1)


@task(timeout=600)
def in_time():
    pass
