"""Loads a task in a child process, which imports this module before Django is set up."""

from functools import cache, partial

from orbit_sdk.contrib.celery.options import options_of
from orbit_sdk.contrib.celery.project import all_tasks, celery_app
from orbit_sdk.tasks.execution import HandlerFunction


@cache
def load_in_child(name: str) -> HandlerFunction:
    from orbit_sdk.contrib.celery.worker.execution import run_attempt
    from orbit_sdk.contrib.celery.worker.lifecycle import set_up_child

    app = celery_app()
    set_up_child(app)
    task = all_tasks(app)[name]
    return partial(run_attempt, task, options_of(task))
