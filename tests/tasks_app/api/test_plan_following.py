"""Schedules that were set at run time follow the name, the queue and the options of their task."""

import pytest

from tasks_app.domain.plans import following
from tasks_app.models import PlanSetWorker
from tests.tasks_app.api.callers import Caller, plan_definition

pytestmark = pytest.mark.each_engine
OLD = {"handler": "old", "queue": "main"}
RENAMED = {"handler": "new", "queue": "main", "aliases": ["old"]}


def send(caller, *tasks, worker=1):
    body = {"source": "shop", "worker_id": f"{worker:032x}", "plans": [], "tasks": list(tasks)}
    return caller.post("/v1/plans:sync", body)


def deploy(caller, *tasks, worker=1):
    return send(caller, *tasks, worker=worker).expect(200).data["sync"]["updated"]


def set_schedule(caller, name="old:a", queue=None, **task):
    definition = plan_definition(queue or caller.tenant.queue_id, task={"handler": "old", **task})
    return caller.post("/v1/plans:set", {"name": name, "definition": definition}).expect(200).data["plan"]


def stored(caller, member):
    return {plan["name"]: plan["definition"]["task"][member] for plan in caller.items("/v1/plans")}


@pytest.mark.smoke
def test_a_schedule_follows_a_rename_with_its_pause_and_times(caller):
    running, paused = set_schedule(caller), set_schedule(caller, "old:b")
    caller.post(f"/v1/plans/{paused['plan_id']}:pause").expect(200)
    set_schedule(caller, "by-hand")
    set_schedule(caller, "old:c", handler="other")

    assert [deploy(caller, RENAMED) for _ in range(2)] == [["new:a", "new:b"], []]

    assert stored(caller, "handler") == {"new:a": "new", "new:b": "new", "by-hand": "old", "old:c": "other"}
    plans = {plan["plan_id"]: plan for plan in caller.items("/v1/plans")}
    assert plans[running["plan_id"]]["next_fire_times"] == running["next_fire_times"]
    assert plans[paused["plan_id"]]["paused"]


def test_a_schedule_follows_the_queue_unless_it_has_its_own(caller):
    reports, own = caller.tenant.queue("reports"), caller.tenant.queue("own")
    deploy(caller, OLD)
    set_schedule(caller)
    set_schedule(caller, "old:b", own)

    assert [deploy(caller, {**OLD, "queue": "reports"}) for _ in range(2)] == [["old:a"], []]
    assert stored(caller, "queue_id") == {"old:a": reports, "old:b": own}


def test_only_a_rollback_moves_a_schedule_back(caller):
    reports = caller.tenant.queue("reports")
    set_schedule(caller)
    deploy(caller, OLD)
    deploy(caller, {**RENAMED, "queue": "reports"}, worker=2)

    deploy(caller, OLD)
    assert stored(caller, "queue_id") == {"new:a": reports}

    PlanSetWorker.objects.all().delete()
    deploy(caller, OLD)
    assert stored(caller, "queue_id") == {"old:a": caller.tenant.queue_id}


def test_old_code_still_replaces_and_deletes_a_schedule_during_the_deploy(caller):
    set_schedule(caller, payload=1)
    deploy(caller, RENAMED)
    set_schedule(caller, payload=2)
    deploy(caller, RENAMED)
    caller.post("/v1/plans:delete", {"name": "old:a"}).expect(200)
    assert stored(caller, "payload") == {"new:a": 2}

    caller.post("/v1/plans:delete", {"name": "old:a", "renamed": True}).expect(200)
    assert stored(caller, "payload") == {}


def test_a_schedule_that_new_code_has_set_replaces_the_old_one(caller):
    set_schedule(caller, payload=1)
    set_schedule(caller, "new:a", handler="new", payload=2)
    deploy(caller, RENAMED)
    assert stored(caller, "payload") == {"new:a": 2}


def test_later_syncs_move_the_rest_even_if_a_name_is_too_long(caller, monkeypatch):
    monkeypatch.setattr(following, "MOVES_MAX", 1)
    long = set_schedule(caller, "old:" + "a" * 124)["name"]
    set_schedule(caller, "old:b")

    assert [deploy(caller, {**RENAMED, "handler": "newer"}) for _ in range(3)] == [[long], ["newer:b"], []]
    assert set(stored(caller, "handler").values()) == {"newer"}


