"""No response contains contents that its credential could not read, or an id from outside its queue scope.

The walks cover every operation of every app: one that has no request in `requests_of` fails the first test.
"""

import base64
import json
import re
from dataclasses import dataclass
from typing import Any

import pytest
from django.urls import resolve

from lifecycle_app.states import Decision
from tasks_app.contract.rulings import Report
from tasks_app.domain.core.attempts import logs
from tasks_app.domain.queries import task_lists
from tasks_app.domain.workflows import trees
from tasks_app.rules.attempt_items import StepEvent
from tasks_app.states import Action, TaskState
from tests.lifecycle_app.conftest import site, upstream_play
from tests.lifecycle_app.site import Site
from tests.support.api import Answer
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller, plan_definition, task_body
from tests.tasks_app.api.routes import operations
from tests.tasks_app.factories import Tenant
from tests.workers_app.connected import connected_session

pytestmark = pytest.mark.each_engine

__all__ = ["site", "upstream_play"]

CANARIES = {Action.TASKS_READ: "canary-task", Action.PLANS_READ: "canary-plan", Action.OPERATIONS_READ: "canary-op"}
SECRET = CANARIES[Action.TASKS_READ]
SECRET_JSON = json.dumps(SECRET)
PLAN_SECRET = {"payload": CANARIES[Action.PLANS_READ]}
CRASH = {"error_message": SECRET, "error_details": SECRET_JSON, "retryable": False}


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    body: Any = None
    key: str | None = None

    @property
    def operation(self) -> tuple[str, str]:
        return self.method, resolve(self.path.partition("?")[0]).route

    def send(self, caller: Caller) -> Answer:
        return caller.call(self.method, self.path, self.body, key=self.key)


ALERT_REQUESTS = [Request("POST", "/v1/alerts:claim"), Request("POST", f"/v1/alerts/{'a' * 32}:confirm")]


