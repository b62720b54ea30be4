"""A worker with thousands of handlers and more than 64 queues."""

import pytest

from orbit_sdk import ConfigError, OrbitClient, SubmitTask, Worker
from orbit_sdk.contract.limits import HELLO_HANDLERS_MAX
from orbit_sdk.worker.handling.handlers import Handlers


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["aged", "strict"])
def test_a_worker_with_the_most_handlers_and_70_queues_runs_tasks(orbit_server, policy):
    with OrbitClient.from_credentials_file(getattr(orbit_server, policy).path, url=orbit_server.url) as client:
        queues = [client.create_queue(f"large-{number}").name for number in range(70)]
        names = [f"shop.department.jobs.task_{number}" for number in range(HELLO_HANDLERS_MAX)]
        worker = Worker.from_credentials(client.credentials, queues=queues)
        for name in names:
            worker.handler(name)(lambda ctx, payload, name=name: name)
        used = [*names[::500], names[-1]]
        tasks = [SubmitTask(queue, name, None) for queue in (queues[0], queues[-1]) for name in used]
        ids = [client.submit_task(f"large-{number}", task).task_id for number, task in enumerate(tasks)]

        with worker:
            results = [client.wait_task(task_id, timeout=240).result for task_id in ids]

    assert results == used * 2


def test_handler_names_that_exceed_a_frame_are_refused_at_registration():
    handlers = Handlers()

    with pytest.raises(ConfigError, match="names of a worker's handlers must fit"):
        for number in range(HELLO_HANDLERS_MAX):
            handlers.add(lambda ctx, payload: None, name=f"{'任' * 120}{number}", version="v1")
