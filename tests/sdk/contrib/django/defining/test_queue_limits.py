"""The system checks of QUEUE_LIMITS."""

import pytest
from django.core.checks import run_checks

from orbit_sdk import StartRate
from orbit_sdk.contrib.django import OrbitBackend
from tests.support.sdk.backend import settings_of


@pytest.fixture
def check(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})

    def messages(limits):
        settings.TASKS = settings_of(QUEUE_LIMITS=limits)
        return {one.id: one.msg for one in run_checks(databases=[]) if "QUEUE_LIMITS" in one.msg}

    return messages


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (["email"], "QUEUE_LIMITS must be a dictionary"),
        ({"max_running": 3}, "QUEUE_LIMITS['max_running'] must be a dictionary of that queue's limits"),
        ({7: {}}, "a queue name in QUEUE_LIMITS must be a string"),
        ({"email": {"paused": True}}, "unknown keys in QUEUE_LIMITS['email']: paused. Valid keys are max_unfinished"),
        ({"email": {"max_running": "3"}}, "['email']['max_running'] must be an integer from 0"),
        ({"email": {"max_unfinished": -1}}, "['max_unfinished'] must be an integer from 0"),
        ({"email": {"key_max_running": True}}, "['key_max_running'] must be an integer from 0"),
        ({"email": {"start_rate": "5/week"}}, "['start_rate'] must be a string of the form STARTS/PERIOD"),
        ({"email": {"start_rate": "0/s"}}, "['start_rate']: the number of starts must be an integer from 1"),
        ({"email": {"key_start_rate": "1/32d"}}, "['key_start_rate']: the period in milliseconds must be"),
    ],
)
def test_an_error_names_the_field_and_the_rule(check, limits, expected):
    assert expected in check(limits)["orbit_sdk.E001"]


@pytest.mark.smoke
def test_only_a_misspelled_queue_gets_a_warning(check):
    limits = {"max_running": 0, "max_unfinished": None, "start_rate": "1/31d", "key_start_rate": StartRate(1, 1)}

    assert check({"email": limits}) == {}
    assert "['emial'] matches no queue" in check({"emial": limits})["orbit_sdk.W018"]


@pytest.mark.parametrize("name", ["QUEUE_LIMITS", "NODE"])
def test_an_option_outside_options_gets_a_warning(settings, monkeypatch, name):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = {"default": settings_of()["default"] | {name: {}}}

    assert f"TASKS['default']: {name} has no effect outside OPTIONS." in [one.msg for one in run_checks(databases=[])]
