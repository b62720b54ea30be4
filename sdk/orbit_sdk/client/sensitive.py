"""Reads the payload of a sensitive task, for the parts of a worker that need it outside an attempt.

The API leaves out the payload of a task with the option `sensitive`, unless the request has `reveal`.
"""

from orbit_sdk.client.answers import one
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.wire import get, query_of
from orbit_sdk.models.tasks import Task


def task_with_payload(client: OrbitClient, task_id: str) -> Task:
    """`reveal` needs the permission `workers:consume`, so it is sent only for a sensitive task."""
    task = client.get_task(task_id)
    if not task.sensitive or task.erased_at is not None:
        return task
    return client.call(get(f"/v1/tasks/{task.task_id}", one(Task, "task", task_id=task.task_id), query_of(reveal=True)))
