"""Handlers that a child process imports."""

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any, TypedDict

from orbit_sdk import Context


class Number(TypedDict):
    n: int


def tell_pid(ctx: Context, payload: Number | None) -> dict[str, Any]:
    ctx.progress(50, "half way")
    return {"pid": os.getpid(), "attempt": ctx.attempt, "payload": payload}


def write_log(ctx: Context, payload: Any) -> None:
    ctx.log.info("from a child")


def wait_for_cancel(ctx: Context, payload: Any) -> None:
    ctx.progress(1, "waits")
    ctx.wait_cancelled(10)
    ctx.raise_if_cancelled()


def write_reason(ctx: Context, payload: Any) -> None:
    ctx.progress(1, "runs")
    ctx.wait_cancelled(60)
    Path(payload).write_text(str(ctx.cancel_reason))


async def write_reason_in_coroutine(ctx: Context, payload: Any) -> None:
    ctx.progress(1, "runs")
    try:
        await asyncio.sleep(60)
    finally:
        write_reason(ctx, payload)


def die(ctx: Context, payload: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def stubborn(ctx: Context, payload: Any) -> None:
    ctx.progress(1, str(os.getpid()))
    time.sleep(60)


def fail(ctx: Context, payload: Any) -> None:
    raise ValueError("in the child")
