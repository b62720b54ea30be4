"""The tasks for Django's Tasks framework."""

from django.tasks import task
from django.utils.module_loading import import_string

from bench.compare.programs import fleet
from bench.compare.programs.project import accounts
from bench.compare.programs.project.settings import IS_ORBIT_DJANGO, QUEUE_APP
from bench.compare.programs.work import perform


@task
def work(number: int) -> None:
    perform(number)


@task
def credit(number: int) -> None:
    accounts.credit(number)


if IS_ORBIT_DJANGO:
    # An import statement would make mypy check the SDK's models against the server's settings.
    orbit_task = import_string("orbit_sdk.contrib.django.task")

    @orbit_task(retry=3)
    def credit_with_retry(number: int) -> None:
        accounts.credit(number)

    @orbit_task(atomic=True)
    def credit_atomically(number: int) -> None:
        accounts.credit(number)


if QUEUE_APP != "orbit_sdk.contrib.celery":
    fleet_task = task
    if IS_ORBIT_DJANGO and fleet.KEYS:
        fleet_task = orbit_task(fairness_key=lambda number: f"key-{number % fleet.KEYS}")
    elif IS_ORBIT_DJANGO and fleet.RETRIES:
        fleet_task = orbit_task(retry=fleet.RETRIES)
    globals().update({name: fleet_task(fleet.task_function(__name__, name)) for name in fleet.NAMES})
