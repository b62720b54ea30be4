"""The project's tasks. Each effect is a line of a file, so a repeated effect is a duplicate."""

import asyncio
from pathlib import Path

from orbit_sdk import Debounce
from orbit_sdk.contrib.django import task

EFFECTS = Path("effects.log")


class Declined(Exception):
    pass


def record(name):
    with EFFECTS.open("a") as log:
        print(name, file=log)
    return name


@task(queue_name="work")
def send(text):
    return record(text)


@task(queue_name="work", debounce=Debounce(lambda product, title: product, wait=1))
def reindex(product, title):
    return record(f"{product} {title}")


def pack():
    send.enqueue("in a step")
    return record("packed")


def charge():
    record("declined")
    raise Declined


@task(queue_name="work", steps=True, takes_context=True)
def fulfil(context):
    send.enqueue("welcome")
    for number in range(2):
        send.enqueue(f"item {number}")
    send.using(key="invoice").enqueue("invoice")
    context.step("pack", pack)
    try:
        context.using(once=True, refused=(Declined,), retry=1).step("charge", charge)
    except Declined:
        send.enqueue("alert")
    reindex.enqueue("stock", "reserved")
    approver = context.wait_for("approved", timeout=86_400)
    send.enqueue("shipped")
    return approver


@task(queue_name="work", steps=True, takes_context=True)
async def review(context):
    await asyncio.gather(send.aenqueue("left"), send.aenqueue("right"))
    approver = await context.wait_for("approved", timeout=86_400)
    await send.aenqueue("reviewed")
    return approver


@task(queue_name="work", steps=True, takes_context=True)
def abandon(context):
    context.wait_for("approved", timeout=86_400)
    record("not abandoned")
