"""A call that is repeated with its key is the same task after a deploy has changed the task's definition."""

from unittest.mock import patch

import pytest

from orbit_sdk import App, Config, Debounce, IdempotencyConflict, SubmitTask
from orbit_sdk.contract.outbox.erasures import erased
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import OutboxConflict
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.relay.remote import RemoteOrbit
from tests.support.sdk.backend import BACKEND

pytestmark = pytest.mark.django_db
CONFLICT = (OutboxConflict, IdempotencyConflict)
CHANGES = {"retry": 4, "timeout": 70, "expires_in": 9000, "resource_key": "r", "fairness_key": "f", "priority": 3}
CHANGES |= {"unique": True, "sensitive": True}


def confirm(order): ...


def renamed(order): ...


class Project:
    def __init__(self, orbit, queue, kind, route):
        self.orbit, self.queue, self.is_app, self.route = orbit, queue, kind == "app", route

    def deploy(self, function=confirm, queue=None, **options):
        OrbitBackend.known_tasks.clear()
        options["key"] = lambda order: self.queue
        if self.is_app:
            return App(Config(outbox=self.route != "direct")).task(function, queue=queue or self.queue, **options)
        return task(function, queue_name=queue or self.queue, **options)

    def call(self, defined, order=1, **options):
        result = defined.apply_async([order], **options) if self.is_app else defined.using(**options).enqueue(order)
        return self.task_id(result)

    def task_id(self, result):
        """Empty if the relay has refused the call."""
        if self.route == "direct":
            return result.id
        Relay(self.orbit).run_once()
        entry = OutboxEntry.objects.get()
        OutboxEntry.objects.update(request=erased(entry.request))
        if self.route == "pruned":
            entry.delete()
        return entry.task_id


@pytest.fixture(params=[f"{kind} {route}" for kind in ("django", "app") for route in ("outbox", "pruned", "direct")])
def project(request, orbit, queue, settings, monkeypatch):
    kind, route = request.param.split()
    options = {"CLIENT": orbit} if route == "direct" else {}
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": options}}
    monkeypatch.setattr(OrbitBackend, "client", orbit)
    monkeypatch.setattr(App, "client", orbit)
    with patch.dict(OrbitBackend.known_tasks):
        yield Project(orbit, queue, kind, route)


@pytest.fixture
def orbit(either_orbit):
    return either_orbit


@pytest.mark.parametrize("order", [1, -1], ids=["added", "removed"])
def test_no_option_of_the_definition_conflicts(project, order):
    other_queue = project.orbit.create_queue(f"other-{project.queue}").queue_id
    before, *later = [{}, {"debounce": Debounce("d", 5)}, {**CHANGES, "queue": other_queue}][::order]
    first = project.call(project.deploy(**before))

    for options in later:
        defined = project.deploy(**options)
        assert project.call(defined) == project.task_id(*defined.enqueue_many([([1], {})])) == first != ""


@pytest.mark.parametrize("project", ["django outbox", "django direct", "app outbox", "app direct"], indirect=True)
def test_what_the_call_sets_still_conflicts(project):
    first = project.call(project.deploy(), priority=2)
    defined = project.deploy(renamed, retry=2, aliases=[f"{__name__}.confirm"])

    assert project.call(defined, priority=2) == first
    for name, value in {**CHANGES, "order": 2}.items():
        with pytest.raises(CONFLICT):
            project.call(defined, **{"priority": 2, name: value})
    with pytest.raises(CONFLICT):
        project.call(project.deploy(renamed), priority=2)


@pytest.mark.parametrize("project", ["django outbox", "app outbox"], indirect=True)
def test_a_conflict_names_only_its_causes(project):
    project.call(project.deploy())
    defined = project.deploy(renamed, retry=2, priority=3, aliases=[f"{__name__}.confirm"])

    for given, causes in [
        ({"order": 2}, "payload"),
        ({"retry": 4}, "retry"),
        ({"priority": 5}, "(payload, )?priority"),
    ]:
        with pytest.raises(OutboxConflict, match=f"different content: {causes}$"):
            project.call(defined, **given)
    with pytest.raises(OutboxConflict, match=r"^calls\[0\]: .* different content: payload$"):
        defined.enqueue_many([([2], {})])


@pytest.mark.parametrize("project", ["django pruned"], indirect=True)
def test_the_relay_knows_aliases_and_refuses_another_call(project):
    first = project.call(project.deploy())

    assert project.call(project.deploy(renamed, retry=2, aliases=[f"{__name__}.confirm"])) == first
    assert project.call(project.deploy(renamed)) == project.call(project.deploy(retry=2), order=2) == ""


@pytest.mark.parametrize("project", ["django pruned"], indirect=True)
def test_the_relay_adds_aliases_to_a_request_of_a_later_release(project):
    project.deploy(renamed, aliases=["old"])
    request = f'{{"queue":"q","handler":"{__name__}.renamed","later":1.10,"payload":null}}'

    assert RemoteOrbit(project.orbit).with_aliases(request) == request[:-1] + ',"aliases":["old"]}'


def test_the_api_still_refuses_other_options_and_names_them(orbit, queue):
    call = {"args": [], "kwargs": {}}
    orbit.submit_task(queue, SubmitTask(queue, "h", call))

    with pytest.raises(IdempotencyConflict) as conflict:
        orbit.submit_task(queue, SubmitTask(queue, "h", call, fairness_key="f"))

    assert conflict.value.detail("different_options") == ["fairness_key"]
