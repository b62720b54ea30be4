"""Starts workflows under one SDK ("before"), and resumes them under another ("after").

It prints a line for each step and child that runs, and in the end how each workflow has ended.
"""

import asyncio
import os
import sys
import time
import uuid
from functools import partial

from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, Worker

queue_name, phase = sys.argv[1:]
orbit = OrbitClient.from_env()
if phase == "before":
    orbit.create_queue(queue_name)
queue = next(one.queue_id for one in orbit.list_queues() if one.name == queue_name)
worker = Worker.from_env(queues=[queue])
options = {}  # of the gather that differs


def ran(what):
    os.write(1, f"ran {what}\n".encode())
    return what


worker.handler("child")(lambda ctx, payload: ran(payload[0]))


def gather(ctx, *names, **options):
    return ctx.gather([ctx.child("child", [name]) for name in names], **options)


@worker.handler("plain", steps=True)
def plain(ctx, payload):
    # The earliest releases have no `using`.
    once = ctx.using(once=True).step if hasattr(ctx, "using") else partial(ctx.step, once=True)
    done = [once("charge", ran, "charge"), gather(ctx), gather(ctx, "p1", "p2")]
    ctx.publish("child", ["p3"])
    done += [gather(ctx, "p4", name="named"), ctx.step("inner", gather, ctx, "p5"), gather(ctx, "p6", strict=True)]
    ctx.wait_for("deployed", timeout=3600)
    return [*done, gather(ctx, "p7")]


@worker.handler("branches", steps=True)
async def branches(ctx, payload):
    async def publish(name, seconds):
        await asyncio.sleep(seconds)
        await ctx.apublish("child", [name], sensitive=name == "b2")

    async def named(name):
        return await gather(ctx, name, name=name)

    async def unnamed():
        return await gather(ctx, "b6")

    delays = (0, 0.1) if phase == "before" else (0.1, 0)
    await asyncio.gather(*map(publish, ["b1", "b2"], delays, strict=False))
    await ctx.apublish("child", ["b3"])
    done = [await asyncio.gather(named("b4"), named("b5")), await asyncio.create_task(unnamed())]
    done.append(await gather(ctx, "b7"))
    await ctx.wait_for("deployed", timeout=3600)
    await ctx.apublish("child", ["b8"])
    return [*done, await gather(ctx, "b9")]


@worker.handler("differs", steps=True)
def differs(ctx, payload):
    ctx.step("reserve", ran, "reserve")
    done = ctx.gather([ctx.child("child", ["d1", str(uuid.uuid4())])], **options)
    ctx.wait_for("deployed", timeout=3600)
    return done


def ending(task_id):
    task = orbit.wait_task(task_id, timeout=60)
    return task.error.code if task.error else task.result


def is_waiting_for_deploy(task_id):
    task = orbit.get_task(task_id)
    assert task.error is None, task.error
    return "deployed" in [step.name for step in orbit.task_steps(task_id)]


with worker:
    for name in ("plain", "branches", "differs"):
        task_id = orbit.submit_task(queue + name, SubmitTask(queue, name, None, retry=RetryPolicy.safe())).task_id
        if phase == "before":
            while not is_waiting_for_deploy(task_id):
                time.sleep(0.05)
        else:
            orbit.signal_task(task_id, task_id, "deployed")
            ran(f"{name} to {ending(task_id)}")
    if phase == "after":
        options["strict"] = False
        ran(f"its replay to {ending(orbit.replay_task(f'{queue}-again', task_id).task_id)}")
