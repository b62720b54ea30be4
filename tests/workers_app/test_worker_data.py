"""One task's data never harms another task of the same worker."""

import json

import pytest

from tests.support.worker_sockets import held
from tests.workers_app.nodes import Node, item, task_id

HALF = "hi \ud83d"
DEPTH_62 = json.loads("[" * 62 + "]" * 62)


def failure(**error):
    return {"outcome": "FAILED", "error": {"code": "E", "message": "m"} | error}


@pytest.mark.each_engine
def test_only_the_item_with_bad_data_is_invalid(node: Node) -> None:
    worker = node.worker(steps=True, logs=True)
    spoiled = worker.run(payload=DEPTH_62)
    reports = [
        ("result", {"result": HALF}),
        ("result", {"result": spoiled["task"]["payload"]}),
        ("result", {"result": float("nan")}),
        ("error.message", failure(message=HALF)),
        ("error.details", failure(details={HALF: 1})),
        ("wait.until", {"outcome": "WAITING", "wait": {"until": "9999-12-31T23:59:59-23:59"}}),
    ]
    for field, report in reports:
        other = worker.run()
        answer = worker.request(
            "finish", items=[item("finish", spoiled, **report), item("finish", other, result="😀\0")]
        )
        assert [one["status"] for one in answer["items"]] == ["INVALID", "COMMITTED"]
        assert field in answer["items"][0]["message"]
        assert node.task(other)["result"] == "😀\0"

    other = worker.run()
    renewals = [
        held(offer) | {"progress": {"percent": 1, "message": text}} for offer, text in ((spoiled, HALF), (other, "ok"))
    ]
    first, second = worker.request("renew", items=renewals)["items"]
    assert (first["status"], second["status"], "message" in second) == ("RENEWED", "RENEWED", False)
    assert first["message"] == "progress.message: must not contain a lone surrogate"

    steps = [
        held(offer) | {"name": "a", "event": "DONE", "result": text} for offer, text in ((spoiled, HALF), (other, "ok"))
    ]
    assert [one["status"] for one in worker.request("step", items=steps)["items"]] == ["INVALID", "RECORDED"]

    assert worker.request("log", items=[held(spoiled) | {"text": HALF}])["type"] == "logged"
    assert "hi \ufffd" in json.dumps(node.api.get(f"/v1/tasks/{task_id(spoiled)}/logs").data, ensure_ascii=False)

    long_ago = {"until": "0001-01-01T00:00:00+23:59"}
    assert worker.finish(other, "WAITING", wait=long_ago)["status"] == "COMMITTED"
    assert worker.finish(spoiled)["status"] == "COMMITTED"
