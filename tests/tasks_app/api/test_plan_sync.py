"""Plans that a program declares in code, over HTTP."""

from datetime import UTC, datetime
from typing import Any

import pytest

from tasks_app.domain.plans import firing, syncing
from tasks_app.models import Namespace, Plan, PlanFiring, PlanSet, PlanSetWorker
from tests.support.domain.plans import come_due
from tests.tasks_app.api.callers import Answer, Caller
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import rows_of

HOUR_MS = 3_600_000
OLD, NEW = {"purge": HOUR_MS}, {"purge": 2 * HOUR_MS}
UNCHANGED = {"in_effect": True, "created": [], "updated": [], "removed": [], "conflicts": []}


def send(caller: Caller, intervals: dict[str, int], worker: int = 1, source: str = "shop", **more: Any) -> Answer:
    plans = [
        {"name": name, "definition": {**caller.plan_definition(), "schedule": {"interval_ms": interval_ms}}}
        for name, interval_ms in intervals.items()
    ]
    return caller.post("/v1/plans:sync", {"source": source, "worker_id": f"{worker:032x}", "plans": plans, **more})


def sync(*args: Any, **kwargs: Any) -> dict[str, Any]:
    return send(*args, **kwargs).expect(200).data["sync"]


def shown(caller: Caller, name: str = "purge") -> dict[str, Any]:
    return next(plan for plan in caller.items("/v1/plans") if plan["name"] == name)


def interval(caller: Caller) -> int:
    return shown(caller)["definition"]["schedule"]["interval_ms"]


def test_an_unchanged_set_changes_nothing(caller: Caller):
    assert sync(caller, OLD) == {**UNCHANGED, "created": ["purge"]}
    before = shown(caller)
    assert sync(caller, OLD, worker=2) == UNCHANGED
    assert shown(caller) == before
    assert (before["source"], before["removed"]) == ("shop", False)


def test_a_changed_task_keeps_the_fire_times(caller: Caller):
    sync(caller, OLD)
    before = shown(caller)
    definition = {**before["definition"], "task": {**before["definition"]["task"], "payload": "changed"}}
    assert sync(caller, {}, plans=[{"name": "purge", "definition": definition}])["updated"] == ["purge"]
    assert (shown(caller)["active_version"], shown(caller)["next_fire_times"]) == (2, before["next_fire_times"])


def test_a_removed_plan_stops_until_it_is_declared_again(caller: Caller):
    sync(caller, OLD)
    assert sync(caller, {})["removed"] == ["purge"]
    for action in ("pause", "resume"):
        caller.post(f"/v1/plans/{shown(caller)['plan_id']}:{action}").expect(200)
    assert (shown(caller)["removed"], shown(caller)["next_fire_times"]) == (True, [])
    assert sync(caller, OLD)["updated"] == ["purge"]
    assert (shown(caller)["versions"], len(shown(caller)["next_fire_times"])) == (1, 5)
    audited = rows_of("orbit_audit_entry", "object_type = 'plan' ORDER BY audit_id")
    assert [entry.action for entry in audited] == [
        "plan.create",
        "plan.remove",
        "plan.pause",
        "plan.resume",
        "plan.sync",
    ]


def test_a_pause_survives_change_removal_and_return(caller: Caller):
    sync(caller, OLD)
    caller.post(f"/v1/plans/{shown(caller)['plan_id']}:pause", {"note": "incident"}).expect(200)
    for intervals in (NEW, {}, OLD):
        sync(caller, intervals)
        plan = shown(caller)
        assert (plan["paused"], plan["note"], plan["next_fire_times"]) == (True, "incident", [])


def renamed(caller: Caller, alias: Any = "purge") -> Answer:
    definition = {**caller.plan_definition(), "schedule": {"interval_ms": HOUR_MS}}
    return send(caller, {}, plans=[{"name": "clean", "definition": definition, "aliases": [alias]}])


