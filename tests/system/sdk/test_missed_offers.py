"""A task whose started offer is lost with its connection keeps its attempt."""

from dataclasses import replace

from orbit_sdk import RetryPolicy, SubmitTask, TaskState
from orbit_sdk.worker.worker import ExtensibleWorker
from tests.support.link import SilentLink
from tests.support.waiting import eventually


def test_the_last_attempt_survives_a_reconnect_for_a_new_queue(orbit, orbit_server, queue):
    new_queue = orbit.create_queue("found-later").queue_id
    with SilentLink(orbit_server.server.port) as link:
        worker = ExtensibleWorker.from_credentials(replace(orbit.credentials, url=link.url), queues=[queue])
        worker.handler("count")(lambda ctx, payload: ctx.attempt)
        with worker:
            eventually(lambda: worker.connected)
            link.fall_silent()
            task_id = orbit.submit_task("missed", SubmitTask(queue, "count", None, retry=RetryPolicy.safe(1))).task_id
            eventually(lambda: orbit.get_task(task_id).state is TaskState.RUNNING)

            worker.announce(new_queue)
            link.reset()
            task = orbit.wait_task(task_id, timeout=60)

    assert (task.error, task.state, task.result) == (None, TaskState.SUCCEEDED, 1)