def requests_of(tenant: Tenant, queue: str, **task: Any) -> list[Request]:
    """Makes tasks and a plan in the queue, full of canaries, and returns a request that succeeds for each operation."""
    owner = Caller(tenant.token, tenant)
    body = task_body(queue, payload=SECRET, **task)

    def started(key: str) -> Any:
        owner.post("/v1/tasks", body, key=f"{queue}-{key}").expect(201)
        return f.run_one(tenant, queue_ids=[queue])

    done, dead, replayed, selected, unknown, running = map(started, ["done", "a", "b", "c", "d", "e"])
    f.step(done, "fetch", result=SECRET_JSON)
    logs.append([logs.Lines(done.task.attempt_id, SECRET + "\n")])
    f.finish(done, result=SECRET_JSON)
    for offer in (dead, replayed, selected):
        f.finish(offer, Report.FAILED, **CRASH)
    f.step(unknown, "charge", StepEvent.BEGUN)
    f.finish(unknown, Report.FAILED, **CRASH)
    delayed = owner.post("/v1/tasks", {**body, "delay_ms": 3_600_000}, key=f"{queue}-delayed").expect(201)
    definition = plan_definition(queue, task=PLAN_SECRET)
    made = owner.post("/v1/plans", {"name": queue, "definition": definition}).expect(201)
    plan, tasks = f"/v1/plans/{made.data['plan']['plan_id']}", f"/v1/tasks/{f.id_of(done)}"
    owner.post(f"{plan}:trigger", key=f"{queue}-fired").expect(201)

    def change(offer: Any, action: str, **members: Any) -> Request:
        seen = {"revision": str(f.row(offer).revision), "reason": "checked", **members}
        return Request("POST", f"/v1/tasks/{f.id_of(offer)}:{action}", seen)

    listed = {"task_id": f.id_of(unknown), "revision": str(f.row(unknown).revision)}
    rows = [
        {"kind": "SIGNAL", "task_id": f.id_of(running), "name": "relayed", "payload": None},
        {"kind": "CANCEL", "task_id": f.id_of(running)},
    ]
    return [
        *(Request("GET", tasks + part) for part in ("", "/events", "/steps", "/logs")),
        *(Request("GET", f"/v1/tasks/{f.id_of(unknown)}{part}") for part in ("", "/attempts", "/child-counts")),
        *(Request("GET", path) for path in ("/v1/tasks", "/v1/events?limit=200", "/v1/queues", "/v1/plans")),
        *(Request("GET", f"/v1/queues/{queue}{part}") for part in ("", "/stats", "/keys")),
        *(Request("GET", plan + part) for part in ("", "/versions", "/firings")),
        Request("POST", "/v1/tasks", body, f"{queue}-done"),
        Request("POST", "/v1/tasks", body, f"{queue}-a"),
        Request("POST", "/v1/tasks", body, f"{queue}-new"),
        Request("POST", "/v1/tasks:batch", {"items": [{"idempotency_key": f"{queue}-done", "task": body}]}),
        change(running, "cancel"),
        Request("POST", f"{tasks}:cancel-tree", {"reason": "checked"}),
        Request("POST", f"/v1/tasks/{f.id_of(unknown)}:signal", {"name": "go"}, f"{queue}-signal"),
        Request("POST", f"/v1/tasks/{f.id_of(running)}:signal", {"name": "go"}, f"{queue}-signal-2"),
        Request("POST", "/v1/tasks:due", {"worker_name": "w", "queue_ids": [queue], "handlers": []}),
        Request("POST", "/v1/tasks:advance", {"queue_ids": [queue], "handler": "h"}),
        Request("GET", "/v1/unknown-tasks"),
        Request("GET", "/v1/halted-sequences"),
        Request("GET", "/v1/ready-handlers"),
        Request("GET", "/v1/recovery"),
        Request("POST", "/v1/endings:watch", {"kind": "CELERY"}),
        Request("POST", "/v1/endings:confirm", {"ending_ids": ["0" * 32]}),
        Request("POST", "/v1/failures:watch", {"handlers": ["h"]}),
        Request("POST", "/v1/failures:confirm", {"task_ids": ["0" * 32]}),
        Request("POST", "/v1/outbox:deliver", {"outbox": "0" * 32, "sent_at": 0, "rows": rows}),
        Request("GET", "/v1/outbox:shared-tasks?tag=t"),
        Request("POST", "/v1/outbox:release", {"keys": ["k"]}),
        # The open step makes this skip the task, which is left for the next request.
        Request("POST", "/v1/tasks:reconcile", {"tasks": [listed], "decision": "SUCCEEDED", "reason": "checked"}),
        change(unknown, "reconcile", decision="RETRY"),
        change(dead, "dismiss"),
        change(delayed.data["task"]["task_id"], "run-now"),
        Request("POST", "/v1/tasks:run-now", {"queue_id": queue}),
        Request("POST", f"/v1/tasks/{f.id_of(replayed)}:replay", {}, f"{queue}-replay"),
        Request("POST", "/v1/tasks:replay", {"queue_id": queue, "limit": 5}, f"{queue}-replays"),
        Request("POST", "/v1/tasks:cancel", {"queue_id": queue, "states": ["RUNNING"]}),
        Request("POST", f"/v1/queues/{queue}/keys", {"key": queue, "weight": 2}),
        Request("PATCH", f"/v1/queues/{queue}/keys", {"key": queue, "weight": 3}),
        Request("PATCH", f"/v1/queues/{queue}", {"revision": "1", "max_running": 50}),
        *(Request("POST", f"/v1/queues/{queue}:{action}") for action in ("pause", "resume", "lift-hold")),
        Request("POST", "/v1/plans", {"name": f"{queue}-new", "definition": definition}),
        Request(
            "POST",
            "/v1/plans:sync",
            {"source": queue, "worker_id": queue, "plans": [{"name": f"{queue}-synced", "definition": definition}]},
        ),
        Request("POST", "/v1/plans:set", {"name": queue, "definition": definition}),
        Request("POST", f"{plan}:activate", {"version": 1, "revision": "1"}),
        Request("POST", f"{plan}/versions", {"definition": definition}),
        *(Request("POST", f"{plan}:{action}") for action in ("pause", "resume")),
        Request("POST", f"{plan}:trigger", key=f"{queue}-trigger"),
        Request("POST", "/v1/plans:delete", {"name": queue}),
        Request("DELETE", plan),
    ]