@pytest.mark.parametrize("history", ["none", "rolled back", "removed"])
def test_a_renamed_plan_stays_paused(caller: Caller, history: str):
    if history == "rolled back":
        renamed(caller).expect(200)
    sync(caller, OLD)
    caller.post(f"/v1/plans/{shown(caller)['plan_id']}:pause", {"note": "incident"}).expect(200)
    if history == "removed":
        sync(caller, {})
    renamed(caller).expect(200)
    plan = shown(caller, "clean")
    assert (plan["paused"], plan["note"], plan["next_fire_times"]) == (True, "incident", [])
    caller.post(f"/v1/plans/{plan['plan_id']}:resume").expect(200)
    assert renamed(caller).data["sync"] == UNCHANGED
    assert not shown(caller, "clean")["paused"]


def test_a_renamed_plan_keeps_its_fire_times(caller: Caller):
    sync(caller, OLD)
    before = shown(caller)
    renamed(caller).expect(200)
    assert shown(caller, "clean")["next_fire_times"] == before["next_fire_times"]


def test_a_pause_after_a_rename_survives_a_rollback(caller: Caller):
    sync(caller, OLD)
    renamed(caller).expect(200)
    caller.post(f"/v1/plans/{shown(caller, 'clean')['plan_id']}:pause").expect(200)
    renamed(caller).expect(200)
    sync(caller, OLD)
    assert (shown(caller)["paused"], shown(caller)["removed"]) == (True, False)


def test_an_invalid_alias_is_refused(caller: Caller):
    for alias in ("", 1, "clean"):
        assert renamed(caller, alias).expect(400).json["error"]["details"][0]["field"] == "plans[0].aliases[0]"
    assert not Plan.objects.exists()


def test_plans_of_another_origin_are_reported_and_left_alone(caller: Caller):
    manual = caller.planned()
    sync(caller, OLD, worker=2, source="blog")
    before = shown(caller)
    result = sync(caller, {**NEW, manual["name"]: HOUR_MS, "own": HOUR_MS})
    assert result == {**UNCHANGED, "created": ["own"], "conflicts": sorted(["purge", manual["name"]])}
    assert sync(caller, {})["removed"] == ["own"]
    assert (shown(caller), shown(caller, manual["name"])) == (before, manual)


def test_a_plan_that_one_source_has_removed_can_move_to_another(caller: Caller):
    sync(caller, OLD, worker=2, source="blog")
    sync(caller, {}, worker=2, source="blog")
    assert sync(caller, OLD)["updated"] == ["purge"]
    assert shown(caller)["source"] == "shop"


def test_an_older_set_takes_effect_only_after_newer_workers_time_out(caller: Caller):
    sync(caller, OLD)
    sync(caller, NEW, worker=2)
    assert sync(caller, OLD, worker=3) == {**UNCHANGED, "in_effect": False}
    assert interval(caller) == NEW["purge"]
    PlanSetWorker.objects.update(expires_at=datetime(2020, 1, 1, tzinfo=UTC))
    assert sync(caller, OLD, worker=3)["updated"] == ["purge"]
    assert (interval(caller), shown(caller)["versions"]) == (OLD["purge"], 2)


