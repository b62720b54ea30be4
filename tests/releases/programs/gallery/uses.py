"""Each function calls a part of the SDK that a process loads on first use. So this module imports none of them."""

import asyncio
import io
import pickle
import secrets
from datetime import timedelta
from importlib import import_module

from django.core.management import call_command
from django.db import transaction
from django.test import Client
from django.utils import timezone

SECONDS = 120.0


def _tasks():
    return import_module("gallery.tasks")


def _value_of(result):
    assert result.wait(timeout=SECONDS).status == "SUCCESSFUL", result.errors
    return result.return_value


def urls():
    result_id = Client().get("/resize/").content.decode()
    assert _value_of(_tasks().resize.get_result(result_id)) == 2


def admin_site():
    from django.contrib.auth.models import User

    client = Client()
    client.force_login(User.objects.create_superuser(secrets.token_hex()))
    assert client.get("/orbit/admin/").status_code == 200
    client.force_login(User.objects.create_user(secrets.token_hex()))
    assert client.get("/orbit/admin/").status_code == 403


def immediate_backend():
    _run_tasks("immediate")


def outbox():
    _run_tasks("default")


def direct_submission():
    _run_tasks("direct")


def _run_tasks(backend):
    tasks = _tasks()
    workflow = tasks.publish.using(backend=backend).enqueue(1)
    workflow.signal("approved", "yes")
    assert _value_of(tasks.resize.using(backend=backend, key=secrets.token_hex()).enqueue(2)) == 4
    assert _value_of(tasks.index.using(backend=backend).enqueue(3)) == 3
    assert _value_of(workflow) == [4, "yes"]
    rejected = tasks.reject.using(backend=backend).enqueue().wait(timeout=SECONDS)
    assert rejected.errors[0].exception_class is ValueError
    assert rejected.progress.percent == 50
    assert tasks.reject.using(backend=backend).enqueue(asks_for_retry=True).wait(timeout=SECONDS).status == "FAILED"
    canceled = tasks.publish.using(backend=backend).enqueue(1)
    canceled.cancel()
    assert canceled.wait(timeout=SECONDS).status == "FAILED"


def dummy_backend():
    assert _tasks().resize.using(backend="dummy").enqueue(1).status == "READY"


def many_calls():
    for backend in ("default", "direct"):
        results = _tasks().resize.using(backend=backend).enqueue_many([([1], {}), ([2], {})])
        assert [_value_of(result) for result in results] == [2, 4]


def stored_results():
    result = pickle.loads(pickle.dumps(asyncio.run(_tasks().resize.aenqueue(1))))
    assert _value_of(result) == 2
    assert _tasks().resize.get_result(result.metadata["task_id"]).return_value == 2


def cancel_in_transaction():
    with transaction.atomic():
        result = _tasks().resize.using(run_after=timezone.now() + timedelta(days=1)).enqueue(1)
        result.cancel()
    assert result.wait(timeout=SECONDS).metadata["orbit_state"] == "CANCELED"


def schedules():
    name = secrets.token_hex()
    _tasks().resize.set_schedule(name, "0 7 1 1 *", args=[1])
    _tasks().resize.delete_schedule(name)


def tags():
    """Releases before 1.9.0 have none."""
    from orbit_sdk import __version__

    if __version__ == "1.8.0":
        return
    tag, resize = secrets.token_hex(), _tasks().resize
    result = resize.using(tags=tag, run_after=timezone.now() + timedelta(days=1)).enqueue(1)
    assert [found.id for found in resize.get_backend().find_results(tag=tag)] == [result.id]
    resize.get_backend().cancel_all(tag=tag)
    assert result.wait(timeout=SECONDS).metadata["orbit_state"] == "CANCELED"


def system_checks():
    call_command("check", stdout=io.StringIO())


def relay():
    """A web process of a release before 1.10.0 must restart before it can become a relay."""
    from orbit_sdk import __version__

    if __version__ in ("1.8.0", "1.9.0"):
        return
    result = _tasks().resize.enqueue(1)
    call_command("orbit_outbox_relay", "--once", stdout=io.StringIO())
    assert _value_of(result) == 2


def celery_tasks():
    double = _tasks().double
    assert (double.s(1) | double.s()).delay().get(timeout=SECONDS, disable_sync_subtasks=False) == 4
    double.apply_async([0], countdown=600).revoke()
    assert len(double.app.control.inspect().active()) == 1


DJANGO = [urls, admin_site, immediate_backend, dummy_backend, outbox, direct_submission, many_calls, stored_results]
DJANGO += [cancel_in_transaction, schedules, tags, system_checks, relay]
CELERY = [celery_tasks, urls, immediate_backend, system_checks]
