"""A conflict says whether the key's task is the same call, by the key's digest or else by the task."""

import json

import pytest

from tasks_app.contract.limits import ALIASES_MAX
from tasks_app.models import Event, IdempotencyRecord, Task
from tests.tasks_app import factories as f

CALL = {"args": [1], "kwargs": {"b": 0.5}, "priority": 57}
FIRST = {"handler": "add", "payload": CALL, "priority": 5}
SAME = {"same_call": True, "different_options": []}
RENAMED = {"handler": "sum", "aliases": ["plus", "add"]}
OTHER_CALLS = [
    {"payload": {**CALL, "args": [2]}},
    {"payload": {**CALL, "args": [1.0]}},
    {"payload": {**CALL, "args": ["1"]}},
    {"payload": {**CALL, "args": [True]}},
    {"payload": {**CALL, "typed": [0]}},
    {"payload": [1]},
    {"payload_version": "v2"},
    {"handler": "sum"},
    {"handler": "sum", "aliases": ["plus"]},
    {**RENAMED, "payload": {**CALL, "args": [2]}},
]


def verdict(caller, **changes):
    with f.nothing_changes():
        (details,) = caller.submit(key="k", **FIRST | changes).expect(409).error["details"]
    return {name: details[name] for name in SAME if name in details}


@pytest.fixture(params=["digest", "task"])
def kept(request, caller, tenant):
    """What Orbit has of the first call."""
    f.cancel(tenant, caller.submitted(key="k", **FIRST)["task_id"])
    if request.param == "task":
        IdempotencyRecord.objects.update(call_digest=None)
    else:
        Event.objects.all().delete()
        Task.objects.all().delete()
    yield request.param
    if request.param == "digest":
        IdempotencyRecord.objects.all().delete()  # The audit after each test knows of no retention.


def test_the_form_of_a_call_does_not_count(caller, kept):
    assert verdict(caller, payload={"id": "0" * 32, **CALL}) == SAME
    assert verdict(caller, priority=7) == SAME
    assert verdict(caller, **RENAMED) == SAME
    assert verdict(caller, payload={**CALL, "priority": 3})["different_options"] == ["priority"]


def test_another_call_is_never_the_same(caller, kept):
    assert [verdict(caller, **changes) for changes in OTHER_CALLS] == [{}] * len(OTHER_CALLS)


def test_only_a_digest_can_tell_options_from_the_start_time(caller, kept):
    other_option, other_start = verdict(caller, fairness_key="f"), verdict(caller, delay_ms=5)

    if kept == "digest":
        assert (other_option["different_options"], other_start) == (["fairness_key"], {})
    else:
        assert other_option == other_start == {"same_call": True}


@pytest.mark.parametrize("kept", ["digest"], indirect=True)
def test_a_key_without_a_digest_and_a_task_conflicts(caller, kept):
    IdempotencyRecord.objects.update(call_digest=None)

    assert verdict(caller, priority=7) == {}


def test_a_stored_decimal_without_its_mark_is_the_same_argument(caller):
    caller.submit(key="k", **FIRST).expect(201)
    IdempotencyRecord.objects.update(call_digest=None)
    body = json.dumps(caller.task_body(**FIRST))

    def details(number):
        answer = caller.call("POST", "/v1/tasks", content=body.replace("0.5", number), key="k")
        return answer.expect(409).error["details"][0]

    assert details("0.5E-0")["different_options"] == []
    assert "same_call" not in details("0.50E-0")


def test_a_child_is_its_task_and_its_arguments(caller, tenant):
    parent = f.child_of(f.running(tenant))
    caller.submit(key="k", **FIRST, **parent).expect(201)

    assert verdict(caller, **RENAMED, **parent, fairness_key="f", delay_ms=5) == {"same_call": True}
    assert [verdict(caller, **changes, **parent) for changes in OTHER_CALLS] == [{}] * len(OTHER_CALLS)


def test_aliases_are_limited_and_are_no_content(caller):
    caller.submit(key="k", **FIRST).expect(201)

    assert caller.submit(key="k", **FIRST, aliases=["a"] * ALIASES_MAX).expect(200).data["receipt"]["deduplicated"]
    assert caller.submit(key="k", **FIRST | {"priority": 7}, aliases=["a"] * (ALIASES_MAX + 1)).expect(400).fields == [
        "aliases"
    ]
