"""A worker whose handlers start processes, hang, or show their token."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from typing import Any

from orbit_sdk import Context, Worker
from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.stopping import exit_reports
from orbit_sdk.worker.supervision.process import run_unsupervised

stuck.GRACE_SECONDS = exit_reports.EXIT_SECONDS = 0.2
worker = Worker.from_env(queues=["reports"], concurrency=1, name="program", drain_timeout=5)


@worker.handler("pool in thread")
@worker.handler("pool in process", process=True)
def use_pool(ctx: Context, payload: Any) -> list[int]:
    with multiprocessing.Pool(2) as pool:
        numbers = pool.map(abs, [-1, -2])
        pool.apply_async(time.sleep, (120,))  # leaving the block has to terminate this process
        pool.apply(os.getpid)
    return numbers


@worker.handler("start program", process=True)
def start_program(ctx: Context, payload: Any) -> None:
    with subprocess.Popen(["/bin/sleep", "120"]):
        ctx.progress(1)


@worker.handler("token", process=True)
def token(ctx: Context, payload: Any) -> list[Any]:
    return [os.getpid(), ctx._require_publisher().client.credentials.token]


@worker.handler("hang")
async def hang(ctx: Context, payload: Any) -> None:
    ctx.progress(1)
    call = asyncio.ensure_future(asyncio.to_thread(time.sleep, 120))
    while not call.done():
        try:
            await asyncio.shield(call)
        except asyncio.CancelledError:
            ctx.log.info("ignored")


if "as-command" in sys.argv:
    run_unsupervised(worker, json=False)
else:
    worker.run()
