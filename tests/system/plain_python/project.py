"""The tasks that a program uses, as Django tasks, App tasks and a Celery task. They report to the running `worker`."""

from functools import cache
from types import SimpleNamespace

from celery import Celery

from orbit_sdk import App, Debounce
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.worker.handling.handlers import Handlers
from tests.system.plain_python.tenants import for_tenant

ATTEMPTS = 6
WORKFLOW = {"steps": True, "takes_context": True, "retry": ATTEMPTS}
DEBOUNCE = Debounce(lambda label: label, wait=0.1)

running = SimpleNamespace(worker=None)


def workflow(context):
    return running.worker.call_workflow(context)


async def async_workflow(context):
    return await running.worker.await_workflow(context)


def send(label, moment=None):
    running.worker.history.effects[for_tenant(label)] += 1


def reindex(label):
    running.worker.world.index(label)


def child(label):
    running.worker.world.run_child(label)
    if label.startswith("bad"):
        raise ValueError("the child has failed")
    return label


def _tasks(define):
    return SimpleNamespace(
        workflow=define(workflow, **WORKFLOW),
        async_workflow=define(async_workflow, **WORKFLOW),
        send=define(send),
        reindex=define(reindex, debounce=DEBOUNCE),
        child=define(child),
    )


app = App()
celery_app = Celery("plain_python", broker="orbit://")
celery_app.conf.task_ignore_result = True
_django_tasks = _tasks(task)
LIBRARIES = {
    "django": _django_tasks,
    "app": _tasks(lambda function, **options: app.task(function, name=f"app.{function.__name__}", **options)),
    "celery": SimpleNamespace(**vars(_django_tasks) | {"send": celery_app.task(send, name="celery_send")}),
}


@cache
def handlers():
    found = Handlers()
    ProjectTasks().register(found)
    return found
