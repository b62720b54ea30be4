# This source follows the recipe's `shop/tasks.py`, which defines some of its names.
# ruff: noqa: F821
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path

from django.db import transaction
from django.utils import timezone

from orbit_sdk import Done, Fail, Unknown


def record(way):
    with open("runs.txt", "a") as runs:
        runs.write(f"{way} {current_tenant()}\n")


@task(retry=3)
def note(way):
    record(way)


@task(steps=True, takes_context=True, key=lambda order_id: f"fulfil/{order_id}", tags="order:7")
def fulfil(context, order_id):
    context.wait_for("approved")
    context.gather([context.child(pack)])


@task(steps=True, takes_context=True)
def pack(context):
    context.step("record", record, "child")
    context.gather([context.child(note, args=["grandchild"])])


@task(tags=lambda order_id: f"order:{order_id}")
def remind(order_id): ...


def remind_tomorrow():
    return remind.using(run_after=timezone.now() + timedelta(days=1)).enqueue(8)


@task(key="meet", unique=True, sequence_key="meet", resource_key="meet", fairness_key="meet")
def meet(order_id):
    """Ends only if the tasks of both tenants run at the same time."""
    Path(f"{current_tenant()}.arrived").touch()
    deadline = time.monotonic() + 60
    while len(list(Path().glob("*.arrived"))) < 2:
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.05)
    record("meet")


@task
async def in_coroutine():
    record("aenqueue")


@task(process=True, takes_context=True)
def in_process(context):
    record("process")
    context.publish(note, args=["child-of-process"])


@task(atomic=True)
def in_transaction():
    record("atomic")
    transaction.on_commit(partial(note.enqueue, "on_commit"))


@task(unique=True)
def after_failure():
    record("on_failure")


@task(on_failure=after_failure)
def fails_once():
    marker = Path(f"{current_tenant()}.failed")
    if not marker.exists():
        marker.touch()
        raise Fail("DECLINED")
    record("replay")


def find_charge():
    record("reconcile")
    return Done(None)


@task(unique=True)
def charge_settled(outcome):
    record("on_settled")


@task(reconcile=find_charge, on_settled=charge_settled)
def charge():
    raise Unknown


def lose_answer():
    raise Unknown


def find_step():
    record("reconcile-of-step")
    return Done(None)


@task(steps=True, takes_context=True)
def charge_in_step(context):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(record, "pool").result()
    context.using(once=True, reconcile=find_step).step("charge", lose_answer)


@task
def tick():
    record("schedule")
    tick.delete_schedule("often")


@task
def enqueue_the_others():
    note.enqueue_many([(["enqueue_many"], {})])
    for other in (in_process, in_transaction, fails_once, charge, charge_in_step):
        other.enqueue()
    tick.set_schedule("often", timedelta(seconds=1))
