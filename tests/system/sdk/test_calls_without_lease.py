"""A workflow's calls are made once although Orbit no longer accepts the records of their attempt."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

from orbit_sdk import App, Context
from tests.support.sdk.real_app import SECONDS
from tests.support.sdk.real_app import app as app


def test_a_branch_that_outlives_its_workflow_makes_its_call(app: App) -> None:
    has_ended, branches = threading.Event(), []

    @app.task(name="notify")
    def notify(text: str) -> str:
        return text

    def notify_later(text: str) -> object:
        has_ended.wait(SECONDS)
        return notify.delay(text)

    @app.task(name="with a pool", steps=True)
    def with_pool(ctx: Context) -> None:
        branches.append(pool.submit(notify_later, "pool"))

    @app.task(name="with a task", steps=True)
    async def with_task(ctx: Context) -> None:
        later = asyncio.to_thread(notify_later, "task")
        branches.append(asyncio.run_coroutine_threadsafe(later, asyncio.get_running_loop()))

    app.ensure_queues()
    with ThreadPoolExecutor(1) as pool, app.worker():
        with_pool.delay().get(SECONDS)
        with_task.delay().get(SECONDS)
        has_ended.set()
        assert [branch.result(SECONDS).get(SECONDS) for branch in branches] == ["pool", "task"]
