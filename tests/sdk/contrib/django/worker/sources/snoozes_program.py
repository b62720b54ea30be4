import json
from django.test import override_settings
from jobs import tasks
from orbit_sdk.testing import orbit_in_memory


def enqueue(table):
    plain = tasks.blocking, tasks.coroutine, tasks.in_child, tasks.async_workflow, tasks.workflow
    return [tasks.atomic.enqueue(table), *(one.enqueue() for one in plain)]


def values(results):
    return [str(one.errors) if one.wait(200).errors else one.return_value for one in results]


def on_worker():
    print(json.dumps(values(enqueue("on_worker"))))


def without_worker():
    with orbit_in_memory() as orbit:
        results = enqueue("in_memory")
        for _ in range(13):
            orbit.run_pending()
            orbit.advance(1)
        found = {"memory": values(results), "seen": sorted(tasks.seen)}
    with override_settings(TASKS={"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}):
        found["immediate"] = tasks.blocking.enqueue().status
    print(json.dumps(found))
