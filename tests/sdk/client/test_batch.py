"""Batches: checked before sending, every item's answer verified, nothing split or repeated."""

from typing import Any

import pytest

from orbit_sdk import BatchItem, BatchStatus, InvalidArgument, NotFound, OrbitClient
from orbit_sdk.errors import ApiError, BatchItemError, ConnectionLost, InvalidRequest, UnverifiableResponse
from tests.sdk.fake_api import OTHER, QUEUE, FakeApi, a_task, batch_item, batch_object, failure, receipt_object
from tests.support.in_turn import in_turn

FIRST, SECOND = batch_item(0), batch_item(1)
FULL = {"code": "QUEUE_FULL", "message": "m", "retry_after_ms": 1000}


def items(count: int, **changes: Any) -> list[BatchItem]:
    return [BatchItem(key=f"k{number}", task=a_task(**changes)) for number in range(count)]


def answer(*results: dict[str, Any]) -> dict[str, Any]:
    return batch_object(list(results))


def test_32_items_are_one_request_with_each_key_in_the_body(api: FakeApi, client: OrbitClient) -> None:
    api.success(answer(*map(batch_item, range(32))))

    assert client.submit_tasks(items(32)).all_accepted

    (seen,) = api.seen
    assert (seen.method, seen.path) == ("POST", "/v1/tasks:batch")
    assert "idempotency-key" not in seen.headers
    assert [item["idempotency_key"] for item in seen.json["items"]] == [f"k{number}" for number in range(32)]
    assert seen.json["items"][0]["task"]["queue_id"] == QUEUE


def test_each_item_ends_in_one_of_four_answers(api: FakeApi, client: OrbitClient) -> None:
    known, refused = batch_item(0, receipt=receipt_object(deduplicated=True)), batch_item(1, "REJECTED", error=FULL)
    api.success(answer(known, refused, batch_item(2, "UNKNOWN"), batch_item(3, "NOT_ATTEMPTED")))

    result = client.submit_tasks(items(4))

    assert [item.status for item in result.items] == ["ACCEPTED", "REJECTED", "UNKNOWN", "NOT_ATTEMPTED"]
    assert [item.to_repeat for item in result.items] == [False, False, True, True]
    first, second = result.items[0], result.items[1]
    assert first.receipt.deduplicated
    assert isinstance(second.error, BatchItemError)
    assert not isinstance(second.error, ApiError)
    assert (second.error.code, second.error.retry_after) == ("QUEUE_FULL", 1.0)
    assert not result.all_accepted
    assert result.with_status(BatchStatus.REJECTED) == (second,)


@in_turn(
    ("batch", "complaint"),
    [
        (items(0), "1 to 32"),
        (items(33), "1 to 32"),
        (items(1) * 2, r"items\[1\].key: duplicates the key of items\[0\]"),
        ([*items(1), BatchItem("a b", a_task())], r"items\[1\]\.key"),
        (items(1, queue=7), r"items\[0\]\.task\.queue"),
        (items(3, payload="x" * (200 * 1024)), "524288"),
    ],
)
def test_a_batch_that_breaks_a_rule_is_not_sent(api: FakeApi, client: OrbitClient, batch: Any, complaint: str) -> None:
    with pytest.raises(InvalidRequest, match=complaint):
        client.submit_tasks(batch)

    assert api.seen == []


@in_turn(
    "data",
    [
        answer(FIRST),
        answer(FIRST, SECOND, batch_item(2)),
        answer(SECOND, FIRST),
        answer(FIRST, FIRST),
        answer(FIRST, batch_item(1, receipt=receipt_object(queue_id=OTHER))),
        answer(FIRST, {"index": 1, "status": "ACCEPTED"}),
        answer(FIRST, batch_item(1, error=FULL)),
        answer(FIRST, {**SECOND, "status": "REJECTED"}),
        answer(FIRST, {"index": 1, "status": "REJECTED"}),
        answer(FIRST, batch_item(1, "DONE")),
        answer(FIRST, batch_item(1, "UNKNOWN", error=FULL)),
        answer(FIRST, {**batch_item(1, "UNKNOWN"), "status": "NOT_ATTEMPTED"}),
        {**answer(FIRST, batch_item(1, "REJECTED")), "items": [FIRST, SECOND]},  # the summary does not fit
        {"items": [FIRST, SECOND]},  # no summary
        {"items": {}},
        {},
    ],
)
def test_a_result_that_does_not_fit_the_request_is_not_believed(api: FakeApi, client: OrbitClient, data: Any) -> None:
    api.success(data)

    with pytest.raises(UnverifiableResponse):
        client.submit_tasks(items(2))


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (failure(400, "INVALID_ARGUMENT"), InvalidArgument),
        (failure(404, "NOT_FOUND"), NotFound),
        (None, ConnectionLost),
    ],
    ids=["refused", "not found", "lost"],
)
def test_a_failed_batch_is_not_repeated_or_split(api: FakeApi, client: OrbitClient, reply: Any, error: Any) -> None:
    api.always = lambda seen: reply

    with pytest.raises(error):
        client.submit_tasks(items(2))

    assert [seen.path for seen in api.seen] == ["/v1/tasks:batch"]


def test_a_bulk_replay_names_the_source_of_each_item(api: FakeApi, client: OrbitClient) -> None:
    api.success(answer(batch_item(0, source_task_id=OTHER), batch_item(1, "REJECTED", source_task_id=OTHER)))

    result = client.replay_tasks("k", "reports", limit=2, states=["FAILED", "EXPIRED"], priority=1)

    assert api.seen[0].headers["idempotency-key"] == "k"
    assert api.seen[0].json == {"queue_id": QUEUE, "states": ["FAILED", "EXPIRED"], "limit": 2, "priority": 1}
    assert [item.source_task_id for item in result.items] == [OTHER, OTHER]
