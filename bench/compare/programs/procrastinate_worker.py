"""Runs a worker of procrastinate."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

from procrastinate import App


async def run_worker(app: App) -> None:
    """Synchronous tasks run in asyncio's default pool, whose six threads on two cores would leave slots unused."""
    slots = int(os.environ["COMPARE_SLOTS"])
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(slots))
    async with app.open_async():
        await app.run_worker_async(concurrency=slots)
