"""Clients and workers accept the name of a queue that was created after their credentials file."""

import asyncio
import inspect
import secrets
import threading

import pytest

from orbit_sdk import AsyncOrbitClient, BatchItem, ConfigError, InvalidRequest, OrbitClient, Worker
from orbit_sdk.client.queue_names import make_missing_queues
from orbit_sdk.tasks.schedules import ScheduleSync, TaskPlan
from tests.sdk.fake_api import a_task

pytestmark = pytest.mark.processes


def a_key():
    return secrets.token_hex(8)


CALLS = {
    "submit_task": lambda client, queue: client.submit_task(a_key(), a_task(queue)),
    "submit_task_until_known": lambda client, queue: client.submit_task_until_known(a_key(), a_task(queue), deadline=9),
    "submit_tasks": lambda client, queue: client.submit_tasks([BatchItem(a_key(), a_task(queue))]),
    "list_tasks": lambda client, queue: client.list_tasks(queue=queue),
    "list_unknown_tasks": lambda client, queue: client.list_unknown_tasks(queue=queue),
    "cancel_tasks": lambda client, queue: client.cancel_tasks(queue=queue, dry_run=True),
    "run_tasks_now": lambda client, queue: client.run_tasks_now(queue=queue, dry_run=True),
    "replay_tasks": lambda client, queue: client.replay_tasks(a_key(), queue, limit=1),
    "get_queue": lambda client, queue: client.get_queue(queue),
    "update_queue": lambda client, queue: client.update_queue(queue, "1"),
    "lift_hold": lambda client, queue: client.lift_hold(queue),
    "resume_queue": lambda client, queue: client.resume_queue(queue),
    "pause_queue": lambda client, queue: client.pause_queue(queue),
    "queue_stats": lambda client, queue: client.queue_stats(queue),
    "set_queue_key": lambda client, queue: client.set_queue_key(queue, "customer", weight=2),
    "list_queue_keys": lambda client, queue: client.list_queue_keys(queue),
    "list_workers": lambda client, queue: client.list_workers(queue=queue),
    "delete_queue": lambda client, queue: client.delete_queue(queue),
}


def call_blocking(node, call, queue):
    with OrbitClient.from_credentials_file(node.aged.path, url=node.url) as client:
        result = call(client, queue)
        return list(result) if inspect.isgenerator(result) else result


def call_async(node, call, queue):
    async def run():
        async with AsyncOrbitClient.from_credentials_file(node.aged.path, url=node.url) as client:
            result = call(client, queue)
            return [item async for item in result] if inspect.isasyncgen(result) else await result

    return asyncio.run(run())


def test_every_method_that_takes_a_queue_is_covered():
    methods = inspect.getmembers(OrbitClient, inspect.isfunction)

    assert {name for name, method in methods if "queue" in inspect.signature(method).parameters} <= CALLS.keys()


@pytest.mark.parametrize("run", [call_blocking, call_async])
def test_a_client_finds_a_later_queue(node, orbit, queue, run):
    empty = orbit.create_queue(f"{queue}-empty").name
    results = {name: run(node, call, empty if name == "delete_queue" else queue) for name, call in CALLS.items()}

    assert len(results["list_tasks"]) == 3
    assert [key.key for key in results["list_queue_keys"]] == ["customer"]
    assert orbit.get_queue(queue).paused
    for call in CALLS.values():
        with pytest.raises(InvalidRequest, match="'typo' is not a queue id or a known queue name") as raised:
            run(node, call, "typo")
        assert raised.type is InvalidRequest  # The class's name becomes the error code of a task that fails with it.


def test_a_plan_definition_finds_a_later_queue(node, orbit, queue):
    definition = call_blocking(node, lambda client, name: client.plan_definition(a_task(name), cron="0 3 * * *"), queue)

    assert definition["task"]["queue_id"] == orbit.get_queue(queue).queue_id


def test_a_worker_with_only_a_token_finds_its_queue(node, orbit, queue):
    worker = Worker(node.url, orbit.credentials.token, queues=[queue])
    worker.handler("ping")(lambda ctx, payload: "pong")

    with worker:
        accepted = orbit.submit_task(a_key(), a_task(queue, handler="ping"))
        assert orbit.wait_task(accepted.task_id, timeout=30).result == "pong"
    with pytest.raises(ConfigError, match="^queues: 'typo' is not a queue id or a known queue name"):
        Worker(node.url, orbit.credentials.token, queues=["typo"])


@pytest.mark.parametrize("makes_queues", [True, False])
def test_a_schedule_treats_a_deleted_queue_like_a_missing_one(node, queue, makes_queues, caplog):
    stopping = threading.Event()

    def find():
        stopping.set()
        return [TaskPlan(queue, "0 0 29 2 *", "UTC", a_task(queue))]

    with OrbitClient.from_credentials_file(node.aged.path, url=node.url) as client:
        client.delete_queue(queue)
        if makes_queues:
            make_missing_queues(client)

        ScheduleSync(client.credentials, queue, find).run(stopping)

        assert (queue in [plan.name for plan in client.list_plans()]) == makes_queues
        assert ("the queue was deleted" in caplog.text) != makes_queues
