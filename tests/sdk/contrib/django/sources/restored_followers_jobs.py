# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from datetime import timedelta
from django.utils import timezone
from orbit_sdk import Unknown
from orbit_sdk.contrib.django.models import OutboxEntry


def effect(name):
    with open("effects.txt", "a") as file:
        file.write(name + " ")


@task
def refund(name):
    effect(name)


@task(retry=2)
def safe_refund(name):
    effect(name)


@task
def ship(name, outcome):
    effect(name)


@task(retry=1, on_failure=refund)
def charge(name):
    if name != "good":
        raise ValueError


@task(retry=1, on_failure=safe_refund)
def rent(name):
    raise ValueError


@task(on_settled=None if "IS_BEHIND" in os.environ else ship)
def order(name):
    raise Unknown


def tomorrow(name):
    return charge.using(run_after=timezone.now() + timedelta(days=1)).enqueue(name).id


@task(retry=1)
def settle(result_id):
    client = order.get_backend().client
    unknown = client.get_task(result_id)
    client.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")


def enqueue_before_backup():
    charge.enqueue("failed")
    rent.enqueue("safe")
    OutboxEntry.objects.filter(key="taken").delete()
    charge.using(key="taken").enqueue("refused")
    return tomorrow("canceled-unsent")
