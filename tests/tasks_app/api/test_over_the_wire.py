"""What only a real node shows: answers that are kept back, HEAD, headers that came twice."""

import http.client
import json
import time

import httpx2

from tests.support.api import Api
from tests.support.fixtures import RunningOrbit
from tests.tasks_app.concurrency import Actor, beside

LONG_MS = 25_000  # longer than any of these tests may last


def held_back(api: Api, path: str) -> Actor:
    """A long poll that has had no answer for half a second."""
    waiting = beside(lambda: api.get(f"{path}wait_ms={LONG_MS}").expect(200))
    waiting.join(0.5)
    assert waiting.is_alive()
    return waiting


def test_a_wait_for_a_task_is_answered_when_it_changes_and_not_before(api: Api):
    task_id = api.submit(api.make_queue()["queue_id"]).expect(201).data["task"]["task_id"]
    waiting = held_back(api, f"/v1/tasks/{task_id}?")
    api.post(f"/v1/tasks/{task_id}:cancel", {"revision": "1"}).expect(200)
    waiting.join(20)
    assert not waiting.is_alive()
    assert waiting.result().data["task"]["state"] == "CANCELED"
    assert "x-orbit-wait" not in waiting.result().headers


def test_a_wait_whose_time_is_up_is_answered_with_the_current_state(api: Api):
    task_id = api.submit(api.make_queue()["queue_id"]).expect(201).data["task"]["task_id"]
    started = time.monotonic()
    answer = api.get(f"/v1/tasks/{task_id}?wait_ms=300").expect(200)
    assert time.monotonic() - started >= 0.3
    assert answer.data["task"]["revision"] == "1"


def test_a_wait_at_the_end_of_the_feed_is_answered_by_the_next_event(api: Api):
    queue_id = api.make_queue()["queue_id"]
    waiting = held_back(api, f"/v1/events?after={end_of_feed(api)}&")
    task_id = api.submit(queue_id).expect(201).data["task"]["task_id"]
    waiting.join(20)
    assert not waiting.is_alive()
    assert task_id in {event["task_id"] for event in waiting.result().data["items"]}


def end_of_feed(api: Api) -> str:
    after = ""
    while True:
        data = api.get(f"/v1/events?limit=200{after}").expect(200).data
        if not data["items"]:
            return str(data["next_cursor"])
        after = f"&after={data['next_cursor']}"


def test_head_carries_the_length_of_a_body_that_does_not_come(orbit_server: RunningOrbit):
    connection = http.client.HTTPConnection("127.0.0.1", orbit_server.server.port, timeout=20)
    headers = {"Authorization": f"Bearer {orbit_server.aged.token}"}
    for path in ("/v1/queues", "/v1/openapi.json"):
        connection.request("HEAD", path, headers=headers)
        answer = connection.getresponse()
        assert answer.status == 200
        assert int(answer.headers["Content-Length"]) > 0
        assert answer.read() == b""
    connection.request("GET", "/v1/queues", headers=headers)  # on the same connection: nothing was left in it
    assert json.loads(connection.getresponse().read())["data"]
    connection.close()


def test_an_idempotency_key_that_comes_twice_is_400(api: Api):
    headers = [("Authorization", f"Bearer {api.token}"), ("Idempotency-Key", "a"), ("Idempotency-Key", "a")]
    answer = httpx2.post(f"{api.url}/v1/tasks", json={}, headers=headers, trust_env=False)
    assert (answer.status_code, answer.json()["error"]["details"][0]["field"]) == (400, "Idempotency-Key")
