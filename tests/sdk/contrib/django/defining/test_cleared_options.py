"""None turns debouncing off for one call, and keeps the value of any other option."""

import pytest

from orbit_sdk import App, Config, Debounce
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.testing import run_handler
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
OPTIONS = {"timeout": 5, "expires_in": 60, "resource_key": "r", "fairness_key": "f", "debounce": Debounce("d", 1)}


def work():
    return None


def test_it_overrides_the_decorator_and_the_settings_until_it_is_set_again(orbit, settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", OrbitBackend.known_tasks.copy())
    settings.TASKS = settings_of(DEFAULTS=OPTIONS)
    declared = task(**OPTIONS)(work)

    cleared = declared.using(**dict.fromkeys(OPTIONS)).using(priority=1)

    assert options_of(cleared).given().keys() == OPTIONS.keys() - {"debounce"}
    assert options_of(cleared.using(debounce=OPTIONS["debounce"])) == options_of(declared)


def test_it_applies_to_an_app_task_and_to_a_child(orbit):
    declared = App(Config(default_queue="default")).task(**OPTIONS)(work)
    members = dict.fromkeys(["attempt_timeout_ms", "expires_in_ms", "resource_key", "fairness_key", "debounce"])
    requests = [declared.request(**dict.fromkeys(OPTIONS))]

    run_handler(lambda ctx, payload: requests.append(ctx.child(declared, **members)), None)

    assert [[name for name in members if getattr(one, name) is None] for one in requests] == [["debounce"]] * 2
