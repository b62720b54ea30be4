import os
import time
from datetime import timedelta
from django.utils import translation
from orbit_sdk import App
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.models import OutboxEntry
from shop.caller import current_tenant

app = App()
LOADED_BY = os.getpid()


def charge(order):
    with open("charges", "a") as charges:
        charges.write(f"{os.getpid()}\n")
    time.sleep(600)


@task
def print_label(item):
    return f"label {item}"


@task(takes_context=True, steps=True)
def fulfil(context, order):
    payment = context.using(once=True).step("charge", charge, order)
    approval = context.wait_for("approved", timeout=timedelta(days=2))
    label = print_label.using(queue_name="labels")
    return [payment, approval, context.gather([context.child(label, args=(item,)) for item in range(3)])]


@task(takes_context=True, steps=True)
async def count(context):
    entries = await context.step("count", OutboxEntry.objects.exists)
    return [entries, await context.gather([context.child(in_app_process)])]


@task(process=True)
def in_process():
    return [os.getpid(), OutboxEntry.objects.exists(), current_tenant.get(), translation.get_language(), LOADED_BY]


@app.task(process=True)
def in_app_process():
    return [os.getpid(), OutboxEntry.objects.exists(), LOADED_BY]


@task(retry=3, retry_on=ConnectionError)
def broken():
    raise ValueError("no such order")
