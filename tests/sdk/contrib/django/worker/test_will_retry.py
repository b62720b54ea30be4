"""`metadata["will_retry"]` says what Orbit then does. `tests/system/sdk/test_on_failure.py` has the server's jitter."""

import pytest
from django.tasks.signals import task_finished
from django.test import override_settings

from orbit_sdk import Retry, RetryPolicy
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.testing import orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
HOUR = 3600
HOURLY = RetryPolicy.safe(3, initial_backoff_ms=HOUR * 1000, max_backoff_ms=10 * HOUR * 1000)


def fail(context, after=None, sleeps=False, is_canceled=False):
    if sleeps:
        context.sleep("nap", 10)
    if is_canceled:
        client = context.task_result.task.get_backend().client
        row = client.get_task(context.task_result.id)
        client.cancel_task(row.task_id, row.revision)
    raise ValueError if after is None else Retry(after=after)


@pytest.fixture
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


def forecasts(orbit):
    """The value of each attempt, which is also compared with the retries that took place."""
    seen = []

    def receive(task_result, **kwargs):
        seen.append(task_result.metadata["will_retry"])

    task_finished.connect(receive)
    for seconds in (11, HOUR, 2 * HOUR, 0):
        orbit.run_pending()
        orbit.advance(seconds)
    task_finished.disconnect(receive)
    assert sum(event.type == "RETRY_SCHEDULED" for event in orbit.events().items) == sum(seen)
    return seen


@pytest.mark.parametrize(
    ("options", "arguments", "expected"),
    [
        ({"expires_in": HOUR / 2}, {}, [False]),
        ({"expires_in": 2.5 * HOUR}, {}, [True, False]),
        ({"expires_in": 3.1 * HOUR}, {}, [True, True, False]),
        ({"expires_in": 1.1 * HOUR, "steps": True}, {"sleeps": True}, [True, False]),
        ({"expires_in": HOUR / 2}, {"after": 0}, [True, True, False]),
        ({"expires_in": HOUR / 2, "retry": 3}, {"after": HOUR}, [False]),
        ({"expires_in": HOUR / 2, "retry": RetryPolicy.on_request(3)}, {"after": HOUR}, [False]),
        ({"retry": 3}, {"is_canceled": True}, [False]),
    ],
)
def test_the_deadline_and_a_cancel_count(orbit, options, arguments, expected):
    task(takes_context=True, **{"retry": HOURLY, **options})(fail).enqueue(**arguments)

    assert forecasts(orbit) == expected


def test_a_reconcile_function_from_a_later_deploy_prevents_the_retry(orbit):
    task(takes_context=True, retry=3)(fail).enqueue()
    OrbitBackend.known_tasks.clear()
    task(takes_context=True, reconcile=lambda *args, **kwargs: None)(fail)

    assert forecasts(orbit) == [False]
