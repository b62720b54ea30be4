"""A task that runs again after a restore passes its fencing token to everything that it enqueues."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from orbit_sdk import App, Config, SubmitTask, chain
from orbit_sdk.contrib.django import outbox, task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.testing import orbit_in_memory, run_handler
from orbit_sdk.testing.simulation.attempts import LocalAttempt
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
RECOVERED_AT = 1_800_000_000
TOKEN = f"{RECOVERED_AT}000001"


@pytest.fixture(autouse=True)
def orbit(settings, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})
    settings.TASKS = settings_of()
    with orbit_in_memory() as orbit:
        yield orbit


@pytest.fixture
def rerun(monkeypatch):
    run = LocalAttempt.run

    def run_with_token(handler, token=TOKEN, accepted_at=RECOVERED_AT - 60):
        def as_offered(attempt):
            attempt.context.fencing_token, attempt.context.task.origin = token, f"digest:{accepted_at}"
            return run(attempt)

        monkeypatch.setattr(LocalAttempt, "run", as_offered)
        assert run_handler(handler, None).error is None

    return run_with_token


def charge():
    return None


def tokens_in_outbox():
    return [json.loads(entry.request).get("restore_token") for entry in OutboxEntry.objects.order_by("pk")]


def test_every_entry_in_the_outbox_has_the_token(rerun):
    django_task, app_task = task(charge), App(Config(outbox=True)).task(charge)

    def handler(ctx, payload):
        django_task.enqueue()
        django_task.using(key="own").enqueue()
        django_task.enqueue_many([((), {})])
        app_task.delay()
        app_task.enqueue_many([((), {})])
        chain(app_task.si(), app_task.si()).delay()
        outbox.submit("plain", SubmitTask("default", "charge", None))

    rerun(handler)
    django_task.enqueue()
    django_task.using(key="own").enqueue()  # The token is no part of the content.

    assert tokens_in_outbox() == [TOKEN] * 7 + [None]


def test_direct_submissions_have_it_in_coroutines_and_thread_pools(rerun, orbit):
    app_task = App().task(charge)

    async def handler(ctx, payload):
        await app_task.adelay()
        await app_task.aenqueue_many([((), {})])
        pool.submit(app_task.delay).result()

    with ThreadPoolExecutor(1) as pool:
        rerun(handler)
        pool.submit(app_task.delay).result()

    assert [row.document.get("restore_token") for row in orbit.store.tasks.values()] == [TOKEN] * 3 + [None]


@pytest.mark.parametrize("offer", [{"token": "2"}, {"accepted_at": RECOVERED_AT + 8 * 86_400}])
def test_an_ordinary_task_and_a_late_link_of_an_endless_chain_pass_nothing_on(rerun, offer):
    rerun(lambda ctx, payload: task(charge).enqueue().id, **offer)

    assert tokens_in_outbox() == [None]
