"""A Django project's worker against a real node: tasks outside `tasks.py`, unknown queues, and UNKNOWN tasks."""

import json

import pytest

from orbit_sdk import SubmitTask
from tests.sdk.shell import Shell
from tests.support.sdk.django_project import SECONDS, Project

pytestmark = pytest.mark.processes


@pytest.fixture
def project(orbit_server, tmp_path):
    Shell.in_new_namespace(tmp_path, orbit_server, "default")
    project = Project(tmp_path, orbit_server.url)
    project.manage("migrate", "--verbosity", "0")
    with project.client:
        yield project


def test_the_worker_alone_runs_unknown_tasks_and_queues_and_keeps_its_running_attempts(project):
    project.run("jobs.hold.enqueue()")

    with project.worker():
        project.wait_for_file("holding")
        project.run("jobs.touch.using(queue_name='late').enqueue('touched'); jobs.doubt.enqueue()")
        project.wait_for_file("touched")
        project.wait(lambda: "shop.jobs.doubt is UNKNOWN" in project.log())
        (project.folder / "release").touch()
        (held,) = project.client.list_tasks(handler="shop.jobs.hold")
        held = project.client.wait_task(held.task_id, timeout=SECONDS)

    assert (held.state, held.attempts) == ("SUCCEEDED", 1)
    assert project.log().count("is UNKNOWN") == 1


def test_a_worker_imports_only_what_the_outbox_names_also_if_another_process_sent_it(project):
    project.run("billing.charge.enqueue()")
    project.manage("orbit_outbox_relay", "--once")
    project.run("jobs.touch.enqueue('not-sent')")
    (charge,) = project.client.list_tasks()
    payload = project.client.get_task(charge.task_id).payload  # with the id of a real outbox entry
    for key in ("first", "second"):
        project.client.submit_task(key, SubmitTask("default", "shop.foreign.run", payload))

    with project.worker("--no-relay"):
        project.wait(lambda: "shop.billing.charge is UNKNOWN" in project.log())
    assert project.log().count("No worker runs shop.foreign.run in queue default") == 1
    assert "`manage.py orbit_cli task list --state ready --handler shop.foreign.run`" in project.log()
    assert len(list(project.client.list_tasks())) == 3

    with project.worker():
        project.wait(lambda: "shop.billing.charge is UNKNOWN" in project.log())
        revision = project.client.get_task(charge.task_id).revision
        project.client.reconcile_task(charge.task_id, revision, "SUCCEEDED", "checked")
        project.wait_for_file("SUCCEEDED")
    assert not (project.folder / "foreign-was-imported").exists()


COUNT_LISTINGS = """
from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.contrib.django.worker import unserved
from orbit_sdk.worker.worker import ExtensibleWorker

class Client(OrbitClient):
    def list_tasks(self, **filters):
        self.has_listed = True
        return super().list_tasks(**filters)

def lists_after(handler):
    client.submit_task(handler, SubmitTask("default", handler, None))
    client.has_listed = False
    unserved.UnservedTasks(client, worker, "default").check_all()
    return client.has_listed

client = Client.from_credentials_file("orbit.json", url={url!r})
worker = ExtensibleWorker.from_credentials(client.credentials, queues=["default"])
worker.handlers.add(lambda ctx, payload: None, name="known", version="v1")
assert not lists_after("known")
assert lists_after("other")
"""


def test_a_worker_lists_the_backlog_only_if_it_lacks_a_handler(project, orbit_server):
    project.manage("shell", "-c", COUNT_LISTINGS.format(url=orbit_server.url))


def test_a_credential_that_cannot_submit_leaves_the_outbox_alone(project):
    path = project.folder / "orbit.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "actions": ["workers:consume"]}))
    project.run("jobs.touch.enqueue('not-sent')")

    with project.worker():
        project.wait(lambda: "orbit: worker" in project.log())

    assert "does not send the outbox" in project.log()
    assert not list(project.client.list_tasks())
