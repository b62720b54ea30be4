"""`/v1/queues/{id}/keys`: the settings and the load of fairness keys."""

import json
from typing import Any

import pytest

from tasks_app import limits
from tasks_app.domain.tenants import queues
from tasks_app.domain.upkeep import observation
from tasks_app.models import AuditEntry, FairnessKey
from tasks_app.runtime.hints import Hint, HintKind
from tests.support.in_turn import in_turn
from tests.support.metrics_token import SCRAPER
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant

DEFAULTS = {"weight": 1, "max_running": None, "start_rate": None, "paused": False}
EXCEPTIONS = {"weight": 3, "max_running": 10, "start_rate": {"starts": 100, "per_ms": 60_000}, "paused": True}
IDLE = {"ready": 0, "running": 0, "oldest_waiting_ms": None}


def path(caller: Caller) -> str:
    return f"/v1/queues/{caller.tenant.queue_id}/keys"


def set_key(caller: Caller, key: str = "a", **members: Any) -> dict[str, Any]:
    return dict(caller.post(path(caller), {"key": key, **members}).expect(200).data["key"])


def test_a_key_is_listed_with_its_exceptions_in_its_own_queue_only(caller: Caller, tenant: Tenant):
    assert set_key(caller, **EXCEPTIONS) == {"key": "a", **EXCEPTIONS, **IDLE}
    assert caller.items(path(caller)) == [{"key": "a", **EXCEPTIONS, **IDLE}]
    assert caller.items(f"/v1/queues/{f.make_queue(tenant)}/keys") == []


@in_turn("members", [{}, DEFAULTS])
def test_omitted_limits_return_to_the_defaults_and_an_idle_key_is_removed(members: dict[str, Any], caller: Caller):
    set_key(caller, **EXCEPTIONS)
    assert set_key(caller, weight=2) == {"key": "a", **DEFAULTS, "weight": 2, "paused": True, **IDLE}
    assert set_key(caller, **members) == {"key": "a", **DEFAULTS, **IDLE}
    assert caller.items(path(caller)) == []


def test_a_key_with_tasks_is_listed_without_the_limits_of_its_queue(caller: Caller, tenant: Tenant):
    f.change_queue(tenant, key_max_running=5, key_start_rate=(5, 60_000))
    f.running(tenant, fairness_key="a")
    f.due(f.submit(tenant, fairness_key="a"), seconds_ago=60)
    (key,) = caller.items(path(caller))
    assert key.pop("oldest_waiting_ms") >= 60_000
    assert key == {"key": "a", **DEFAULTS, "ready": 1, "running": 1}


@in_turn(
    ("members", "field"),
    [
        *(({"key": key}, "key") for key in ("", "x" * 129, "x ", "a\tb", None, 1)),
        *(({"weight": weight}, "weight") for weight in (0, 101, None, 1.5, "2", True)),
        *(({"max_running": limit}, "max_running") for limit in (-1, 2**53, "1")),
        ({"start_rate": {"starts": 0, "per_ms": 1}}, "start_rate.starts"),
        ({"start_rate": {"starts": 1, "per_ms": 0}}, "start_rate.per_ms"),
        ({"start_rate": {"starts": 1}}, "start_rate.per_ms"),
        ({"start_rate": 5}, "start_rate"),
        *(({"paused": paused}, "paused") for paused in (None, 1, "true")),
        ({"key_max_running": 1}, "key_max_running"),
    ],
)
def test_an_invalid_setting_is_400_and_nothing_is_written(members: dict[str, Any], field: str, caller: Caller):
    with f.nothing_changes():
        answer = caller.post(path(caller), {"key": "a", "weight": 2, **members})
    assert answer.expect(400, "INVALID_ARGUMENT").fields == [field]
    assert not FairnessKey.objects.exists()


