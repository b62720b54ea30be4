"""How `on_settled` saves its cursor in the event feed, and recovers when Orbit rejects it."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from django.test import override_settings

from orbit_sdk import App, InvalidArgument, SubmitTask, Unknown
from orbit_sdk.app import settled
from orbit_sdk.app.settled import SettledAppTasks
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.worker.settled import SettledTasks
from orbit_sdk.models.events import EventPage
from orbit_sdk.tasks.settled import read_feed
from orbit_sdk.testing import InMemoryOrbit, orbit_in_memory
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
RECORDED: list[int] = []


def charge(order: int) -> None:
    raise Unknown("the bank did not answer")


def record(order: int, outcome: str) -> None:
    RECORDED.append(order)


def invalid(field: str) -> InvalidArgument:
    return InvalidArgument(code="INVALID_ARGUMENT", status=400, message="is not valid", details=[{"field": field}])


class SignedFeed:
    """The feed of an in-memory Orbit, which like a server accepts only the cursors of its current secret key."""

    def __init__(self, events: Callable[..., EventPage]) -> None:
        self.secret_key = "first"
        self._events = events

    def __call__(self, *, after: str | None = None, **options: Any) -> EventPage:
        if after is not None and not after.startswith(self.secret_key):
            raise invalid("after")
        page = self._events(after=after and after.removeprefix(self.secret_key), **options)
        return replace(page, next_cursor=self.secret_key + page.next_cursor)


@pytest.fixture
def orbit() -> Iterator[InMemoryOrbit]:
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    RECORDED.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@pytest.fixture
def feed(orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch) -> SignedFeed:
    feed = SignedFeed(orbit.events)
    monkeypatch.setattr(orbit, "events", feed)
    return feed


@pytest.fixture
def app() -> App:
    app = App()
    app.task(name="charge", on_settled=app.task(name="record")(record))(charge)
    return app


def settle(orbit: InMemoryOrbit, task_id: str) -> None:
    unknown = orbit.get_task(task_id)
    orbit.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")


def restarts(caplog: pytest.LogCaptureFixture) -> list[str]:
    """The levels of the log records about a rejected cursor."""
    return [entry.levelname for entry in caplog.records if "rejected the saved cursor" in entry.getMessage()]


@pytest.mark.parametrize("outbox_is_pruned", [False, True])
def test_a_project_runs_each_follower_once_across_a_new_secret_key(
    orbit: InMemoryOrbit, feed: SignedFeed, caplog: pytest.LogCaptureFixture, outbox_is_pruned: bool
) -> None:
    first, second = task(on_settled=task(record))(charge).enqueue_many([((1,), {}), ((2,), {})])
    orbit.run_pending()
    settle(orbit, first.id)
    orbit.run_pending()
    settle(orbit, second.id)
    if outbox_is_pruned:
        OutboxEntry.objects.all().delete()

    feed.secret_key = "second"
    orbit.run_pending()

    assert RECORDED == [1, 2]
    assert restarts(caplog) == ["WARNING"]


@pytest.mark.parametrize("worker_is_new", [False, True])
def test_an_app_runs_each_follower_once_across_a_new_secret_key(
    orbit: InMemoryOrbit, feed: SignedFeed, app: App, caplog: pytest.LogCaptureFixture, worker_is_new: bool
) -> None:
    first, second = app.tasks["charge@v1"].enqueue_many([((1,), {}), ((2,), {})])
    orbit.run_pending(app.handlers)
    settle(orbit, first.id)
    worker = SettledAppTasks(app)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(settled, "EVENTS_PER_CHECKPOINT", 1)
        worker.run_once(orbit)
    orbit.run_pending(app.handlers)
    settle(orbit, second.id)

    feed.secret_key = "second"
    (SettledAppTasks(app) if worker_is_new else worker).run_once(orbit)
    orbit.run_pending(app.handlers)
    SettledAppTasks(app).run_once(orbit)  # A later worker finds a valid cursor.

    assert RECORDED == [1, 2]
    assert restarts(caplog) == ["WARNING"]


def test_a_reader_behind_retention_continues_where_it_was(caplog: pytest.LogCaptureFixture) -> None:
    details = [{"field": "after", "reason": "is behind retention", "cursor": "resumed"}]
    client = Mock(events=Mock(side_effect=[InvalidArgument(code="", status=400, message="", details=details), "page"]))

    assert read_feed(client, "old", wait_ms=None) == ("page", True)
    assert client.events.call_args.kwargs["after"] == "resumed"
    assert "Retention has deleted" in caplog.text


def test_a_rejected_cursor_is_replaced_even_if_the_feed_is_empty(orbit: InMemoryOrbit, feed: SignedFeed) -> None:
    FeedPosition.objects.create(pk=7, cursor="unsigned")

    assert SettledTasks(orbit).run_once() == 0

    assert FeedPosition.objects.get().cursor == feed().next_cursor


def test_only_the_first_read_starts_near_the_end(orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = []

    def events(*, after: str | None, **options: Any) -> EventPage:
        starts.append(after)
        return EventPage((), "end")

    monkeypatch.setattr(orbit, "events", events)

    for _ in range(2):
        SettledTasks(orbit).run_once()

    assert starts == ["-1000", "end"]


def test_another_invalid_argument_keeps_the_cursor(orbit: InMemoryOrbit, monkeypatch: pytest.MonkeyPatch) -> None:
    def events(*, after: str | None, **options: Any) -> EventPage:
        if after is not None:
            raise invalid("wait_ms")
        return EventPage((), "start")

    monkeypatch.setattr(orbit, "events", events)
    FeedPosition.objects.create(pk=7, cursor="saved")

    with pytest.raises(InvalidArgument):
        SettledTasks(orbit).run_once()

    assert FeedPosition.objects.get().cursor == "saved"


@pytest.mark.parametrize("aliases", [("default", "billing", "mail"), ("billing", "mail", "default")])
def test_backends_in_different_namespaces_keep_their_own_cursors(
    aliases: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    servers = {alias: InMemoryOrbit(queues=["default"]) for alias in aliases}
    for alias, server in servers.items():
        server.events = SignedFeed(server.events)
        server.events.secret_key = alias
        server.submit_task("one", SubmitTask("default", "work", None))

    with override_settings(TASKS={alias: settings_of(CLIENT=server)["default"] for alias, server in servers.items()}):
        events_read = [SettledTasks(servers[alias], backend=alias).run_once() for alias in aliases * 2]

    assert events_read == [1, 1, 1, 0, 0, 0]
    assert restarts(caplog) == []


def record_without_order(outcome: str) -> None:
    RECORDED.append(0)


def test_a_follower_with_the_wrong_parameters_fails_and_is_not_skipped(orbit: InMemoryOrbit) -> None:
    charged = task(on_settled=task(record_without_order))(charge).enqueue(order=1)
    orbit.run_pending()

    settle(orbit, charged.id)
    orbit.run_pending()

    assert [one.handler for one in orbit.list_tasks() if one.state == "FAILED"] == [f"{__name__}.record_without_order"]