def requests_of_namespace(site: Site) -> list[Request]:
    """The same for operations that concern no existing queue."""
    secret = CANARIES[Action.OPERATIONS_READ]
    site.submitted(1, name=secret, requester=secret)
    unknown = site.unknown(2, name=secret, requester=secret)
    seen = {"operation_id": unknown.operation_id, "state": "UNKNOWN", "reason": "checked"}
    return [
        Request("POST", "/v1/queues", {"name": "another"}),
        Request("DELETE", f"/v1/queues/{site.tenant.queue()}"),
        Request("GET", "/v1/workers"),
        Request("POST", f"/v1/workers/{connected_session(site.tenant).pk}:drain"),
        *ALERT_REQUESTS,
        Request("POST", "/v1/operations", {"gid": 3, "name": secret, "requester": secret}),
        *(Request("GET", path) for path in ("/v1/operations", "/v1/operations/2")),
        *(Request(method, "/v1/operations/1/favorites/ana") for method in ("POST", "DELETE")),
        Request("POST", "/v1/operations/2:reconcile", {**seen, "decision": Decision.LOOKUP.value}),
        Request("POST", "/v1/operations/2:reconcile", {**seen, "decision": Decision.SUBMITTED.value}),
        Request("DELETE", "/v1/operations/1"),
    ]


def text_of(answer: Answer) -> str:
    """Headers and body, and what a client can decode of the cursors in it."""
    cursors = re.findall(r'cursor":"([\w-]+)', answer.body.decode())
    decoded = [base64.urlsafe_b64decode(cursor + "===") for cursor in cursors]
    return f"{answer.headers} {answer.body!r} {decoded}"


@pytest.mark.slow
def test_no_action_alone_reveals_contents_that_it_could_not_read(site: Site):
    tenant = site.tenant
    requests = requests_of(tenant, tenant.queue_id) + requests_of_namespace(site)
    needed = {(method, route): action for method, route, action in operations("")}
    assert {request.operation for request in requests} == needed.keys()
    needed[Request("POST", "/v1/tasks:cancel").operation] = None  # It needs two actions, so each alone is refused.
    needed[Request("POST", "/v1/tasks:run-now").operation] = None
    for name in ("endings", "failures"):
        needed |= {Request("POST", f"/v1/{name}:{verb}").operation: None for verb in ("watch", "confirm")}
    needed |= {request.operation: None for request in ALERT_REQUESTS}  # These also need two actions.
    callers = {action: Caller.of(tenant, actions=[action]) for action in Action}
    seen: set[tuple[Action, Action]] = set()
    for request in requests:
        for action, caller in callers.items():
            answer = request.send(caller)
            assert answer.status in ((200, 201, 202) if action is needed[request.operation] else (403,)), request
            text = text_of(answer)
            revealed = {read for read, canary in CANARIES.items() if canary in text}
            if '"evidence"' in text or '"answer"' in text:
                revealed.add(Action.OPERATIONS_READ)
            assert revealed <= {action}, (request, action, answer.body)
            seen |= {(action, read) for read in revealed}
    assert seen == {(read, read) for read in CANARIES}, "each read action sees its own canary"


def test_hidden_contents_are_marked_and_a_reader_gets_them_in_the_same_response(tenant: Tenant):
    path = f"/v1/tasks/{f.submit(tenant, payload=SECRET_JSON)}:signal"
    blind, reader = (Caller.of(tenant, actions=["tasks:signal", *more]) for more in ([], ["tasks:read"]))
    hidden, whole = (one.post(path, {"name": "go"}, key="k").expect(200).data["task"] for one in (blind, reader))
    assert whole["payload"] == SECRET and "contents_hidden" not in whole
    assert hidden == {**whole, "payload": None, "contents_hidden": True}


# -- queue scope


@pytest.fixture
def outside(tenant: Tenant) -> str:
    """A queue that `scoped` may not use."""
    return tenant.queue()


@pytest.fixture
def scoped(tenant: Tenant) -> Caller:
    return Caller.of(tenant, queue_ids=[tenant.queue_id])


def running_in(tenant: Tenant, queue: str, **fields: Any) -> Any:
    f.submit(tenant, queue_id=queue, **fields)
    return f.run_one(tenant, queue_ids=[queue])


