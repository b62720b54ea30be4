"""Runs the SDK's relay and the node's relay against the test database."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlencode

import pytest
from django.conf import settings
from django.db.backends.utils import CursorWrapper

from orbit_project.config.database_urls import DatabaseUrl
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving import outboxes as node_relay
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.relay import relay
from orbit_sdk.contrib.django.relay.remote import RemoteOrbit
from orbit_sdk.encoding.wire import Response
from orbit_sdk.testing import InMemoryOrbit
from tasks_app.models import Namespace
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import make_tenant

SendBatch = Callable[[], object]
QUEUE_LIMIT = 2
# How 1.10.0 marks a debounced entry that a newer one has replaced.
SUPERSEDED = {"state": "REFUSED", "error_code": "CANCELED", "superseded_by": "1" * 32, "fairness_hash": -1}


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


class InProcess:
    """A transport to the server's views."""

    def __init__(self, tenant):
        self._caller = Caller(tenant.token)

    def send(self, request, *, timeout):
        headers = {**request.headers, "Authorization": f"Bearer {self._caller.token}"}
        got = self._caller.client.generic(
            request.method,
            f"{request.path}?{urlencode(request.query)}",
            request.body or b"",
            "application/json",
            headers=headers,
        )
        return Response(got.status_code, {name.lower(): value for name, value in got.items()}, got.content)


def client_of(tenant):
    return OrbitClient("http://127.0.0.1", tenant.token, queues={"main": tenant.queue_id}, transport=InProcess(tenant))


def intercept(monkeypatch: pytest.MonkeyPatch, instead: Callable[..., Any]) -> None:
    """Replace every relay's requests by `instead(rows, send)`, where `send()` makes the real request."""
    for kind in (RemoteOrbit, node_relay._ThisServer):

        def request(orbit: Any, outbox_id: str, rows: Any, real: Any = kind._request) -> Any:
            return instead(rows, lambda: real(orbit, outbox_id, rows))

        monkeypatch.setattr(kind, "_request", request)


def set_constant(monkeypatch: pytest.MonkeyPatch, name: str, value: object) -> None:
    """Set a constant of `contract.outbox`, which the SDK and the server import under different names."""
    for package in ("orbit_sdk", "tasks_app"):
        monkeypatch.setattr(f"{package}.contract.outbox.{name}", value)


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
    """Collect the first word of each statement on the outbox's tables, on any connection.

    The outbox's identity is left out, because a relay reads it only once a minute.
    """
    verbs: list[str] = []
    execute = CursorWrapper._execute

    def observe(cursor: CursorWrapper, statement: str, *arguments: Any) -> Any:
        if "orbit_outbox_" in statement and "outboxidentity" not in statement:
            verbs.append(statement.split()[0].lstrip("("))
            if verbs[-1] == "UPDATE" and verbs.count("UPDATE") == 1:
                before_update()
        return execute(cursor, statement, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CursorWrapper, "_execute", observe)
        yield verbs