def test_a_rollback_takes_effect_when_the_last_newer_worker_stops(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(syncing, "STOP_GRACE_SECONDS", 0)
    sync(caller, OLD)
    for worker in (2, 3):
        sync(caller, NEW, worker)
    for worker in (2, 3):
        assert not sync(caller, OLD)["in_effect"]
        sync(caller, {}, worker, stopping=True)
        assert not shown(caller)["removed"]
    assert sync(caller, OLD)["updated"] == ["purge"]


@pytest.mark.parametrize("after", [NEW, {}])
def test_a_due_time_fires_once_with_the_version_it_belongs_to(caller: Caller, after: dict[str, int]):
    sync(caller, OLD)
    come_due(Plan.objects.get())
    sync(caller, after)
    firing.fire_due()
    assert list(PlanFiring.objects.values_list("status", "version")) == [("ACCEPTED", 1)]


def test_a_time_that_is_still_due_at_the_change_fires_afterwards(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    sync(caller, OLD)
    monkeypatch.setattr(firing, "fire_plan", lambda plan_id: None)
    come_due(Plan.objects.get())
    sync(caller, NEW)
    firing.fire_due()
    assert list(PlanFiring.objects.values_list("status", "version")) == [("ACCEPTED", 2)]


def test_many_workers_start_at_once_with_old_and_new_code(caller: Caller):
    sync(caller, OLD)
    come_due(Plan.objects.get())
    starts = [lambda n=n: sync(caller, NEW if n % 2 else OLD, worker=n) for n in range(2, 10)]
    outcomes = together([*starts, firing.fire_due])
    assert not [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    assert (interval(caller), shown(caller)["revision"]) == (NEW["purge"], "2")
    assert list(PlanFiring.objects.values_list("status", flat=True)) == ["ACCEPTED"]


def test_a_refused_set_changes_nothing_and_does_not_count_as_newer(caller: Caller):
    sync(caller, OLD)
    Namespace.objects.update(max_plans=2)
    send(caller, {**NEW, "second": HOUR_MS, "third": HOUR_MS}, worker=2).expect(409)
    refused = send(caller, {**NEW, "second": 1}, worker=2).expect(400)
    assert refused.error["details"][0]["field"] == "plans[1].definition.schedule.interval_ms"
    assert sync(caller, OLD) == UNCHANGED
    assert Plan.objects.count() == 1


def test_removed_plans_do_not_count_towards_the_limit(caller: Caller):
    Namespace.objects.update(max_plans=1)
    sync(caller, OLD)
    assert sync(caller, {"renamed": HOUR_MS})["created"] == ["renamed"]
    send(caller, {**OLD, "renamed": HOUR_MS}).expect(409)


def test_remembered_sets_and_workers_are_limited(caller: Caller, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(syncing, "UNUSED_SETS_KEPT", 1)
    monkeypatch.setattr(syncing, "WORKERS_MAX", 1)
    for hours in range(1, 5):
        sync(caller, {"purge": hours * HOUR_MS})
    assert PlanSet.objects.count() == 2
    send(caller, OLD, worker=2).expect(409)


def set_plan(caller: Caller, name: str = "purge", interval_ms: int = HOUR_MS) -> Answer:
    definition = {**caller.plan_definition(), "schedule": {"interval_ms": interval_ms}}
    return caller.post("/v1/plans:set", {"name": name, "definition": definition})


def test_neither_a_repetition_nor_a_sync_changes_a_plan_that_was_set(caller: Caller):
    before = set_plan(caller).expect(200).data["plan"]
    set_plan(caller).expect(200)
    assert sync(caller, {}) == UNCHANGED
    assert sync(caller, NEW)["conflicts"] == ["purge"]
    assert shown(caller) == before


def test_setting_a_plan_keeps_its_pause(caller: Caller):
    caller.post(f"/v1/plans/{set_plan(caller).data['plan']['plan_id']}:pause").expect(200)
    set_plan(caller, interval_ms=2 * HOUR_MS).expect(200)
    assert (interval(caller), shown(caller)["paused"]) == (2 * HOUR_MS, True)


def test_at_the_limit_a_plan_can_be_replaced_and_deleted_but_not_added(caller: Caller):
    Namespace.objects.update(max_plans=1)
    set_plan(caller).expect(200)
    set_plan(caller, interval_ms=2 * HOUR_MS).expect(200)
    assert "max_plans" in set_plan(caller, "second").expect(409).error["message"]
    assert [caller.post("/v1/plans:delete", {"name": "purge"}).data["deleted"] for _ in range(2)] == [True, False]
    set_plan(caller, "second").expect(200)


def test_a_declared_plan_can_be_set_only_after_its_removal(caller: Caller):
    sync(caller, OLD)
    set_plan(caller).expect(409)
    caller.post("/v1/plans:delete", {"name": "purge"}).expect(409)
    sync(caller, {})
    set_plan(caller).expect(200)
    assert sync(caller, {}) == UNCHANGED
    assert shown(caller)["next_fire_times"]
