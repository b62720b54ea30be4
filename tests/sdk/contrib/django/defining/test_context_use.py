"""A task's context accepts what users commonly pass, and names their mistakes."""

from decimal import Decimal
from fractions import Fraction

import pytest

from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from tests.support.sdk.backend import orbit as orbit

pytestmark = [pytest.mark.database, pytest.mark.django_db]
body = None


def part(): ...


def job(context):
    return body(context)


async def async_job(context):
    return body(context)


@pytest.fixture
def run(orbit, monkeypatch):
    """Runs a function as the body of a task, and returns the task."""

    def run(function, name="job", **options):
        monkeypatch.setitem(globals(), "body", function)
        monkeypatch.setitem(globals(), name, task(takes_context=True, retry=1, **options)(globals()[name]))
        result = globals()[name].enqueue()
        orbit.run_pending()
        return orbit.get_task(result.id)

    OrbitBackend.known_tasks.clear()
    monkeypatch.setitem(globals(), "part", task(part))
    yield run
    OrbitBackend.known_tasks.clear()


@pytest.mark.parametrize(("given", "shown"), [(100 / 3, 33), (Decimal("99.9"), 99), (Fraction(3, 2), 1), (100.01, 100)])
def test_progress_is_rounded_down(run, given, shown):
    assert run(lambda context: context.progress(given)).raw["progress"] == {"percent": shown}


@pytest.mark.parametrize(("length", "ending"), [(1000, "字"), (1001, "…"), (5000, "…")])
def test_a_long_progress_message_is_shortened_instead_of_failing_the_task(run, length, ending):
    ended = run(lambda context: context.progress(50, "字" * length))

    assert (ended.state, ended.raw["progress"]["message"]) == ("SUCCEEDED", "字" * 999 + ending)


@pytest.mark.parametrize("given", [-0.5, 101, Decimal("nan"), True, "5"])
def test_other_progress_is_refused(run, given):
    assert "a number from 0 to 100" in run(lambda context: context.progress(given)).error.message


@pytest.mark.parametrize(
    ("mistake", "hint"),
    [
        (lambda context: context.step("m", None), "without calling"),
        (lambda context: context.using(once=True).step("m", "sent"), "without calling"),
        (lambda context: context.step("m", part, 1), ".enqueue"),
    ],
)
def test_a_step_needs_a_function(run, mistake, hint):
    failed = run(mistake, steps=True)

    assert failed.state == "FAILED"
    assert "step 'm' needs a function" in failed.error.message and hint in failed.error.message


def gather_in_a_step(context):
    context.step("parts", context.gather, [context.child(part)])
    context.gather([context.child(part)])


@pytest.mark.parametrize(
    ("function", "state"),
    [
        (lambda context: context.child(part).handler, "FAILED"),
        (lambda context: context.gather(context.child(part) for _ in range(2)), "SUCCEEDED"),
        (gather_in_a_step, "SUCCEEDED"),
    ],
)
def test_a_child_that_is_never_gathered_fails_its_parent(run, function, state):
    assert run(function, steps=True).state == state


@pytest.mark.parametrize("options", [{"name": "async_job"}, {"atomic": True}])
def test_async_and_atomic_tasks_see_their_tags(run, options):
    assert run(lambda context: list(context.tags), tags="order:22", **options).result == ["order:22"]