@pytest.mark.parametrize("hold", [{"paused": True}, {"max_running": 0}])
def test_a_change_holds_and_releases_tasks_that_are_already_queued(
    hold: dict[str, Any], caller: Caller, tenant: Tenant
):
    held, free = f.submit(tenant, fairness_key="a"), f.submit(tenant, fairness_key="b")
    assert set_key(caller, **hold)["ready"] == 1
    assert f.claim_ids(tenant, limit=5) == [free]
    set_key(caller)
    assert f.claim_ids(tenant, limit=5) == [held]


@pytest.mark.parametrize("limit", [{"key_max_running": 1}, {"key_start_rate": {"starts": 1, "per_ms": 3_600_000}}])
def test_removing_a_key_limit_of_the_queue_releases_its_tasks(limit: dict[str, Any], caller: Caller, tenant: Tenant):
    queue_path = f"/v1/queues/{tenant.queue_id}"
    caller.patch(queue_path, {"revision": "1", **limit}).expect(200)
    f.running(tenant, fairness_key="a")
    held = f.submit(tenant, fairness_key="a")
    assert f.claim_ids(tenant) == []
    caller.patch(queue_path, {"revision": "2", **dict.fromkeys(limit)}).expect(200)
    assert f.claim_ids(tenant) == [held]
    entry = AuditEntry.objects.get(action="queue.change", revision_after=3)
    assert json.loads(entry.data)["after"] == dict.fromkeys(limit)


def test_a_change_is_audited_and_announced_once_however_often_it_is_sent(
    caller: Caller, tenant: Tenant, told: list[Hint]
):
    for _ in range(2):
        set_key(caller, paused=True)
    entry = AuditEntry.objects.get(action="queue.pause_key", object_id=tenant.queue_id)
    assert json.loads(entry.data) == {"key": "a", "before": DEFAULTS, "after": {**DEFAULTS, "paused": True}}
    assert [(hint.kind, hint.queue_id) for hint in told] == [(HintKind.LIMITS_CHANGED, tenant.queue_id)]


def test_amending_one_setting_keeps_the_others(caller: Caller, tenant: Tenant):
    set_key(caller, **EXCEPTIONS)
    queues.amend_key(tenant.principal, tenant.queue_id, "a", {"paused": False}, actor=f.SYSTEM, reason="paid")
    assert caller.items(path(caller)) == [{"key": "a", **EXCEPTIONS, "paused": False, **IDLE}]
    assert AuditEntry.objects.filter(action="queue.resume_key", reason="paid").count() == 1


def test_at_the_limit_of_exceptions_only_a_further_key_is_refused(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "QUEUE_KEY_EXCEPTIONS_MAX", 1)
    set_key(caller, "a", weight=2)
    caller.post(path(caller), {"key": "b", "weight": 2}).expect(409, "FAILED_PRECONDITION")
    assert set_key(caller, "a", weight=3)["weight"] == 3
    set_key(caller, "a")
    set_key(caller, "b", weight=2)
    assert [key["key"] for key in caller.items(path(caller))] == ["b"]


def test_a_page_can_end_at_the_longest_possible_key(caller: Caller):
    names = ['"' * 128, "\U0001f600" * 128, "\U0001f601"]
    for name in names:
        set_key(caller, name, weight=2)
    assert [key["key"] for page in caller.pages(f"{path(caller)}?limit=1") for key in page["items"]] == names


def test_the_list_can_be_limited_to_one_key(caller: Caller, tenant: Tenant):
    set_key(caller, "a", weight=2)
    f.submit(tenant, fairness_key="b")
    for name, expected in (("a", ["a"]), ("b", ["b"]), ("A", [])):
        assert [key["key"] for key in caller.items(f"{path(caller)}?key={name}")] == expected
    assert caller.get(f"{path(caller)}?key=").expect(400).fields == ["key"]


def test_keys_are_not_metric_labels(caller: Caller, tenant: Tenant):
    set_key(caller, "customer:42", weight=2)
    f.running(tenant, fairness_key="customer:42")
    f.submit(tenant, fairness_key="customer:42")
    assert observation.observe_if_due()
    metrics = caller.client.get("/metrics", headers=SCRAPER).content.decode()
    assert "orbit_backlog_tasks{" in metrics
    assert "customer:42" not in metrics
