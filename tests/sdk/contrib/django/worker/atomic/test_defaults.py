"""`atomic` in DEFAULTS also applies to tasks whose other effects must not repeat, so it implies no retry."""

from unittest.mock import patch

import pytest

from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
ERRORS = {"declined": LookupError, "other": ValueError, "crash": Unknown}
charges = []


@pytest.fixture(autouse=True)
def project(orbit):
    charges.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        yield


def charge(error=None):
    charges.append("card")
    if error is not None:
        raise ERRORS[error](error)


def run_all(orbit):
    for _ in range(6):
        orbit.run_pending()
        orbit.advance(120)


@pytest.mark.parametrize(
    ("defaults", "own", "error", "count"),
    [
        ({}, {}, "declined", 1),
        ({}, {}, "crash", 1),
        ({"retry_on": LookupError}, {}, "declined", 1),
        ({"retry": 2}, {}, "declined", 2),
        ({"retry": 2, "retry_on": LookupError}, {}, "other", 1),
        ({}, {"retry": 4}, "declined", 4),
        ({}, {"atomic": True}, "declined", 3),
        ({}, {"retry_on": LookupError}, "declined", 3),
        ({}, {"retry_on": LookupError}, "other", 1),
        ({}, {"retry_on": LookupError}, "crash", 1),
    ],
)
def test_a_card_is_charged_again_only_if_an_option_says_so(orbit, settings, defaults, own, error, count):
    settings.TASKS = settings_of(DEFAULTS={"atomic": True, **defaults})
    result = task(**own)(charge).enqueue(error)

    run_all(orbit)

    assert (len(charges), orbit.get_task(result.id).state) == (count, "FAILED")


def test_a_call_can_ask_for_retries(orbit, settings):
    settings.TASKS = settings_of(DEFAULTS={"atomic": True})
    task(charge).using(retry=2).enqueue("declined")

    run_all(orbit)

    assert len(charges) == 2


def publish_and_wait(context):
    context.publish(task(charge))
    context.gather([context.child(task(charge))])
    context.sleep("wait", 60)


def test_a_waiting_workflow_keeps_the_children_that_had_the_implied_retries(orbit, settings):
    settings.TASKS = settings_of(TASK_OPTIONS={"*.charge": {"atomic": True}})
    task(charge)
    result = task(steps=True, takes_context=True)(publish_and_wait).enqueue()
    orbit.run_pending()
    settings.TASKS = settings_of(DEFAULTS={"atomic": True})

    run_all(orbit)

    assert (len(charges), orbit.get_task(result.id).state) == (2, "SUCCEEDED")
