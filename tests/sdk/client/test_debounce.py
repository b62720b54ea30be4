"""`Debounce` and fairness keys in requests: what is sent, and what is refused before anything is sent."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from orbit_sdk import App, BatchItem, Config, ConfigError, Debounce, InvalidRequest, OrbitClient, chain
from orbit_sdk.app.schedules import app_schedules
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.options import TaskOptions
from tests.sdk.fake_api import QUEUE, FakeApi, a_task, accepted_object, batch_item, batch_object


@pytest.fixture
def app(client: OrbitClient) -> App:
    return App(Config(default_queue="reports"), client=client)


def test_both_options_are_sent_as_the_api_names_them(api: FakeApi, client: OrbitClient) -> None:
    api.success(accepted_object(), 201)

    client.submit_task("k", a_task(fairness_key="客户 42", debounce=Debounce("doc", 1.001, timedelta(minutes=1))))

    sent = api.seen[0].json
    assert sent["fairness_key"] == "客户 42"
    assert sent["debounce"] == {"key": "doc", "wait_ms": 1001, "max_wait_ms": 60_000}


def test_a_flow_without_the_options_mentions_neither(api: FakeApi, app: App) -> None:
    api.success(accepted_object(), 201)

    chain(app.task(name="echo")(lambda: None).s()).delay()

    assert b"fairness_key" not in api.seen[0].body and b"debounce" not in api.seen[0].body


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        *(((key, 1), "key") for key in ("", " padded", "x" * 129, 7, None)),
        *((("k", wait), "wait") for wait in (0, 0.0004, "5", True, None, float("nan"), 86_400.001)),
        *((("k", 5, max_wait), "max_wait") for max_wait in (0, 4.999, "60", float("inf"))),
    ],
)
def test_a_wrong_argument_is_named(arguments: tuple[Any, ...], name: str) -> None:
    with pytest.raises(ConfigError, match=rf"^debounce\.{name} .*must be"):
        Debounce(*arguments)


@pytest.mark.parametrize(
    ("members", "field"),
    [
        ({"debounce": Debounce("k", 5), "delay_ms": 0}, "debounce"),
        ({"debounce": Debounce("k", 5), "available_at": datetime(2030, 1, 1, tzinfo=UTC)}, "debounce"),
        ({"debounce": {"key": "k", "wait_ms": 5}}, "debounce"),
        ({"debounce": Debounce(str, 5)}, "debounce.key"),
    ],
)
def test_a_wrong_item_stops_the_batch(api: FakeApi, client: OrbitClient, members: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidRequest) as raised:
        client.submit_tasks([BatchItem("a", a_task()), BatchItem("b", a_task(**members))])

    assert (raised.value.field, api.seen) == (f"items[1].task.{field}", [])


@pytest.mark.parametrize("debounce", [Debounce("k", 0.001), Debounce("k", 86_400, timedelta(days=3_650))])
def test_a_stored_request_is_read_back_unchanged(debounce: Debounce) -> None:
    task = a_task(fairness_key="a", debounce=debounce)

    assert read(SubmitTask, task.members(), "task") == task


@pytest.mark.parametrize("wrong", [{"wait_ms": 0}, {"wait_ms": 1.5}, {"wait_ms": 10**30}, {"wait": 5}, {"key": None}])
def test_a_wrong_stored_debounce_is_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(TypeMismatch, match=r"^task\.debounce"):
        read(SubmitTask, {**a_task().members(), "debounce": {"key": "k", "wait_ms": 5, **wrong}}, "task")


def test_a_plan_cannot_be_debounced(client: OrbitClient) -> None:
    with pytest.raises(InvalidRequest, match="definition.task.debounce: is not allowed"):
        client.plan_definition(a_task(debounce=Debounce("k", 5)), interval_ms=1000)


def test_a_schedule_keeps_the_fairness_key_and_is_not_debounced(app: App, client: OrbitClient) -> None:
    app.task(name="tidy", schedule="0 3 * * *", fairness_key=lambda: "staff", debounce=Debounce("k", 5))(lambda: None)

    [task] = [schedule.definition(client)["task"] for schedule in app_schedules(app)]

    assert (task["queue_id"], task["fairness_key"], "debounce" in task) == (QUEUE, "staff", False)


@pytest.mark.parametrize(
    "statuses", [("REJECTED", "ACCEPTED", "REJECTED"), ("UNKNOWN", "NOT_ATTEMPTED", "NOT_ATTEMPTED")]
)
def test_a_call_that_is_sent_again_does_not_follow_a_later_one_of_its_burst(
    api: FakeApi, app: App, statuses: tuple[str, ...]
) -> None:
    index = app.task(name="index", debounce=Debounce(lambda doc, version: doc, 5))(lambda doc, version: None)
    calls = [["a", 1], ["b", 1], ["a", 2]]
    repeated = [call for call, status in zip(calls, statuses, strict=True) if status != "ACCEPTED"]
    api.success(batch_object([batch_item(position, status) for position, status in enumerate(statuses)]))
    for _ in repeated:
        api.success(accepted_object(), 201)

    index.enqueue_many([(call, {}) for call in calls])

    requests = [[item["task"] for item in seen.json.get("items", [{"task": seen.json}])] for seen in api.seen]
    sent = [[task["payload"]["args"] for task in tasks] for tasks in requests]
    assert sent == [calls, *([call] for call in repeated)]


@pytest.mark.parametrize("key", [42, None])
def test_a_key_of_another_type_is_refused_as_not_a_string(key: Any) -> None:
    with pytest.raises(ConfigError, match="debounce.key must be a string of 1 to 128"):
        Debounce(key, 5)
    with pytest.raises(ConfigError, match="the result of the fairness_key function must be a string of 1 to 128"):
        TaskOptions(fairness_key=lambda: key).apply(SubmitTask("work", "h", None), (), {})


def test_a_rate_given_as_text_is_refused_before_it_is_sent(api: FakeApi, client: OrbitClient) -> None:
    with pytest.raises(InvalidRequest, match="^start_rate: must be a StartRate"):
        client.set_queue_key(QUEUE, "a", start_rate="10/m")
    with pytest.raises(InvalidRequest, match="^key_start_rate: must be a StartRate"):
        client.update_queue(QUEUE, "1", key_start_rate="10/m")

    assert not api.seen
