"""The `debounce` member of a task over HTTP."""

from typing import Any

import pytest

from tasks_app.instants import parse_rfc3339
from tasks_app.limits import HORIZON_MS_MAX, MS_PER_DAY
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller

DEBOUNCE = {"key": "doc:7", "wait_ms": 60_000}


@pytest.mark.smoke
def test_a_second_submit_replaces_the_first_and_a_repeat_shows_that(caller: Caller):
    first = caller.submit(key="1", debounce=DEBOUNCE).expect(201).data["task"]
    assert parse_rfc3339(first["available_at"]) - parse_rfc3339(first["created_at"]) == 60_000_000
    second = caller.submitted(debounce={**DEBOUNCE, "wait_ms": MS_PER_DAY, "max_wait_ms": MS_PER_DAY})
    repeated = caller.submit(key="1", debounce=DEBOUNCE).expect(200).data["task"]
    assert (repeated["task_id"], repeated["state"]) == (first["task_id"], "CANCELED")
    assert repeated["superseded_by"] == second["task_id"]
    assert caller.task(second["task_id"])["state"] == "SCHEDULED"
    assert caller.items("/v1/tasks?dead=true") == []


def test_the_last_item_of_a_batch_remains(caller: Caller):
    items = [{"idempotency_key": f"k{n}", "task": caller.task_body(debounce=DEBOUNCE)} for n in range(32)]
    results = caller.post("/v1/tasks:batch", {"items": items}).expect(200).data["items"]
    task_ids = [result["receipt"]["task_id"] for result in results]
    assert [f.row(task_id).superseded_by for task_id in task_ids] == [*task_ids[1:], None]


@in_turn(
    ("members", "field"),
    [
        ({"debounce": None}, "debounce"),
        ({"debounce": "doc:7"}, "debounce"),
        ({"debounce": {"wait_ms": 1}}, "debounce.key"),
        ({"debounce": {"key": "k"}}, "debounce.wait_ms"),
        ({"debounce": {**DEBOUNCE, "wait": 1}}, "debounce.wait"),
        *(({"debounce": {**DEBOUNCE, "key": key}}, "debounce.key") for key in ("", "k" * 129, "a\nb", 7)),
        *(({"debounce": {**DEBOUNCE, "wait_ms": ms}}, "debounce.wait_ms") for ms in (0, MS_PER_DAY + 1, 1.5, "1")),
        *(
            ({"debounce": {**DEBOUNCE, "max_wait_ms": ms}}, "debounce.max_wait_ms")
            for ms in (59_999, HORIZON_MS_MAX + 1, None)
        ),
        ({"debounce": DEBOUNCE, "delay_ms": 0}, "debounce"),
        ({"debounce": DEBOUNCE, "available_at": "2020-01-01T00:00:00Z"}, "debounce"),
        ({"debounce": DEBOUNCE, "expires_in_ms": 60_000}, "expires_in_ms"),
    ],
)
def test_an_invalid_value_is_refused_with_the_name_of_its_field(caller: Caller, members: dict[str, Any], field: str):
    answer = caller.submit(**members).expect(400)
    assert [detail["field"] for detail in answer.error["details"]] == [field]
    assert f.rows_of("orbit_task") == f.rows_of("orbit_burst") == []


def test_a_plan_cannot_be_debounced(caller: Caller):
    definition = caller.plan_definition(task={"debounce": DEBOUNCE})
    answer = caller.post("/v1/plans", {"name": "nightly", "definition": definition}).expect(400)
    assert [detail["field"] for detail in answer.error["details"]] == ["definition.task.debounce"]
