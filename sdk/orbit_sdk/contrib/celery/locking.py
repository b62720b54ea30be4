"""Recognizes the tasks whose `delay()` takes a lock outside the database, which a rollback does not release."""

from celery import Task
from celery.canvas import Signature

SINGLETON = "celery_singleton"
PACKAGES = (SINGLETON, "celery_once")


def takes_lock(work: Task | Signature | None) -> bool:
    if isinstance(work, Signature):
        members = getattr(work, "tasks", None) or [work.app.tasks.get(work.task)]
        return any(map(takes_lock, members))
    return any(is_based_on(package, work) for package in PACKAGES)


def is_based_on(package: str, task: Task | None) -> bool:
    bases = task.__class__.__mro__  # A shared task is a proxy, which `type()` would not see through.
    return any(base.__module__.startswith(f"{package}.") for base in bases)
