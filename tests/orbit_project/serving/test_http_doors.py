"""HTTP as strangers meet it: sizes, slowness, malformed requests, full houses."""

import pytest

from orbit_project.serving.http.messages import origin_form
from tasks_app import limits
from tests.orbit_project.serving.conftest import StartNode, TinyNode, head, trickling
from tests.support.waiting import eventually

KIB = 1024
LIMIT = limits.BODY_BYTES_MAX
CHUNKED = head("POST /v1/echo", "Transfer-Encoding: chunked")


def chunks(count: int, size: int = 64 * KIB) -> bytes:
    return count * (b"%x\r\n%s\r\n" % (size, b"x" * size))


# -- Size of a body


@pytest.mark.parametrize(
    ("path", "limit"),
    [
        ("/v1/echo", LIMIT),
        ("/v1/unknown", LIMIT),
        ("/admin/", limits.FORM_BODY_BYTES_MAX),
        ("/v1/tasks:batch", limits.BATCH_BODY_BYTES_MAX),
        ("/v1/tasks%3Abatch", limits.BATCH_BODY_BYTES_MAX),
        ("/v1/tasks:batch?x=1", limits.BATCH_BODY_BYTES_MAX),
    ],
)
def test_body_at_the_limit_passes_and_one_byte_more_is_413(node: TinyNode, path: str, limit: int) -> None:
    assert node.post(path, limit).status in (200, 404)
    reply = node.post(path, limit + 1)
    reply.assert_refusal(413, "PAYLOAD_TOO_LARGE")
    assert reply.header("Connection") == "close"
    assert reply.json["error"]["details"][0]["bytes_max"] == limit


@pytest.mark.parametrize("request_", [["POST /v1/echo"], ["POST /v1/echo", "Expect: 100-continue"], ["PURGE /nowhere"]])
def test_announced_length_is_refused_before_body_route_and_method(node: TinyNode, request_: list[str]) -> None:
    before = node.state("calls")
    connection = node.connect(head(*request_, f"Content-Length: {LIMIT + 1}"))
    connection.read_reply().assert_refusal(413, "PAYLOAD_TOO_LARGE")
    assert connection.read_until_closed() == b""
    assert node.state("calls") == before


def test_body_that_fits_is_asked_for_with_100_continue(node: TinyNode) -> None:
    connection = node.connect(head("POST /v1/echo", "Expect: 100-continue", "Content-Length: 2"))
    assert connection.read_reply().status == 100
    assert connection.send(b"{}").read_reply().json["body_bytes"] == 2


