# A test appends this source to the project's other tasks.
# ruff: noqa: F821
from datetime import timedelta

from django.db import transaction
from django.db.models import Value
from django.db.models.functions import Replace
from django.db.models.signals import post_delete
from django.dispatch import receiver
from django.utils import timezone

from orbit_sdk.contract.outbox import pruning
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import delegation

delegation.RETRY_SECONDS = pruning.PRUNE_SECONDS = 1.0


def append(name, value):
    with open(f"{name}.runs", "a") as runs:
        runs.write(f"{value} ")


@task(retry=5)
def note(name, value=0):
    append(name, value)


@task(retry=5, sequence_key=lambda name, value: name)
def note_in_order(name, value):
    append(name, value)


postponed = note.using(run_after=timezone.now() + timedelta(days=1))


@task(expires_in=timedelta(days=1))
def expiring():
    pass


@task(aliases=["jobs.tasks.former"])
def renamed(value):
    return value


def enqueue_under_former_name(key, value):
    with transaction.atomic():
        renamed.using(key=key).enqueue(value)
        OutboxEntry.objects.filter(key=key).update(request=Replace("request", Value(".renamed"), Value(".former")))


@receiver(post_delete, sender=OutboxEntry)
def note_deletion(instance, **arguments):
    append("deleted", instance.key)


@transaction.atomic
def enqueue_many(chosen, name, count):
    """Return the results' IDs, by key."""
    keys = [f"{name}-{number}" for number in range(count)]
    return {key: chosen.using(key=key).enqueue(name, number).id for number, key in enumerate(keys)}
