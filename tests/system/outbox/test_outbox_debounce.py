"""The newest call of a burst runs, once and last, however the relay's requests divide the calls."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F
from django.utils import timezone

from orbit_sdk import Debounce, OrbitClient, SubmitTask
from orbit_sdk.contract.idempotency_keys import new_outbox_key
from orbit_sdk.contract.outbox.rows import Answer
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import batches
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.testing import InMemoryOrbit
from tests.support.sdk.relays import client_of, intercept, set_constant
from tests.tasks_app import factories as f

pytestmark = [pytest.mark.database, pytest.mark.each_engine, pytest.mark.usefixtures("transactional_db")]
SLOW_RELAY = timedelta(seconds=5)  # between two requests; longer than the calls' wait


@dataclass
class Project:
    """After each of the relay's requests, the tasks that are due within SLOW_RELAY start, and so cannot be replaced."""

    client: OrbitClient
    relay: Relay
    ran: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))

    def request(self, rows: list[Any], send: Callable[[], list[Answer]]) -> list[Answer]:
        answers = send()
        for waiting in list(self.client.list_tasks(states=["READY", "SCHEDULED"], handler="reindex")):
            if waiting.available_at < timezone.now() + SLOW_RELAY:
                task = self.client.get_task(waiting.task_id)
                key, version = task.payload
                self.ran[key].append(version)
                self.client.cancel_task(task.task_id, revision=task.revision)
        return answers

    def drain(self) -> None:
        while self.relay.run_once().sent:
            pass
        assert not OutboxEntry.objects.filter(state="PENDING").exists()


@pytest.fixture(params=["server", "memory"])
def project(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Project:
    client = client_of(f.make_tenant()) if request.param == "server" else InMemoryOrbit(queues=["main"])
    project = Project(client, Relay(client, batch=4))
    intercept(monkeypatch, project.request)
    return project


def reindex(key: str, version: int, *, max_wait: float | None = None, **options: Any) -> SubmitTask:
    return SubmitTask("main", "reindex", [key, version], debounce=Debounce(key, 1, max_wait), **options)


def enqueue(*tasks: SubmitTask, has_given_keys: bool = False) -> None:
    entries = [batches.new_entry(new_outbox_key(), task)._replace(is_new=not has_given_keys) for task in tasks]
    batches.add_many(entries)


def backlog(count: int, priority: int = 0) -> None:
    enqueue(*[SubmitTask("main", "other", None, priority=priority)] * count)


def test_two_passes_over_the_products_run_once_for_each(project: Project) -> None:
    products = [f"product:{number}" for number in range(10)]
    enqueue(*[reindex(key, version) for version in (1, 2) for key in products])

    project.drain()

    assert project.ran == {key: [2] for key in products}


@pytest.mark.parametrize("has_given_keys", [False, True])
def test_a_group_that_exceeds_a_round_runs_only_its_urgent_last_call(
    project: Project, monkeypatch: pytest.MonkeyPatch, has_given_keys: bool
) -> None:
    set_constant(monkeypatch, "debounce.ROUND_CALLS_MAX", 6)
    backlog(12)
    enqueue(*[reindex("k", version) for version in range(20)], has_given_keys=has_given_keys)
    enqueue(reindex("k", 20, priority=9))

    project.drain()

    assert project.ran == {"k": [20]}


@pytest.mark.slow
def test_none_of_600_older_calls_runs_after_an_urgent_one(project: Project) -> None:
    project.relay = Relay(project.client)
    backlog(100)
    enqueue(*[reindex("k", version) for version in range(600)], reindex("k", 600, priority=9))

    project.drain()

    assert project.ran == {"k": [600]}


def test_a_group_that_exceeds_a_round_keeps_its_place_in_the_backlog(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_constant(monkeypatch, "debounce.ROUND_CALLS_MAX", 4)
    enqueue(reindex("k", 0))
    backlog(40)
    enqueue(*[reindex("k", version) for version in range(1, 10)])

    for _ in range(3):
        project.relay.run_once()

    assert project.ran == {"k": [9]}


def test_the_next_call_of_a_waiting_task_passes_a_backlog(project: Project) -> None:
    enqueue(SubmitTask("main", "reindex", ["k", 1], debounce=Debounce("k", 3600)))
    project.relay.run_once()
    backlog(20)
    enqueue(reindex("k", 2))

    project.relay.run_once()

    assert project.ran == {"k": [2]}


def test_a_backlog_that_is_older_than_max_wait_is_still_one_burst(project: Project) -> None:
    enqueue(*[reindex("k", version, max_wait=2) for version in range(10)])
    OutboxEntry.objects.update(created_at=F("created_at") - timedelta(hours=1))

    project.drain()

    assert project.ran == {"k": [9]}


def test_a_call_whose_successor_is_refused_still_runs(project: Project) -> None:
    enqueue(*[reindex("k", version) for version in range(4)], reindex("k", 4, priority=99))

    project.drain()

    (held,) = project.client.list_tasks(states=["SCHEDULED"])
    assert project.client.get_task(held.task_id).payload == ["k", 3]
    assert held.available_at - held.created_at <= timedelta(seconds=10)


def test_a_call_waits_for_its_successor_only_while_it_can_still_start(project: Project) -> None:
    enqueue(*[reindex("k", version, expires_in_ms=9_000) for version in range(2)], reindex("k", 4, priority=99))

    project.drain()

    (held,) = [task for task in project.client.list_tasks() if task.superseded_by is None]
    assert held.available_at < held.deadline_at


@pytest.mark.parametrize("later_state", ["SENT", "REFUSED"])
def test_a_refused_call_is_not_resent_after_a_later_one_was_sent(project: Project, later_state: str) -> None:
    enqueue(reindex("k", 1), reindex("other", 1), reindex("k", 2))
    refused = OutboxEntry.objects.order_by("id")[: 2 if later_state == "SENT" else 3]
    OutboxEntry.objects.filter(pk__in=[entry.pk for entry in refused]).update(state="REFUSED")
    project.drain()

    project.relay.retry_refused()
    project.drain()

    assert project.ran == {"k": [2], "other": [1]}


def test_a_newer_call_does_not_pass_one_that_must_be_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    relay = Relay(InMemoryOrbit(queues=["main"]), batch=2)
    versions = []

    def refuse_for_now(rows: list[Any], send: Any) -> list[Answer]:
        versions.extend(row.members["position"] - first_id for row in rows)
        return [Answer.of_error("QUEUE_FULL", "full", 3_600_000)] * len(rows)

    intercept(monkeypatch, refuse_for_now)
    enqueue(*[reindex("k", version) for version in range(5)])
    first_id = OutboxEntry.objects.earliest("id").pk

    seen = [relay.run_once().seen for _ in range(4)]

    assert set(versions) == {0, 1}
    assert seen[-1] == 0  # The calls behind them do not fill the batches.
