from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task


@task(backend="billing", on_settled="shop.tasks.settled")
def charge():
    raise Unknown


@task(backend="billing")
def settled(outcome): ...
