"""The cases, for unittest. They run in a process of their own, while `manage.py orbit` works in another."""

import os

import django
from django import tasks as api  # noqa: F401
from django.apps import apps
from django.tasks import exceptions  # noqa: F401

django.setup()

InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError
_timed_out = []


def ended(result):
    """Wait for the task. After one timeout the worker is presumed dead, and the other cases fail quickly."""
    from orbit_sdk import WaitTimeout

    try:
        return result.wait(2 if _timed_out else 60)
    except WaitTimeout:
        _timed_out.append(result.id)
        raise


def notes(subject):
    rows = apps.get_model("library", "Note").objects.filter(subject=subject)
    return list(rows.order_by("pk").values_list("text", flat=True))


def log_of_tasks():
    with open(os.environ["PROJECT_LOG"]) as log:
        return log.read()
