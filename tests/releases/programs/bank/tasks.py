"""The project's tasks."""

import threading

from django.db import transaction

from bank.models import Effect
from orbit_sdk import Done, NotDone, __version__
from orbit_sdk.contrib.django import task


def record(name):
    return Effect.objects.create(name=name).name


def has_happened(name):
    return Effect.objects.filter(name=name).exists()


def hang():
    threading.Event().wait()


@task(atomic=True)
def credit(name, hangs=False):
    if hangs:  # Only the completion record then says that the task has committed.
        transaction.on_commit(hang)
    return record(name)


def find_charge(name):
    return Done(name) if has_happened(name) else NotDone()


@task(reconcile=find_charge)
def charge(name):
    record(name)
    hang()


@task(unique=True)
def sync(name):
    return record(name)


@task(steps=True, takes_context=True, unique=True)
def pay_out(context, name):
    if __version__.startswith("1."):  # A recorded release writes the step that the current code resumes after.
        recorded = context.step("record", record, name, atomic=True)
    else:
        recorded = context.using(atomic=True).step("record", record, name)
    context.wait_for("approved", timeout=86_400)
    return recorded
