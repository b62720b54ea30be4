import time
from datetime import timedelta
from django.utils import timezone
from orbit_sdk.contrib.django import task


@task
def note(name):
    print("ran", name)


@task(sensitive=True)
def slow(name):
    time.sleep(0.6)
    note.enqueue(name)


@task(steps=True, takes_context=True)
def parent(context):
    context.gather([context.child(note, args=["child"])])
    slow.enqueue("follower")


@task(schedule=timedelta(days=1))
def daily():
    slow.enqueue("schedule")


def begin():
    from jobs.other import undeclared

    parent.enqueue()
    undeclared.enqueue()
    note.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("delayed")
