"""What a real node logs while tasks succeed and fail and a credential is refused: whole lines, with ids, no secrets."""

import json
import secrets
from collections.abc import Callable

import pytest

from tests.support.api import Api
from tests.support.fixtures import RunningOrbit
from tests.support.worker_sockets import WorkerSocket

PAYLOAD, RESULT, REASON = "payload-canary-71c2", "result-canary-9f3e", "error-canary-55ad"


@pytest.mark.slow
@pytest.mark.smoke
def test_every_line_is_json_with_its_ids_and_without_payloads_or_tokens(
    start_orbit_server: Callable[..., RunningOrbit],
):
    orbit = start_orbit_server(ORBIT_LOG_FORMAT="json", ORBIT_LOG_LEVEL="DEBUG")  # which has the lines of every level
    trace_id = secrets.token_hex(16)
    wrong_token = "orbit_" + secrets.token_hex(24)
    with Api(orbit.url, orbit.aged.token) as api, WorkerSocket(orbit.websocket_url, orbit.aged.token) as worker:
        queue_id = api.make_queue()["queue_id"]
        worker.hello([queue_id], capacity=2)
        for _ in range(2):
            api.submit(queue_id, payload={"secret": PAYLOAD}).expect(201)
        good, bad = worker.offers(2)
        worker.start(good, bad)
        worker.finish(good, result={"secret": RESULT})
        worker.finish(bad, "FAILED", error={"code": "BROKEN", "message": REASON})
        client_ids = {"traceparent": f"00-{trace_id}-{'1' * 16}-01", "X-Request-Id": "mine"}
        refused = api.post("/v1/tasks", {"payload": PAYLOAD}, key="k", headers=client_ids)
        refused.expect(400)
        served = api.get(f"/v1/tasks/{good['task']['task_id']}?token={PAYLOAD}")
    with Api(orbit.url, wrong_token) as stranger:
        unauthenticated = stranger.get("/v1/queues").expect(401)
        stranger.get("/readyz").expect(200)
    orbit.server.stop()
    text = orbit.server.log.read_text()
    for secret in (PAYLOAD, RESULT, REASON, orbit.aged.token, wrong_token):
        assert secret not in text
    # What is printed for people is the one line that is not a log line.
    lines = [json.loads(line) for line in text.splitlines() if not line.startswith("orbit node ")]
    for line in lines:
        assert {"event", "level", "logger", "timestamp"} <= line.keys(), line
    by_default = [line for line in lines if line["level"] != "debug"]
    session = next(line for line in by_default if line["event"] == "session opened")
    assert session["session_id"] == worker.welcome["session_id"]
    attempts = {(line["event"], line.get("attempt_id")): line for line in lines if "attempt_id" in line}
    for offer in (good, bad):
        for event in ("attempt started", "attempt reported"):
            line = attempts[event, offer["attempt_id"]]
            assert line["task_id"] == offer["task"]["task_id"]
            assert line["session_id"] == worker.welcome["session_id"]
    by_request = {line["request_id"]: line for line in by_default if "request_id" in line and "code" in line}
    assert by_request[refused.json["request_id"]]["trace_id"] == trace_id
    assert by_request[refused.json["request_id"]]["code"] == "INVALID_ARGUMENT"
    assert by_request[unauthenticated.json["request_id"]]["code"] == "UNAUTHENTICATED"
    accesses = {line.get("request_id"): line for line in by_default if line["logger"] == "orbit.access"}
    assert accesses[refused.json["request_id"]].items() >= {"trace_id": trace_id, "client_request_id": "mine"}.items()
    assert accesses[served.json["request_id"]].keys().isdisjoint({"trace_id", "client_request_id"})
    assert accesses[served.json["request_id"]].keys() >= {"credential", "credential_id"}
    assert "application" not in accesses[unauthenticated.json["request_id"]]
    assert not [line for line in by_default if line.get("path") == "/readyz" and line["status"] == 200]
    (failure,) = (line for line in by_default if line["event"] == "task failed permanently")
    task = {"task_id": bad["task"]["task_id"], "handler": bad["task"]["handler"], "error_code": "BROKEN"}
    tenant = {name: accesses[served.json["request_id"]][name] for name in ("application", "namespace")}
    assert failure.items() >= (task | tenant).items()