def ids_in(queue: str) -> set[str]:
    tasks = f.rows_of("orbit_task", "queue_id = %s", [queue])
    return {queue, *(task.task_id for task in tasks), *(task.plan_id for task in tasks if task.plan_id)}


def test_no_operation_on_its_own_queue_names_anything_outside_the_scope(tenant: Tenant, outside: str, scoped: Caller):
    requests_of(tenant, outside)
    f.pause(tenant, outside)
    parent = running_in(tenant, third := tenant.queue())
    requests = requests_of(tenant, tenant.queue_id, **f.child_of(parent))
    foreign = ids_in(outside) | ids_in(third)
    for request in requests:
        answer = request.send(scoped)
        is_new_child = request.key in (f"{tenant.queue_id}-new", f"{tenant.queue_id}-replay")
        assert answer.status in ((403,) if is_new_child else (200, 201)), (request, answer.body)
        assert not [one for one in foreign if one in text_of(answer)], (request, answer.body)
    assert len(f.rows_of("orbit_child", "parent_id = %s", [f.id_of(parent)])) == 7, "only those of the owner"


def test_no_operation_on_another_queue_changes_or_names_anything(tenant: Tenant, outside: str, scoped: Caller):
    requests = requests_of(tenant, outside)
    foreign, before = ids_in(outside), f.rows_of("orbit_task")
    for request in requests:
        answer = request.send(scoped)
        if request.path == "/v1/tasks:reconcile":  # Its result repeats the ID that the caller sent.
            assert [task["code"] for task in answer.data["skipped"]] == ["PERMISSION_DENIED"]
            assert {one for one in foreign if one in text_of(answer)} == {request.body["tasks"][0]["task_id"]}
            continue
        if request.path == "/v1/outbox:deliver":
            assert [row["code"] for row in answer.data["answers"]] == ["PERMISSION_DENIED"] * 2
            continue
        if request.path.startswith(("/v1/endings:", "/v1/failures:")):
            assert list(answer.data.values()) == ([[]] if request.path.endswith(":watch") else [])
            continue
        assert answer.status == 403 or request.method == "GET" or request.path.endswith(":batch") or (
            answer.data["keys" if request.path.endswith(":release") else "items"] == []
        ), request  # fmt: skip
        echoed = {outside} if request.path.endswith(":batch") else set()  # as part of the item's key
        assert not [one for one in foreign - echoed if one in text_of(answer)], (request, answer.body)
    assert f.rows_of("orbit_task") == before


def test_a_child_needs_the_queue_of_its_parent_too(tenant: Tenant, outside: str, scoped: Caller):
    parent = running_in(tenant, outside)
    assert scoped.submit(**f.child_of(parent)).expect(403, "PERMISSION_DENIED").fields == ["parent_task_id"]
    batch = {"items": [{"idempotency_key": "k", "task": scoped.task_body(**f.child_of(parent))}]}
    assert scoped.post("/v1/tasks:batch", batch).data["items"][0]["error"]["code"] == "PERMISSION_DENIED"
    assert f.rows_of("orbit_child") == []
    both = Caller.of(tenant, queue_ids=[tenant.queue_id, outside])
    child = both.submitted(**f.child_of(parent))
    assert child["parent_task_id"] == both.task(child["task_id"])["parent_task_id"] == f.id_of(parent)


def test_a_conflict_names_only_what_is_in_the_scope(caller: Caller, outside: str, scoped: Caller):
    theirs = caller.submitted(key="theirs", queue_id=outside)["task_id"]
    ours = caller.submitted(key="ours")["task_id"]
    plan = caller.planned("taken", task={"queue_id": outside})["plan_id"]
    assert theirs not in text_of(scoped.submit(key="theirs").expect(409, "IDEMPOTENCY_CONFLICT"))
    assert ours in text_of(scoped.submit(key="ours", payload=2).expect(409, "IDEMPOTENCY_CONFLICT"))
    again = {"name": "taken", "definition": scoped.plan_definition()}
    assert plan not in text_of(scoped.post("/v1/plans", again).expect(409, "ALREADY_EXISTS"))


