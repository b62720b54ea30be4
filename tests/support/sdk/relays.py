"""Runs the SDK's relay and the node's relay against the test database."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from django.conf import settings
from django.db.backends.utils import CursorWrapper

from orbit_project.config.database_urls import DatabaseUrl
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import relay as node_relay
from orbit_project.serving.outboxes.relay import Outbox
from orbit_sdk import SubmitTask
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.relay import relay
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.models import Namespace
from tests.tasks_app.factories import make_tenant

SendBatch = Callable[[], object]
QUEUE_LIMIT = 2


def collected_database() -> DatabaseUrl:
    """The test database, as an entry of ORBIT_OUTBOXES."""
    if settings.ORBIT.database_url.engine == "postgresql":
        pytest.skip("ORBIT_OUTBOXES does not accept PostgreSQL")
    return settings.ORBIT.database_url


@pytest.fixture(params=["sdk", "node"])
def send(request: pytest.FixtureRequest, transactional_db: None) -> SendBatch:
    """Sends one batch to a namespace whose queue `main` takes QUEUE_LIMIT tasks."""
    if request.param == "sdk":
        orbit = InMemoryOrbit(queues=["work"])
        orbit.create_queue("main", max_unfinished=QUEUE_LIMIT)
        return relay.Relay(orbit).run_once
    tenant = make_tenant(queue={"max_unfinished": QUEUE_LIMIT})
    namespace = Namespace.objects.select_related("application").get(namespace_id=tenant.namespace_id)
    place = OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())
    return node_relay.Outbox(place).send


def outcomes() -> dict[str, tuple[str, str]]:
    return {entry.key: (entry.state, entry.error_code) for entry in OutboxEntry.objects.all()}


@pytest.fixture
def node(transactional_db: None) -> Outbox:
    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    return Outbox(OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database()))


class Crash(BaseException):
    """Ends a relay without running any of its error handling."""


def write(*keys: str, queue: str = "work", priority: int | None = None) -> None:
    for key in keys:
        outbox.add(key, SubmitTask(queue, "h", None, priority=priority))


@contextmanager
def outbox_statements(before_update: Callable[[], object] = lambda: None) -> Iterator[list[str]]:
    """Collect the first word of each statement on the outbox's tables, on any connection."""
    verbs: list[str] = []
    execute = CursorWrapper._execute

    def observe(cursor: CursorWrapper, statement: str, *arguments: Any) -> Any:
        if "orbit_outbox_" in statement:
            verbs.append(statement.split()[0].lstrip("("))
            if verbs[-1] == "UPDATE" and verbs.count("UPDATE") == 1:
                before_update()
        return execute(cursor, statement, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CursorWrapper, "_execute", observe)
        yield verbs
