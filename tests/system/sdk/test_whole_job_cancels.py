"""Every cancel of the SDK stops a whole job and no other, with a real node and with the in-memory Orbit."""

import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import transaction

from orbit_sdk import App, Config, Debounce, OrbitClient, SubmitTask, Worker, errors
from orbit_sdk.cli.root import run
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.backend import BACKEND, fresh_tasks

pytestmark = pytest.mark.django_db
HOUR_MS = 3_600_000


@pytest.fixture
def orbit(either_orbit: OrbitClient) -> OrbitClient:
    return either_orbit


@pytest.fixture
def add(orbit: OrbitClient, queue: str, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": []}}
    monkeypatch.setattr(OrbitBackend, "client", orbit)  # The option CLIENT would bypass the outbox.
    return fresh_tasks().add.using(queue_name=queue)


@pytest.fixture
def start(orbit: OrbitClient, queue: str, add: Any) -> Iterator[Any]:
    """Runs a job that publishes a child with these options and succeeds. Returns its result and the child's ID."""
    worker = Worker.from_credentials(orbit.credentials, queues=[orbit.credentials.queue_id(queue)])
    options: dict[str, Any] = {}
    worker.handler(add.module_path)(lambda ctx, payload: ctx.publish("child", None, **options).task_id)
    if not isinstance(orbit, InMemoryOrbit):
        worker.start()

    def start(**child_options: Any) -> tuple[Any, str]:
        options.update(child_options or {"delay_ms": HOUR_MS})
        result = add.enqueue(1)
        Relay(orbit).run_once()
        if isinstance(orbit, InMemoryOrbit):
            orbit.run_pending(worker)
        return result, result.wait(60).return_value

    yield start
    worker.close()


def cancel(orbit: OrbitClient, result: Any, **options: Any) -> None:
    with transaction.atomic():
        result.cancel(**options)
    Relay(orbit).run_once()


def test_a_result_cancels_its_descendants_unless_told_otherwise(orbit: OrbitClient, start: Any) -> None:
    result, child = start()
    cancel(orbit, result, children=False)
    assert (orbit.get_task(child).state, len(result.refusals)) == ("SCHEDULED", 1)

    cancel(orbit, result)

    assert (orbit.get_task(child).state, len(result.refusals)) == ("CANCELED", 1)


def test_a_job_that_has_ended_refuses_a_cancel(orbit: OrbitClient, start: Any) -> None:
    result, child = start(expires_in_ms=1)
    assert orbit.wait_task(child, timeout=60).state == "EXPIRED"

    cancel(orbit, result, children=True)
    assert result.refusals == []
    cancel(orbit, result)
    assert [refusal.code for refusal in result.refusals] == ["FAILED_PRECONDITION"]
    with pytest.raises(errors.FailedPrecondition):
        orbit.cancel_task_tree(result.id, require_unfinished=True)


def test_a_debounced_child_ends_with_the_last_job_that_wants_it(orbit: OrbitClient, start: Any) -> None:
    (first, _), (second, reindex) = (start(debounce=Debounce("reindex", 3600)) for _ in range(2))

    cancel(orbit, second)
    assert orbit.get_task(reindex).state == "SCHEDULED"
    cancel(orbit, first)
    assert orbit.get_task(reindex).state == "CANCELED"


def test_a_tag_cancels_only_its_own_calls_of_a_unique_task(orbit: OrbitClient, add: Any) -> None:
    mine, theirs = secrets.token_hex(8), secrets.token_hex(8)
    first, joined = (add.using(unique=True, tags=tag).enqueue(1) for tag in (mine, theirs))
    Relay(orbit).run_once()

    add.get_backend().cancel_all(tag=mine)
    Relay(orbit).run_once()
    assert orbit.get_task(first.id).state == "READY"
    cancel(orbit, joined)
    assert orbit.get_task(first.id).state == "CANCELED"


@pytest.mark.parametrize("tags", ["ab", "ba"])
def test_the_client_cancels_a_debounced_task_with_its_last_tag(orbit: OrbitClient, queue: str, tags: str) -> None:
    calls = [SubmitTask(queue, "h", None, debounce=Debounce("k", 3600), tags=tag) for tag in "ab"]
    _, task_id = (orbit.submit_task(secrets.token_hex(8), call).task_id for call in calls)

    counts = [orbit.cancel_tasks(queue=queue, tag=tag).canceled for tag in tags]

    assert (counts, orbit.get_task(task_id).state) == ([0, 1], "CANCELED")


@pytest.mark.parametrize("how", ["handle", "cancel_task", "cancel_tasks"])
def test_a_waiting_parent_is_canceled_with_its_children(how: str) -> None:
    orbit = InMemoryOrbit(queues=["default"])
    app = App(client=orbit)

    @app.task(name="mail")
    def mail() -> None:
        raise AssertionError("a canceled mail was sent")

    @app.task(name="mailing", steps=True)
    def mailing(ctx: Any) -> None:
        ctx.gather([ctx.child(mail) for _ in range(40)])

    handle = mailing.delay()
    orbit.run_pending(app, limit=1)
    if how == "handle":
        handle.cancel()
    elif how == "cancel_task":
        orbit.cancel_task(handle.id, handle.task().revision)
    else:
        orbit.cancel_tasks(handler="mailing")

    assert [task.state for task in orbit.list_tasks(handler="mail")] == ["CANCELED"] * 40


@pytest.mark.parametrize(
    ("flags", "state"), [([], "CANCELED"), (["--tree"], "CANCELED"), (["--no-children"], "SCHEDULED")]
)
def test_the_command_cancels_descendants(orbit, start, monkeypatch, flags: list[str], state: str) -> None:
    result, child = start()
    monkeypatch.setattr("orbit_sdk.cli.invocation.Invocation.client", orbit)

    assert run(["task", "cancel", result.id, *flags]) == (0 if state == "CANCELED" else 1)

    assert orbit.get_task(child).state == state


@pytest.mark.parametrize("kind", ["app", "app batch", "django", "django batch"])
@pytest.mark.parametrize("children", [None, False])
def test_a_joined_call_without_the_outbox_cancels_only_itself(kind: str, children: bool | None, settings: Any) -> None:
    orbit = InMemoryOrbit(queues=["default"])
    settings.TASKS = {"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"CLIENT": orbit}}}
    if kind.startswith("app"):
        task = App(client=orbit).task(name="reindex", unique=True)(lambda number: None)
        first, joined = task.enqueue_many([((1,), {})] * 2) if "batch" in kind else (task.delay(1), task.delay(1))
    else:
        task = fresh_tasks().add.using(unique=True)
        first, joined = task.enqueue_many([((1,), {})] * 2) if "batch" in kind else (task.enqueue(1), task.enqueue(1))
        joined.refresh()

    assert joined.cancel(children=children).state == "READY"
    assert first.cancel(children=children).state == "CANCELED"


def test_a_rollback_undoes_the_cancel_of_an_app_task_with_the_outbox(orbit: OrbitClient, queue: str, add: Any) -> None:
    app = App(Config(outbox=True, default_queue=queue), client=orbit)
    handle = app.task(name="ship")(lambda: None).delay()
    Relay(orbit).run_once()

    with transaction.atomic():
        handle.cancel()
        transaction.set_rollback(True)
    Relay(orbit).run_once()

    assert handle.state == "READY"
