"""What an acceptance over HTTP costs the database: durable commits, round trips and statements, counted by the server
and by a proxy in front of it, never timed."""

import time
from typing import Any

import pytest
from django.db import connection

from tasks_app.domain.cancels import standing_cancels
from tests.support.database_proxy import DatabaseProxy
from tests.support.domain.statement_count import statements
from tests.tasks_app import factories
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.server_only("commits are flushed, and statements travel, to a server")


def send(caller: Caller, name: str, count: int, **members: Any) -> None:
    """Submits `count` tasks: one by itself, several as a batch."""
    if count == 1:
        caller.submit(key=name, **members).expect(201)
        return
    items = [{"idempotency_key": f"{name}-{n}", "task": caller.task_body(**members)} for n in range(count)]
    answer = caller.post("/v1/tasks:batch", {"items": items}).expect(200)
    assert answer.data["summary"]["accepted"] == count


# Round trips: credential, keys and queue in the transaction; its rows; COMMIT.
@pytest.mark.parametrize(
    ("count", "members", "round_trips", "sent"),
    [
        (1, {}, 3, 12),
        (32, {}, 3, 12),
        # The row of the key is locked, and the lines of those who wait for it are looked at: once for all.
        (1, {"resource_key": "k"}, 6, 15),
        (32, {"resource_key": "k"}, 6, 15),
    ],
    ids=["one", "32", "one with a resource key", "32 with a resource key"],
)
def test_one_commit_and_a_few_round_trips_accept_one_task_and_thirty_two(
    caller: Caller, proxy: DatabaseProxy, count: int, members: dict[str, Any], round_trips: int, sent: int
):
    send(caller, "first", count, **members)  # the rows that are made on demand exist, the credential's use is noted
    asked, commits, trips = statements(proxy), len(proxy.commits), proxy.round_trips
    send(caller, "then", count, **members)
    assert len(proxy.commits) - commits == 1
    assert proxy.round_trips - trips <= round_trips
    if connection.vendor == "postgresql":
        # It adds the idempotency keys' locks and a second read of the resource key, and combines three inserts.
        sent += 1 + ("resource_key" in members) - 2
    assert statements(proxy) - asked - 1 <= sent
    assert len(factories.rows_of("orbit_task")) == 2 * count


def test_a_relayed_task_needs_only_its_transaction(caller: Caller, proxy: DatabaseProxy, monkeypatch):
    def relay(key: str) -> None:
        now, items = time.time_ns() // 1000, [{"idempotency_key": key, "task": caller.task_body()}]
        caller.post("/v1/tasks:batch", {"items": items}, headers={"Orbit-Enqueued": f"{now},{now}"}).expect(200)

    monkeypatch.setattr(standing_cancels, "_CLOCK_READ_EVERY_US", 10**18)
    relay("first")
    asked, trips = statements(proxy), proxy.round_trips
    relay("then")
    assert proxy.round_trips - trips <= 3
    assert statements(proxy) - asked - 1 <= (11 if connection.vendor == "postgresql" else 12)
    assert len(factories.rows_of("orbit_task")) == 2
