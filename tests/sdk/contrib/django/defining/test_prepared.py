"""What `enqueue()` derives once for a task is derived again when anything that decides it changes."""

import json
import weakref
from datetime import datetime, timedelta
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from django.utils import timezone

from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError
from orbit_sdk.contrib.django.defining import prepared
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.models import attempt_scope
from orbit_sdk.tasks import options
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
current_tenant = Mock()


@pytest.fixture(autouse=True)
def _own_tasks(orbit, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})


def work(name="a"):
    return name


def stored(member):
    return [json.loads(entry.request).get(member) for entry in OutboxEntry.objects.order_by("pk")]


def test_the_options_and_the_submission_are_checked_once(monkeypatch):
    for name in ("checked_options_of", "check_submission"):
        monkeypatch.setattr(prepared, name, Mock(wraps=getattr(prepared, name)))
    declared = task(work)

    declared.enqueue("a")
    declared.enqueue("b")

    assert (prepared.checked_options_of.call_count, prepared.check_submission.call_count) == (1, 1)
    assert [payload["args"] for payload in stored("payload")] == [["a"], ["b"]]


def test_changed_settings_apply(settings):
    declared = task(work)
    for changed in ({}, {"DEFAULTS": {"timeout": 1}}, {"TASK_OPTIONS": {"*": {"timeout": 2}}}, {}):
        settings.TASKS = settings_of(**changed)
        declared.enqueue()
    settings.TASKS = settings_of(TASK_OPTIONS={"*": {"retry_on": OSError}})

    assert stored("attempt_timeout_ms") == [None, 1000, 2000, None]
    with pytest.raises(InvalidTaskError, match="retry_on needs retry"):
        declared.enqueue()


def test_a_changed_policy_applies(settings):
    declared = task(work)
    for policy in ("AGED", "STRICT"):
        settings.TASKS = settings_of(POLICY=policy)
        declared.enqueue()

    assert stored("priority") == [1, 0]


def test_each_call_gets_its_own_tenant(settings):
    settings.TASKS = settings_of(CURRENT_TENANT=f"{__name__}.current_tenant")
    declared = task(resource_key="r")(work)
    for current_tenant.return_value in (1, 2, None, 1):
        declared.enqueue()

    assert stored("resource_key") == ["tenant:1/r", "tenant:2/r", "r", "tenant:1/r"]


def test_using_and_key_functions_apply_to_one_call():
    declared = task(fairness_key=lambda name: name)(work)

    declared.enqueue("a")
    declared.using(fairness_key="fixed").enqueue("b")
    declared.enqueue("c")

    assert stored("fairness_key") == ["a", "fixed", "c"]
    assert len({entry.fairness_hash for entry in OutboxEntry.objects.all()}) == 3


def test_each_call_gets_the_current_restore_token():
    declared = task(work)
    for token in (None, "1800000000000001", None):
        with attempt_scope.current_scope.set(attempt_scope.Scope(restore_token=token)):
            declared.enqueue()

    assert stored("restore_token") == [None, "1800000000000001", None]


def test_a_start_time_is_checked_at_each_call(monkeypatch):
    now = timezone.now()
    later = task(expires_in=90)(work).using(run_after=now + timedelta(seconds=60))
    later.enqueue()
    monkeypatch.setattr(options, "datetime", Mock(now=lambda zone: now - timedelta(seconds=60)))

    with pytest.raises(InvalidTaskError, match="must be longer than that wait"):
        later.enqueue()


def test_the_two_instants_of_a_repeated_hour_stay_apart():
    declared, first = task(work), datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))

    declared.using(run_after=first).enqueue()
    declared.using(run_after=first.replace(fold=1)).enqueue()

    assert len(set(stored("available_at"))) == 2


def test_nothing_outlives_the_task_of_one_call():
    for_call = task(work).using(timeout=5)
    for_call.enqueue()
    kept = weakref.ref(prepared.prepared(for_call, for_call.get_backend()))

    del for_call

    assert kept() is None


def test_arguments_that_do_not_fit_are_refused_after_some_that_do():
    declared = task(work)
    declared.enqueue("a")
    declared.enqueue(name="a")

    for args, kwargs in [(["a", "b"], {}), (["a"], {"name": "b"}), ([], {"other": "a"})] * 2:
        with pytest.raises(TypeError, match="does not accept these arguments"):
            declared.enqueue(*args, **kwargs)
