"""No time that the API accepts, or has accepted, breaks a page or a list."""

from typing import Any

import pytest

from tasks_app.instants import parse_rfc3339
from tasks_app.models import Task
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import START, TASKS, World, detail
from tests.tasks_app.api.callers import Caller

EXTREMES = ["0001-01-01T00:00:00+23:59", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z", "9999-12-31T23:59:59-23:59"]
NO_OUTBOX = "0" * 32


@pytest.fixture(params=["Pacific/Kiritimati", "America/Adak"])
def pages(request: pytest.FixtureRequest, settings: Any, world: World, operator: Any) -> Any:
    """Opens the lists and every task, in a time zone at either end of the day."""
    settings.TIME_ZONE = request.param
    caller = Caller.of(world.tenant)

    def open_all() -> None:
        tasks = list(Task.objects.all())
        for address in (START, TASKS, "/admin/tasks_app/auditentry/", *map(detail, tasks)):
            assert operator.get(address).status_code == 200, address
        for path in ("/v1/tasks", "/v1/events", *(f"/v1/tasks/{task.pk}" for task in tasks)):
            assert caller.get(path).status == 200, path

    return open_all


def deliver(caller: Caller, *, sent_at: int, written_at: int) -> Any:
    task = caller.task_body(expires_in_ms=60_000, debounce={"key": "k", "wait_ms": 1})
    row = {"kind": "CALL", "key": f"{sent_at}-{written_at}", "position": 1, "written_at": written_at, "task": task}
    return caller.post("/v1/outbox:deliver", {"outbox": NO_OUTBOX, "sent_at": sent_at, "rows": [row]})


def test_a_relays_absurd_times_are_refused_by_name(world: World):
    caller = Caller.of(world.tenant)
    batch = {"items": [{"idempotency_key": "k", "task": caller.task_body(expires_in_ms=60_000)}]}

    refusal = deliver(caller, sent_at=10**17, written_at=f.now())
    (answer,) = deliver(caller, sent_at=f.now(), written_at=10**18).data["answers"]
    of_header = caller.post("/v1/tasks:batch", batch, HTTP_ORBIT_ENQUEUED=f"{10**17},{f.now()}")

    assert (refusal.status, "sent_at" in refusal.error["message"]) == (400, True)
    assert (answer["status"], "written_at" in answer["message"]) == ("REFUSED", True)
    assert (of_header.status, "Orbit-Enqueued" in of_header.error["message"]) == (400, True)
    assert not Task.objects.exists()


def test_a_relays_most_extreme_times_are_shown(world: World, pages: Any):
    for sent_at, written_at in ((2**53, 0), (0, 2**53)):
        (answer,) = deliver(Caller.of(world.tenant), sent_at=sent_at, written_at=written_at).data["answers"]
        assert answer["status"] == "DONE"
    pages()


@pytest.mark.parametrize("at", [-(10**17), 10**18])
def test_a_stored_time_beyond_the_calendar_is_shown(world: World, pages: Any, at: int):
    f.set_columns(world.ready().pk, deadline_at=at)
    f.set_columns(world.ready(delay_ms=60_000).pk, available_at=at)
    f.sweep()
    pages()


@pytest.mark.parametrize("time", EXTREMES)
def test_an_extreme_time_in_a_request_is_refused_or_shown(world: World, pages: Any, time: str):
    caller, queue = Caller.of(world.tenant), {"queue_id": world.tenant.queue_id}
    f.wait(world.started(), until=max(parse_rfc3339(time), 0))
    query = time.replace("+", "%2B")
    answers = [
        caller.submit(available_at=time),
        caller.get(f"/v1/tasks?created_from={query}"),
        caller.get(f"/v1/tasks?created_to={query}"),
        caller.get(f"/v1/events?since={query}"),
        caller.post("/v1/tasks:run-now", {**queue, "as_of": time}),
    ]
    pages()
    answers += [caller.post("/v1/tasks:cancel", {**queue, bound: time}) for bound in ("created_from", "created_to")]

    assert {answer.status for answer in answers} <= {200, 201, 400}
    pages()
