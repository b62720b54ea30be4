"""The task for Django's Tasks framework."""

from django.tasks import task

from bench.compare.programs.work import perform


@task
def work(number: int) -> None:
    perform(number)
