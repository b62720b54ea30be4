"""A request that the node refuses is counted, and the id in its response is in exactly one log line."""

import re

from tests.orbit_project.serving.conftest import Reply, StartNode, TinyNode, answered, head
from tests.support.serving.raw_websockets import handshake
from tests.support.waiting import eventually


def refused(node: TinyNode) -> dict[str, float]:
    found = re.findall(r'^orbit_http_refused_total{code="(\w+)"} (\S+)', node.get("/metrics").body.decode(), re.M)
    return {code: float(count) for code, count in found}


def line_of(node: TinyNode, reply: Reply) -> str:
    node.get("/healthz")  # the event loop has written the earlier lines before it answers this request
    (line,) = (line for line in node.log.splitlines() if f"request_id={reply.json['request_id']}" in line)
    return line


def test_invalid_requests_and_handshakes_are_counted_and_logged_once(start_node: StartNode) -> None:
    node = start_node(roles=["api"])
    requests = [
        (404, head("GET /admin/")),
        (426, head("GET /v1/socket")),
        (400, b"GET /v1/echo HTTP/1.1\r\n\r\n"),
        (400, head("GET /v1/socket", "Upgrade: websocket", "Connection: Upgrade")),
        (401, handshake("/v1/deny/4401")),
        (413, head("POST /v1/echo", "Content-Length: 1000000000")),
    ]
    for status, request in requests:
        reply = node.ask(request)
        assert reply.status == status
        assert f"status={status}" in line_of(node, reply)
    assert node.get("/v1/unknown-to-django").status == 404
    assert refused(node) == {"NOT_FOUND": 1, "INVALID_ARGUMENT": 3, "UNAUTHENTICATED": 1, "PAYLOAD_TOO_LARGE": 1}


def test_refusals_of_a_busy_node_are_counted_and_logged_once(start_node: StartNode) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=2)
    held = [node.hold() for _ in range(5)]
    eventually(lambda: answered(held))
    node.release()
    busy = [reply for reply in (connection.read_reply() for connection in held) if reply.status == 503]
    assert refused(node) == {"UNAVAILABLE": len(busy)}
    assert all("status=503" in line_of(node, reply) for reply in busy)


def test_a_draining_node_counts_refused_requests_but_not_readiness_checks(start_node: StartNode) -> None:
    node = start_node(drain=600, is_drained=False)
    node.terminate()
    eventually(lambda: node.get("/readyz").status == 503)
    reply = node.get("/admin/", "X-Request-Id: mine", f"traceparent: 00-{'a' * 32}-{'1' * 16}-01")
    assert refused(node) == {"UNAVAILABLE": 1}
    assert {"status=503", "client_request_id=mine", f"trace_id={'a' * 32}"} <= set(line_of(node, reply).split())


def test_an_internal_error_is_logged_with_its_request_id_and_is_not_a_refusal(start_node: StartNode) -> None:
    node = start_node()
    node.release()
    reply = node.ask(b"GET /admin/export?fail HTTP/1.0\r\n\r\n")
    reply.assert_refusal(500, "INTERNAL")
    node.await_line(f"failed to handle a request .*request_id={reply.json['request_id']}")
    assert refused(node) == {}


def test_a_client_s_invalid_or_repeated_ids_are_not_logged(node: TinyNode) -> None:
    for headers in (
        ["X-Request-Id: " + "x" * 129, "traceparent: invalid"],
        ["X-Request-Id: caf\u00e9"],
        ["X-Request-Id: mine", f"traceparent: 00-{'a' * 32}-{'1' * 16}-01"] * 2,
    ):
        line = line_of(node, node.get("/v1/socket", *headers))
        assert "client_request_id" not in line
        assert "trace_id" not in line