def test_chunked_body_is_refused_when_it_passes_the_limit_and_not_before(node: TinyNode) -> None:
    full = CHUNKED + chunks(LIMIT // (64 * KIB))
    assert node.ask(full + chunks(1, size=0)).json["body_bytes"] == LIMIT
    node.ask(full + chunks(1, size=1)).assert_refusal(413, "PAYLOAD_TOO_LARGE")


def test_client_that_continues_sending_still_reads_the_413(node: TinyNode) -> None:
    node.post("/v1/echo", 1024 * KIB).assert_refusal(413, "PAYLOAD_TOO_LARGE")


def test_a_refused_upload_is_not_kept_in_memory(node: TinyNode) -> None:
    before = node.state("rss_kib")
    for _ in range(20):
        assert node.ask(CHUNKED + chunks(9)).status == 413
    assert node.state("rss_kib") - before < 8 * KIB


def test_bodies_together_stay_within_the_budget(start_node: StartNode) -> None:
    node = start_node(UPLOADS_BYTES_MAX=300_000)
    first = node.connect(head("POST /v1/echo", "Content-Length: 250000") + b"x" * 249_999)
    eventually(lambda: node.state("uploads_bytes") == 249_999)

    node.post("/v1/echo", 100_000).assert_refusal(503, "UNAVAILABLE")
    assert first.send(b"x").read_reply().status == 200
    assert node.post("/v1/echo", 100_000).status == 200


def test_a_body_that_grew_too_large_releases_no_more_of_the_budget_than_it_took(start_node: StartNode) -> None:
    node = start_node(UPLOADS_BYTES_MAX=LIMIT)
    assert node.ask(CHUNKED + chunks(1, size=LIMIT) + chunks(1, size=1)).status == 413
    eventually(lambda: node.post("/v1/echo", LIMIT).status == 200)
    assert node.post("/v1/tasks:batch", LIMIT + 1).status == 503


# -- Malformed requests


@pytest.mark.parametrize(
    "data",
    [
        b"nonsense\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nno colon here\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nContent-Length: -1\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nTransfer-Encoding: gzip\r\n\r\n",
        b"POST /v1/echo HTTP/1.1\r\nHost: tiny\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nBad Name: x\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nX-Bad: a\x0bb\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nX-Bad: a\x00b\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nX-Bad: a\nb\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nX-Bad: a\rb\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nX-Bad: a\x85b\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: tiny\r\nHost: tiny\r\n\r\n",
        b"GET http:///v1/echo HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET http://somebody@tiny/v1/echo HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET /v1/%ff HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET /v1/\xc3\xa9 HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET /v1/echo?\xc3\xa9 HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\nHost: tiny\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\n" + b"X-Many: y\r\n" * 600 + b"\r\n",
        b"GET /v1/echo HTTP/1.1\r\nX-Long: " + b"y" * 17_000 + b"\r\n\r\n",
    ],
)
def test_malformed_request_is_400_in_the_envelope(node: TinyNode, data: bytes) -> None:
    before = node.state("calls")
    connection = node.connect(data)
    connection.read_reply().assert_refusal(400, "INVALID_ARGUMENT")
    assert connection.read_until_closed() == b""
    assert node.state("calls") == before


@pytest.mark.parametrize("rest", [b"HTTP/1.0", b"HTTP/1.1\r\nHost:"])
def test_host_may_be_empty_and_in_http_1_0_missing(node: TinyNode, rest: bytes) -> None:
    assert node.ask(b"GET /v1/echo " + rest + b"\r\n\r\n").status == 200


@pytest.mark.parametrize(
    ("target", "found"),
    [
        (b"/v1/tasks?x=1", (b"/v1/tasks?x=1", None)),
        (b"*", (b"*", None)),
        (b"/http://a/", (b"/http://a/", None)),
        (b"http://a/v1", (b"/v1", b"a")),
        (b"HttpS://a:1/v1?x=/", (b"/v1?x=/", b"a:1")),
        (b"http://a", (b"/", b"a")),
        (b"http://a?x=1", (b"/?x=1", b"a")),
        (b"http://", (b"/", b"")),
        (b"ftp://a/v1", (b"ftp://a/v1", None)),
    ],
)
def test_a_target_is_split_into_origin_form_and_authority(target: bytes, found: tuple[bytes, bytes | None]) -> None:
    assert origin_form(target) == found


@pytest.mark.parametrize("target", ["http://other:80/v1/echo", "HTTPS://other:80/v1/echo?x=1"])
def test_target_in_absolute_form_names_path_and_host(node: TinyNode, target: str) -> None:
    reply = node.get(target)
    assert reply.status == 200
    assert reply.json["headers"]["Host"] == "other:80"


def test_body_limit_of_a_target_in_absolute_form_is_that_of_its_path(node: TinyNode) -> None:
    assert node.post("http://tiny/v1/tasks:batch", LIMIT + 1).status == 200
    node.post("http://tiny/v1/echo", LIMIT + 1).assert_refusal(413, "PAYLOAD_TOO_LARGE")


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_path_of_a_websocket_asks_for_an_upgrade(node: TinyNode, method: str) -> None:
    reply = node.ask(head(f"{method} /v1/socket"))
    reply.assert_refusal(426, "INVALID_ARGUMENT")
    assert reply.header("Upgrade") == "websocket"
    assert reply.header("Connection") == "Upgrade"


# -- Headers and addresses


def test_headers_of_daphne_and_with_underscores_do_not_reach_the_application(node: TinyNode) -> None:
    seen = node.get("/v1/echo", "Daphne-Root-Path: /evil", "X-Good: 1", "X_Good: 2").json
    assert (seen["script_name"], seen["headers"]["X-Good"]) == ("", "1")


def test_repeated_headers_are_named(node: TinyNode) -> None:
    seen = node.get("/v1/echo", "Idempotency-Key: a", "Idempotency-Key: b").json
    assert (seen["repeated"], seen["headers"]["Idempotency-Key"]) == (["idempotency-key"], "a,b")


def test_forwarded_address_is_believed_only_from_a_trusted_proxy(node: TinyNode, start_node: StartNode) -> None:
    forwarded = ("X-Forwarded-For: 198.51.100.7, 203.0.113.9", "X-Forwarded-Proto: https")
    plain = node.get("/v1/echo", *forwarded).json
    assert (plain["address"], plain["scheme"]) == ("127.0.0.1", "http")
    trusting = start_node(proxies="127.0.0.0/8").get("/v1/echo", *forwarded).json
    assert (trusting["address"], trusting["scheme"]) == ("203.0.113.9", "https")


# -- Slowness (every limit is a total)


def test_head_that_trickles_is_cut_at_the_total_deadline(start_node: StartNode) -> None:
    node = start_node(HEAD_SECONDS=1, TICK_SECONDS=0.1)
    connection = node.connect(b"GET /v1/echo HTTP/1.1\r\n")
    with trickling(connection, b"X-Drip: 1\r\n"):
        reply = connection.read_reply()
    assert reply.status == 408
    assert reply.json["error"]["message"] == "the request did not arrive within 1 s"


def test_body_that_trickles_is_cut_at_the_total_deadline(start_node: StartNode) -> None:
    node = start_node(HEAD_SECONDS=1, REQUEST_SECONDS=2, TICK_SECONDS=0.1)
    connection = node.connect(head("POST /v1/echo", "Content-Length: 100000"))
    with trickling(connection, b"x"):
        reply = connection.read_reply()
    reply.assert_refusal(408, "INVALID_ARGUMENT")
    assert reply.json["error"]["message"] == "the request did not arrive within 2 s"
    assert node.state("calls") == 0


def test_connection_that_says_nothing_is_closed_silently(start_node: StartNode) -> None:
    connection = start_node(HEAD_SECONDS=1, TICK_SECONDS=0.1).connect()
    assert connection.read_until_closed() == b""


def test_idle_connection_is_closed_after_its_time_and_serves_until_then(start_node: StartNode) -> None:
    connection = start_node(KEEP_ALIVE_SECONDS=1, TICK_SECONDS=0.1).connect()
    for _ in range(2):
        assert connection.send(head("GET /v1/echo")).read_reply().status == 200
    assert connection.read_until_closed() == b""


def test_answer_that_nobody_reads_is_dropped_and_its_connection_cut(start_node: StartNode) -> None:
    node = start_node(UNREAD_RESPONSE_SECONDS=1, TICK_SECONDS=0.1)
    connection = node.connect(head("GET /v1/whole/200"), receive_buffer=4096)
    with pytest.raises(ConnectionError):  # the reset is seen without reading what was sent
        eventually(lambda: not connection.send(b"\r\n"))


def test_two_hundred_slow_clients_do_not_keep_others_out(node: TinyNode) -> None:
    for _ in range(100):
        node.connect(b"GET /v1/echo HTTP/1.1\r\n")
        node.connect(head("POST /v1/echo", "Content-Length: 9") + b"x")
    assert node.get("/v1/echo").status == 200


def test_full_house_gives_up_the_longest_idle_connection_for_a_new_one(start_node: StartNode) -> None:
    node = start_node(CONNECTIONS_MAX=16)
    idle = [node.connect() for _ in range(16)]
    for connection in idle:
        connection.send(head("GET /v1/echo")).read_reply()
    assert node.get("/v1/echo").status == 200
    assert idle[0].read_until_closed() == b""
    assert idle[15].send(head("GET /v1/echo")).read_reply().status == 200


# -- The access log


def test_access_log_has_the_path_and_never_the_query_or_a_token(node: TinyNode) -> None:
    node.get("/v1/logged?secret=canary-query", token="canary-token")
    node.await_line("path=/v1/logged .*status=404")
    assert "canary" not in node.log
