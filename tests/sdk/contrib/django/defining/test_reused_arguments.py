"""A call has the arguments that it was given, even if their objects change before it is sent."""

from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import pytest

from orbit_sdk import App, Config, Schedule, SubmitTask, chain, chord, group
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.relay import Relay
from tests.support.sdk.backend import orbit as orbit

pytestmark = pytest.mark.django_db
BATCHES = [[0, 1], [2, 3]]
STORED = []


@pytest.fixture(autouse=True)
def project(orbit):
    STORED.clear()
    with patch.dict(OrbitBackend.known_tasks, clear=True):
        yield


def batches():
    batch = []
    for number in range(4):
        batch.append(number)
        if len(batch) == 2:
            yield batch
            batch.clear()


@dataclass
class Page:
    rows: list[int]


def store(rows):
    STORED.append(rows["rows"] if isinstance(rows, dict) else rows)


def store_page(page: Page):
    STORED.append(page.rows)


def finish(*results):
    pass


@pytest.mark.parametrize("outbox", [False, True])
@pytest.mark.parametrize(
    "send",
    [
        lambda one, page, last: group(one.s(batch) for batch in batches()).delay(),
        lambda one, page, last: group([one.s(rows=batch) for batch in batches()]).delay(),
        lambda one, page, last: group(one.s({"rows": batch}) for batch in batches()).delay(),
        lambda one, page, last: group(page.s(Page(batch)) for batch in batches()).delay(),
        lambda one, page, last: chain(*(one.si(batch) for batch in batches())).delay(),
        lambda one, page, last: chord((one.s(batch) for batch in batches()), last.s()).delay(),
        lambda one, page, last: one.enqueue_many(([batch], {}) for batch in batches()),
        lambda one, page, last: page.enqueue_many(([Page(batch)], {}) for batch in batches()),
    ],
)
def test_app_tasks(orbit, send, outbox):
    app = App(Config(outbox=outbox))
    send(*map(app.task, (store, store_page, finish)))

    Relay(orbit).run_once()
    orbit.run_pending(app)

    assert sorted(STORED) == BATCHES


@pytest.mark.parametrize("sensitive", [False, True])
def test_many_calls_of_a_django_task(orbit, sensitive):
    results = task(sensitive=sensitive)(store).enqueue_many(([batch], {}) for batch in batches())

    orbit.run_pending()

    assert (sorted(STORED), [result.args[0] for result in results]) == (BATCHES, BATCHES)


@pytest.mark.parametrize(
    "describe",
    [
        lambda ctx, app, batch: ctx.child("store", batch),
        lambda ctx, app, batch: ctx.child(app.tasks["store@v1"], [batch]),
        lambda ctx, app, batch: ctx.child(task(store), [batch]),
        lambda ctx, app, batch: SubmitTask("default", "store", batch),
        lambda ctx, app, batch: app.tasks["store@v1"].request([batch]),
    ],
)
def test_children(orbit, describe):
    app = App()
    app.task(name="store")(store)
    child = partial(describe, app=app)
    parent = app.task(steps=True, name="parent")(lambda ctx: ctx.gather(child(ctx, batch=one) for one in batches()))

    parent_id = parent.delay().id
    orbit.run_pending(app)

    payloads = [orbit.get_task(one.task_id).payload for one in orbit.list_tasks(parent_task_id=parent_id)]
    assert sorted(payload["args"][0] if "args" in payload else payload for payload in payloads) == BATCHES


def test_a_list_of_children(orbit):
    app = App()
    parent = app.task(steps=True, name="parent")(lambda ctx: ctx.gather([ctx.child("store", one) for one in batches()]))

    parent_id = parent.delay().id
    orbit.run_pending(app)

    assert sorted(orbit.get_task(one.task_id).payload for one in orbit.list_tasks(parent_task_id=parent_id)) == BATCHES


def test_schedules():
    schedules = [Schedule(f"from-{one[0]}", "0 3 * * *", args=[one], kwargs={"again": one}) for one in batches()]

    assert [(one.args[0], one.kwargs["again"]) for one in schedules] == [(batch, batch) for batch in BATCHES]
