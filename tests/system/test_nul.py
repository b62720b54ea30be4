"""PostgreSQL's text cannot hold U+0000. Every engine must refuse, replace or escape it before it reaches a query."""

import pytest

from tests.support.worker_sockets import WorkerSocket, held

pytestmark = pytest.mark.server_only("a server's driver can refuse the character")
NUL = "a\0b"


def test_the_api_refuses_it_in_names_and_filters(api):
    queue_id = api.make_queue()["queue_id"]

    for field in ("handler", "handler_version", "payload_version", "resource_key", "fairness_key"):
        assert api.submit(queue_id, **{field: NUL}).expect(400).fields == [field]
    assert api.post(f"/v1/queues/{queue_id}:pause", {"reason": NUL}).expect(400).fields == ["reason"]
    assert api.get("/v1/tasks?handler=a%00b").expect(400).fields == ["handler"]
    assert api.get("/v1/tasks/a%00b").expect(400).fields == ["task_id"]


def test_json_keeps_it_and_other_text_of_a_worker_does_not_end_the_attempt(api, orbit_server):
    queue_id = api.make_queue()["queue_id"]
    task_id = api.submit(queue_id, payload={NUL: NUL}).data["task"]["task_id"]
    with WorkerSocket(orbit_server.server.websocket_url, api.token) as worker:
        worker.hello([queue_id], steps=True, logs=True)
        offer = worker.expect("offer")
        worker.start(offer)

        def send(kind, **members):
            return worker.request(kind, items=[{**held(offer), **members}])

        for kind in ("start", "renew", "release"):
            assert send(kind, attempt_id=NUL)["items"][0]["attempt_id"] == NUL
        assert "U+0000" in str(send("renew", progress={"percent": 1, "message": NUL}))
        assert "INVALID_ARGUMENT" in str(send("step", name=NUL, event="DONE"))
        for error in ({"code": NUL, "message": "m"}, {"code": "C", "message": NUL}):
            assert "INVALID_ARGUMENT" in str(worker.finish(offer, "FAILED", error=error))
        send("step", name="step", event="DONE", result=NUL)
        send("log", text=NUL)
        worker.finish(offer, result=NUL, next={"attempt_id": NUL, "fencing_token": "1"})

    task = api.task(task_id)
    assert (task["state"], task["payload"], task["result"]) == ("SUCCEEDED", {NUL: NUL}, NUL)
    assert api.get(f"/v1/tasks/{task_id}/steps").data["items"][0]["result"] == NUL
    assert api.get(f"/v1/tasks/{task_id}/logs").data["items"][0]["text"] == "a\ufffdb\n"