def test_nothing_moves_from_or_to_a_queue_outside_the_scope(caller):
    main, hidden = caller.tenant.queue_id, caller.tenant.queue("hidden")
    scoped = Caller.of(caller.tenant, queue_ids=[main])
    set_schedule(caller)
    set_schedule(caller, "old:b", hidden)
    deploy(scoped, OLD)
    deploy(scoped, {**RENAMED, "queue": "hidden"})
    assert stored(caller, "queue_id") == {"new:a": main, "old:b": hidden}


def test_an_invalid_task_is_named(caller):
    assert send(caller, OLD, OLD).expect(400).fields == ["tasks[1].handler"]
    assert send(caller, {**OLD, "aliases": [""]}).expect(400).fields == ["tasks[0].aliases[0]"]


def sync_options(caller, digest, options, *, worker=1, task=OLD):
    """Syncs as a worker whose code gives each plan `options`. Returns the names of the plans that it was handed."""
    body = {"source": "shop", "worker_id": f"{worker:032x}", "plans": [], "tasks": [task], "options_digest": digest}
    names, refreshes = [], []
    while True:
        sync = caller.post("/v1/plans:sync", {**body, "refreshes": refreshes}).expect(200).data["sync"]
        if "to_refresh" not in sync:
            return names
        names += [plan["name"] for plan in sync["to_refresh"]]
        refreshes = [
            {"plan_id": plan["plan_id"], "version": plan["version"], "options": options} for plan in sync["to_refresh"]
        ]


def set_with_own(caller, name, own_options, **task):
    definition = plan_definition(caller.tenant.queue_id, task={"handler": "old", **task})
    return caller.post("/v1/plans:set", {"name": name, "definition": definition, "own_options": own_options})


def keys(caller):
    tasks = {plan["name"]: plan["definition"]["task"] for plan in caller.items("/v1/plans")}
    return {name: (task.get("resource_key"), task.get("fairness_key")) for name, task in tasks.items()}


def test_each_schedule_is_refreshed_once_and_keeps_its_times_and_own_options(caller, monkeypatch):
    monkeypatch.setattr(following, "REFRESHES_MAX", 1)
    before = set_with_own(caller, "old:a", [], resource_key="r").data["plan"]
    set_with_own(caller, "old:b", ["resource_key"], resource_key="r")
    set_schedule(caller, "by-hand")
    set_schedule(caller, "old:c", handler="other")

    assert [sync_options(caller, "1", {"fairness_key": "f"}) for _ in range(2)] == [["old:a", "old:b"], []]

    assert keys(caller) == {"old:a": (None, "f"), "old:b": ("r", "f"), "by-hand": (None, None), "old:c": (None, None)}
    assert caller.get(f"/v1/plans/{before['plan_id']}").data["plan"]["next_fire_times"] == before["next_fire_times"]


def test_a_schedule_that_names_no_own_options_keeps_those_in_which_it_first_differs(caller):
    set_schedule(caller, resource_key="chosen", fairness_key="f")
    sync_options(caller, "1", {"resource_key": "r", "fairness_key": "f"})

    sync_options(caller, "2", {}, worker=2, task=RENAMED)

    assert keys(caller) == {"new:a": ("chosen", None)}


def test_only_a_rollback_brings_older_options_back(caller):
    set_with_own(caller, "old:a", [])
    sync_options(caller, "1", {"resource_key": "old"})
    sync_options(caller, "2", {"resource_key": "new"}, worker=2)

    assert sync_options(caller, "1", {"resource_key": "old"}, worker=3) == []
    assert sync_options(caller, "2", {"resource_key": "new"}, worker=2) == []
    assert keys(caller) == {"old:a": ("new", None)}

    PlanSetWorker.objects.filter(worker_id=f"{2:032x}").delete()
    sync_options(caller, "1", {"resource_key": "old"}, worker=3)
    assert keys(caller) == {"old:a": ("old", None)}


def test_invalid_options_change_nothing(caller):
    assert set_with_own(caller, "old:a", ["payload"]).expect(400).fields == ["own_options[0]"]
    set_with_own(caller, "old:a", [], resource_key="r")

    assert sync_options(caller, "1", {"priority": 100}) == ["old:a"]
    assert keys(caller) == {"old:a": ("r", None)}


def test_a_worker_is_handed_no_schedule_outside_its_scope(caller):
    set_schedule(caller, "old:b", caller.tenant.queue("hidden"))

    assert sync_options(Caller.of(caller.tenant, queue_ids=[caller.tenant.queue_id]), "1", {}) == []
