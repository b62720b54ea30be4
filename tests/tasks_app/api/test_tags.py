"""Tags through the API: submitting, inheriting, filtering and pruning."""

import json
from dataclasses import replace
from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection

from tasks_app.contract import tag_index
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.cancels import standing_cancels
from tasks_app.domain.cancels.standing_cancels import Criteria
from tasks_app.domain.core.submission import submission
from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.models import StandingCancel, Task, TaskTag
from tasks_app.states import TaskState
from tests.support.domain.debounce import MINUTE
from tests.support.domain.query_costs import assert_not_more, statements, work_of
from tests.support.domain.retention import in_days as in_days
from tests.support.domain.retention import prune
from tests.support.domain.retention import receipts_may_outlive_tasks as receipts_may_outlive_tasks
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

pytestmark = pytest.mark.each_engine


def found(caller, query, path="/v1/tasks"):
    return [task["task_id"] for page in caller.pages(f"{path}?{query}") for task in page["items"]]


def ten(prefix):
    return tuple(f"{prefix}:{number}" for number in range(10))


@pytest.mark.smoke
def test_a_tag_finds_exactly_its_tasks_newest_first(tenant, caller, foreign_caller, monkeypatch):
    monkeypatch.setattr(task_lists, "LIST_SCAN_ROWS", 2)
    first = caller.submitted(tags=["a", "🚀", "a"], handler="first", sensitive=True)
    later = [f.submit(tenant, tags=("a",), queue_id=tenant.queue()) for _ in range(4)]
    caller.submitted(tags=["A", "á", "ab"])
    foreign_caller.submitted(tags=["a"])

    assert first["tags"] == caller.items("/v1/tasks?tag=%F0%9F%9A%80")[0]["tags"] == ["a", "🚀"]
    assert "tags" not in caller.submitted(tags=[])
    assert found(caller, "tag=a&limit=2") == [*reversed(later), first["task_id"]]
    assert found(caller, "tag=a&handler=first&state=READY") == [first["task_id"]]
    assert found(Caller.of(tenant, queue_ids=[tenant.queue_id]), "tag=a") == [first["task_id"]]
    assert found(caller, "tag=a&dead=true") == []
    cursor = caller.get("/v1/tasks?tag=a&limit=1").data["next_cursor"]
    caller.get(f"/v1/tasks?tag=b&cursor={cursor}").expect(400)


def test_invalid_tags_are_refused_and_spare_the_rest_of_a_batch(caller):
    invalid = [[""], [" a"], ["a" * 129], [*ten("a"), "b"]]
    for tags in (*invalid, "a", None, [1]):
        assert caller.submit(tags=tags).expect(400).error["details"][0]["field"].startswith("tags")
    caller.get("/v1/tasks?tag=").expect(400)
    caller.post("/v1/tasks:cancel", {"tag": ""}).expect(400)

    items = [
        {"idempotency_key": f"k{n}", "task": caller.task_body(tags=tags)} for n, tags in enumerate([*invalid, ["a"]])
    ]
    results = caller.post("/v1/tasks:batch", {"items": items}).data["items"]
    assert [item["status"] for item in results] == ["REJECTED"] * 4 + ["ACCEPTED"]
    assert len(found(caller, "tag=a")) == 1


def test_children_and_replays_inherit_more_tags_than_a_request_can_have(tenant, caller):
    task = root = f.running(tenant, tags=ten(0))
    for depth in range(1, 6):
        task = f.running(tenant, tags=ten(depth), **f.child_of(task))
    f.finish(task, f.Report.FAILED)

    replay = caller.post(f"/v1/tasks/{f.id_of(task)}:replay", {}, key="again").expect(201).data["task"]

    assert replay["tags"] == [tag for depth in (0, 1, 2, 3, 5) for tag in ten(depth)]
    assert len(found(caller, "tag=0:9")) == 7
    assert [len(found(caller, f"parent_task_id={f.id_of(root)}&tag={tag}")) for tag in ("1:0", "2:0")] == [1, 0]


def test_unknown_tasks_and_bulk_replays_are_filtered(tenant, caller):
    _, unknown = (f.in_state(tenant, TaskState.UNKNOWN, tags=(tag,)) for tag in "ba")
    _, failed = (f.in_state(tenant, TaskState.FAILED, tags=(tag,)) for tag in "ba")
    selection = {"queue_id": tenant.queue_id, "limit": 5, "tag": "a"}

    replayed = caller.post("/v1/tasks:replay", selection, key="k").expect(200).data["items"]

    assert [item["source_task_id"] for item in replayed] == [f.id_of(failed)]
    caller.post("/v1/tasks:replay", selection | {"tag": "b"}, key="k").expect(409)
    assert found(caller, "tag=a", "/v1/unknown-tasks") == [f.id_of(unknown)]


def test_a_cancel_covers_the_tagged_calls_that_were_in_an_outbox(tenant, caller):
    def arrive(enqueued_at, *tags):
        call = replace(f.submission_of(tenant, tags=tags), enqueued_at=enqueued_at)
        return f.state(submission.accept(tenant.principal, call).receipt.task_id)

    before = f.now()
    caller.post("/v1/tasks:cancel", {"tag": "a"}).expect(200)

    assert arrive(before, "b", "a") is TaskState.CANCELED
    assert {arrive(before), arrive(before, "b"), arrive(f.now(), "a")} == {TaskState.READY}