def test_a_holder_of_a_resource_key_outside_the_scope_is_only_counted(
    tenant: Tenant, caller: Caller, outside: str, scoped: Caller, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tasks_app.domain.queries.wait_reasons._workers_of", None)
    holder = f.id_of(running_in(tenant, outside, resource_key="disk"))
    task_id = f.submit(tenant, resource_key="disk")
    assert caller.task(task_id)["waiting"]["detail"]["holders"] == [holder]
    detail = {"resource_key": "disk", "limit": 1, "holders": [], "holders_hidden": 1}
    assert scoped.task(task_id)["waiting"]["detail"] == detail
    assert holder not in text_of(scoped.get(f"/v1/queues/{tenant.queue_id}/stats").expect(200))


def test_an_unknown_child_outside_the_scope_is_only_counted(tenant: Tenant, outside: str, scoped: Caller):
    parent = f.running(tenant)
    f.lose(running_in(tenant, outside, **f.child_of(parent)))
    f.wait(parent, children=True)
    detail = {"children_left": 1, "unknown_children": [], "unknown_children_hidden": 1}
    assert scoped.task(f.id_of(parent))["waiting"]["detail"] == detail


def test_a_plan_that_moved_between_queues_links_neither_side(
    tenant: Tenant, caller: Caller, outside: str, scoped: Caller
):
    plan_id = caller.planned(overlap="SKIP", task={"queue_id": outside})["plan_id"]
    path = f"/v1/plans/{plan_id}"
    task_id = caller.post(f"{path}:trigger", key="k").expect(201).data["task"]["task_id"]
    caller.post(f"{path}/versions", {"definition": caller.plan_definition(overlap="SKIP")}).expect(201)
    caller.post(f"{path}:activate", {"version": 2, "revision": "2"}).expect(200)
    assert caller.plan(plan_id)["blocked"]["detail"]["task_id"] == caller.items(f"{path}/firings")[0]["task_id"]
    assert scoped.plan(plan_id)["blocked"] == {"reason": "UNFINISHED_TASK", "detail": {}}
    assert scoped.items(f"{path}/firings") == []
    assert "plan_id" not in Caller.of(tenant, queue_ids=[outside]).task(task_id)
    assert Caller.of(tenant, queue_ids=[outside, tenant.queue_id]).task(task_id)["plan_id"] == plan_id


def test_cursors_do_not_contain_ids_from_outside_the_scope(
    tenant: Tenant, caller: Caller, outside: str, scoped: Caller, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(task_lists, "LIST_SCAN_ROWS", 1)
    monkeypatch.setattr(task_lists, "LIST_SECONDS_MAX", 0)
    made: dict[str, list[str]] = {outside: [], tenant.queue_id: []}
    for number, queue in enumerate([tenant.queue_id, outside] * 3):
        made[queue] += [
            f.submit(tenant, queue_id=queue),
            caller.planned(f"p{number}", task={"queue_id": queue})["plan_id"],
        ]
    listed = []
    for kind in ("task", "plan"):
        cursor: str | None = ""
        while cursor is not None:
            answer = scoped.get(f"/v1/{kind}s?limit=1" + (cursor and f"&cursor={cursor}")).expect(200)
            assert not [one for one in made[outside] if one in text_of(answer)]
            listed += [item[f"{kind}_id"] for item in answer.data["items"]]
            cursor = answer.data["next_cursor"]
    assert sorted(listed) == sorted(made[tenant.queue_id])


def test_a_descendant_submitted_outside_the_scope_during_a_cancel_is_left_alone(
    tenant: Tenant, outside: str, scoped: Caller, monkeypatch: pytest.MonkeyPatch
):
    parent, late, run = f.running(tenant), [], trees.run_idempotent_transaction

    def cancel_after_a_submit(work: Any) -> Any:
        if not late:
            late.append(f.submit_child(tenant, parent, queue_id=outside))
        return run(work)

    monkeypatch.setattr(trees, "run_idempotent_transaction", cancel_after_a_submit)
    body = {"revision": str(f.row(parent).revision), "children": True}
    assert scoped.post(f"/v1/tasks/{f.id_of(parent)}:cancel", body).expect(200).data["children_canceled"] == 0
    assert f.state(late[0]) is TaskState.READY
