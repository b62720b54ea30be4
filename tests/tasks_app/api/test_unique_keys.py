"""The `unique_key` member of a task over HTTP."""

from typing import Any

import pytest

from tasks_app.domain.core.records.references import reference_of
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller


@pytest.mark.smoke
def test_a_second_submit_returns_the_first_task_and_its_reference_finds_it(caller: Caller):
    first = caller.submit(key="1", unique_key="报告").expect(201).data
    second = caller.submit(key="2", unique_key="报告", payload="other").expect(200).data
    assert second["receipt"] == first["receipt"] | {"deduplicated": True}
    assert second["task"] == first["task"] and first["task"]["unique_key"] == "报告"
    assert caller.task(reference_of("2"))["task_id"] == first["task"]["task_id"]
    assert "unique_key" not in caller.submitted()


def test_the_items_of_a_batch_join_earlier_ones(caller: Caller):
    items = [{"idempotency_key": f"k{n}", "task": caller.task_body(unique_key=key)} for n, key in enumerate("abab")]
    receipts = [item["receipt"] for item in caller.post("/v1/tasks:batch", {"items": items}).expect(200).data["items"]]
    assert [receipt["deduplicated"] for receipt in receipts] == [False, False, True, True]
    assert receipts[2:] == [receipt | {"deduplicated": True} for receipt in receipts[:2]]
    assert len(f.rows_of("orbit_task")) == 2


@in_turn(
    "members",
    [
        *({"unique_key": key} for key in (None, "", "k" * 129, "a\nb", True)),
        {"unique_key": "k", "debounce": {"key": "k", "wait_ms": 1}},
        {"unique_key": "k", "parent_task_id": "0" * 32, "parent_fencing_token": "1"},
    ],
)
def test_an_invalid_value_or_combination_is_refused(caller: Caller, members: dict[str, Any]):
    answer = caller.submit(**members).expect(400)
    assert [detail["field"] for detail in answer.error["details"]] == ["unique_key"]
    assert f.rows_of("orbit_task") == f.rows_of("orbit_unique_key") == []