def test_a_plans_runs_have_its_tags(caller):
    plan = caller.planned(task={"tags": ["a"]})
    run = caller.post(f"/v1/plans/{plan['plan_id']}:trigger", {}, key="k").expect(201).data["task"]
    assert found(caller, "tag=a") == [run["task_id"]]


@pytest.mark.parametrize(("state", "days"), [(TaskState.SUCCEEDED, 8), (TaskState.CANCELED, 31)])
def test_tags_are_pruned_with_their_task(tenant, in_days, state, days):
    f.in_state(tenant, state, tags=("a", "b"))
    unfinished = f.submit(tenant, tags=("a",))
    in_days(days, prune)
    assert [row.task_id for row in TaskTag.objects.all()] == [unfinished]


def test_a_task_without_tags_never_touches_their_table(tenant, caller, in_days):
    with statements() as sent:
        parent = f.running(tenant)
        f.finish(f.running(tenant, **f.child_of(parent)))
        f.finish(parent)
        caller.items("/v1/tasks")
        in_days(31, prune)
    assert not Task.objects.exists()
    assert [sql for sql, _ in sent if "orbit_task_tag" in sql] == []


def test_a_search_reads_only_the_tasks_of_its_tag(tenant):
    def search():
        wanted = TaskFilter(tag="a", states=[TaskState.READY])
        assert len(task_lists.page(tenant.principal, wanted, limit=20, before=None)[0]) == 3

    f.submit_many(tenant, 3, tags=("a",))
    alone = work_of(search)
    f.backlog(f.submit(tenant), 1000)
    f.execute(
        "INSERT INTO orbit_task_tag (namespace_id, tag, task_id) SELECT namespace_id, 'b', task_id FROM orbit_task"
    )
    assert_not_more(work_of(search), alone)


def work_of_list(tenant, expected, **filters):
    """The first run on PostgreSQL also steps over the index entries of rows that were updated."""

    def search():
        tasks, _ = task_lists.page(tenant.principal, TaskFilter(tag="a", **filters), limit=20, before=None)
        assert [task.task_id for task in tasks] == expected

    return min(work_of(search) for _ in range(2))


def test_finished_tasks_of_a_tag_add_no_work_for_other_states_and_handlers(tenant, caller):
    job = f.in_state(tenant, TaskState.SCHEDULED, tags=("a",), handler="job")
    searches = [([job], {"handler": "job"}), ([job], {"states": [TaskState.SCHEDULED]}), ([], {"dead": True})]
    f.submit_many(tenant, 100)
    alone = [work_of_list(tenant, expected, **filters) for expected, filters in searches]

    f.submit_many(tenant, 100, tags=("a",))
    assert_not_more(work_of_list(tenant, [job], handler="job"), alone[0])
    body = {"tag": "a", "states": ["READY"]}
    while cursor := caller.post("/v1/tasks:cancel", body).expect(200).data.get("next_cursor"):
        body["cursor"] = cursor

    for (expected, filters), work in zip(searches, alone, strict=True):
        assert_not_more(work_of_list(tenant, expected, **filters), work)


def test_ready_tasks_of_a_tag_add_no_work_for_its_running_ones(tenant, monkeypatch):
    monkeypatch.setattr(tag_index, "FEW_TAGGED_MAX", 2)
    running = f.running(tenant, tags=("a",)).task.task_id
    f.in_state(tenant, TaskState.RUNNING)
    f.submit_many(tenant, 3, tags=("a",))
    few = work_of_list(tenant, [running], states=[TaskState.RUNNING])

    f.submit_many(tenant, 100, tags=("a",))
    if connection.vendor == "postgresql":  # After a vacuum between tests, the planner may take the table for empty.
        f.execute("ANALYZE orbit_task_tag")

    assert_not_more(work_of_list(tenant, [running], states=[TaskState.RUNNING]), few)


def test_a_standing_cancel_that_1_10_0_stored_keeps_its_tag(tenant):
    columns = {"namespace_id": tenant.namespace_id, "enqueued_before": 1, "actor_kind": "USER", "actor": "ana"}
    old = json.dumps({"handler": "h", "fairness_key": ["key", "a"]})
    StandingCancel.objects.create(cancel_id="c" * 32, criteria=old, **columns)

    import_module("tasks_app.migrations.0070_fill_attempt_ends_and_tags").split_tags(apps, connection.schema_editor())

    stored = StandingCancel.objects.get().criteria
    assert Criteria.decode(stored) == Criteria(handler="h", fairness_key="key", tag="a")


def test_a_final_state_finds_the_tasks_that_have_ended_on_arrival(tenant, caller):
    replaced, _newest = f.submit_together(tenant, *[{"tags": ("a",), "debounce": MINUTE}] * 2)
    standing_cancels.store([tenant.namespace_id], standing_cancels.StandingCancel(2, Criteria(), SYSTEM, None))
    covered = submission.accept(tenant.principal, replace(f.submission_of(tenant, tags=("a",)), enqueued_at=1))

    assert found(caller, "tag=a&state=CANCELED") == [covered.receipt.task_id, replaced]


def test_a_search_for_a_final_state_reads_no_unfinished_tasks(tenant, caller):
    canceled = f.id_of(f.in_state(tenant, TaskState.CANCELED, tags=("a",)))

    def search():
        assert found(caller, "tag=a&state=CANCELED") == [canceled]

    search()
    alone = work_of(search)
    f.submit_many(tenant, 200, tags=("a",))
    assert_not_more(work_of(search), alone)
