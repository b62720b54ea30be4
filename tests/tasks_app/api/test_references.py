"""A task's reference is accepted wherever its ID is."""

import hashlib
from typing import Any

import pytest

from tasks_app.domain.core.records import references
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.api.routes import endpoints
from tests.tasks_app.factories import Tenant

KEY = "order-7/invoice"
REFERENCE = hashlib.sha256(KEY.encode()).hexdigest()[:32]
PATH = f"/v1/tasks/{REFERENCE}"

# Path suffix -> the state that the task needs, and the body of a POST without its revision.
REQUESTS: dict[str, tuple[TaskState, dict[str, Any] | None]] = {
    "": (TaskState.READY, None),
    "/steps": (TaskState.READY, None),
    "/attempts": (TaskState.FAILED, None),
    "/child-counts": (TaskState.READY, None),
    "/events": (TaskState.READY, None),
    "/logs": (TaskState.READY, None),
    ":cancel": (TaskState.READY, {}),
    ":cancel-tree": (TaskState.READY, {}),
    ":run-now": (TaskState.READY, {}),
    ":signal": (TaskState.READY, {"name": "approved"}),
    ":reconcile": (TaskState.UNKNOWN, {"decision": "SUCCEEDED", "reason": "checked"}),
    ":replay": (TaskState.FAILED, {}),
    ":dismiss": (TaskState.FAILED, {"reason": "obsolete"}),
}


def task_in(tenant: Tenant, state: TaskState) -> str:
    return f.id_of(f.in_state(tenant, state, key=KEY))


def send(caller: Caller, suffix: str, task_id: str):
    body = REQUESTS[suffix][1]
    if body is None:
        return caller.get(PATH + suffix)
    if suffix in (":signal", ":replay", ":cancel-tree"):
        return caller.post(PATH + suffix, body, key="request-1")
    return caller.post(PATH + suffix, {**body, "revision": str(f.row(task_id).revision)})


def test_every_route_of_a_task_is_covered() -> None:
    prefix = "v1/tasks/<segment:task_id>"
    assert {route.removeprefix(prefix) for route, _ in endpoints() if route.startswith(prefix)} == set(REQUESTS)


@pytest.mark.parametrize("suffix", REQUESTS)
def test_a_reference_works_only_within_namespace_and_scope(caller: Caller, foreign_caller: Caller, suffix: str) -> None:
    task_id = task_in(caller.tenant, REQUESTS[suffix][0])
    scoped = Caller.of(caller.tenant, queue_ids=[f.make_queue(caller.tenant)])

    send(foreign_caller, suffix, task_id).expect(404)
    assert task_id not in str(send(scoped, suffix, task_id).expect(403).error)
    answer = send(caller, suffix, task_id).expect(201 if suffix == ":replay" else 200)

    assert answer.data["resolved"] == {"reference": REFERENCE, "task_id": task_id}


def test_namespaces_with_the_same_key_each_find_their_own_task(caller: Caller, foreign_caller: Caller) -> None:
    submitted = [(one, one.submitted(key=KEY)) for one in (caller, foreign_caller)]

    for one, task in submitted:
        assert one.get(PATH).expect(200).data["task"]["task_id"] == task["task_id"]


@pytest.mark.parametrize("suffix", [":signal", ":replay"])
def test_a_request_with_a_key_can_be_repeated_with_either_id(caller: Caller, suffix: str) -> None:
    state, body = REQUESTS[suffix]
    task_id = task_in(caller.tenant, state)
    first = send(caller, suffix, task_id).data["task"]

    assert send(caller, suffix, task_id).expect(200).data["task"] == first
    assert caller.post(f"/v1/tasks/{task_id}{suffix}", body, key="request-1").expect(200).data["task"] == first


def test_the_reference_stays_with_the_original_after_a_replay(caller: Caller) -> None:
    task_id = task_in(caller.tenant, TaskState.FAILED)
    replay = caller.post(f"{PATH}:replay", {}, key=KEY).expect(201).data["task"]

    task = caller.get(PATH).expect(200).data["task"]

    assert (task["task_id"], task["replayed_as"]) == (task_id, replay["task_id"])


def test_the_pages_of_a_list_can_be_followed(caller: Caller) -> None:
    task_id = task_in(caller.tenant, TaskState.FAILED)

    types = [event["type"] for page in caller.pages(f"{PATH}/events?limit=1") for event in page["items"]]

    assert types == f.events_of(task_id)


def test_children_are_listed_by_their_parents_reference(caller: Caller, foreign_caller: Caller) -> None:
    child_id = f.submit_child(caller.tenant, f.running(caller.tenant, key=KEY))

    assert [task["task_id"] for task in caller.items(f"/v1/tasks?parent_task_id={REFERENCE}")] == [child_id]
    assert foreign_caller.items(f"/v1/tasks?parent_task_id={REFERENCE}") == []


def test_a_reference_names_the_newest_task_if_its_key_was_used_again(caller: Caller) -> None:
    older = caller.submitted(key=KEY)
    f.execute("UPDATE orbit_idempotency_record SET idempotency_key = 'forgotten'")
    assert caller.get(PATH).expect(200).data["task"]["task_id"] == older["task_id"]

    newer = caller.submitted(key=KEY)

    assert caller.get(PATH).expect(200).data["task"]["task_id"] == newer["task_id"]


def test_a_request_with_a_task_id_needs_no_lookup(caller: Caller, task_id: str, monkeypatch) -> None:
    monkeypatch.delattr(references, "resolve")

    assert "resolved" not in caller.get(f"/v1/tasks/{task_id}").expect(200).data
