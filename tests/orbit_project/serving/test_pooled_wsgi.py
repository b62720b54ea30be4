"""Django behind the bounded pool: answers, saturation, clients that leave."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, IncompleteRead

import pytest

from tests.orbit_project.serving.conftest import StartNode, TinyNode, head
from tests.support.waiting import eventually


def test_requests_of_many_clients_run_in_the_threads_of_the_pool(start_node: StartNode) -> None:
    node = start_node(threads=3)
    with ThreadPoolExecutor(8) as clients:
        assert {reply.status for reply in clients.map(node.get, ["/v1/echo"] * 80)} == {200}
    assert node.state("calls") == 80
    assert node.state("threads") <= 3


def test_pipelined_requests_are_answered_in_order(node: TinyNode) -> None:
    connection = node.connect(b"".join(head(f"GET /v1/echo?n={n}") for n in range(5)))
    assert [connection.read_reply().json["query"] for _ in range(5)] == [f"n={n}" for n in range(5)]


def test_answer_carries_length_and_date_and_no_server_name(node: TinyNode) -> None:
    reply = node.get("/v1/echo")
    assert reply.header("Content-Length") == str(len(reply.body))
    assert reply.header("Date")
    assert reply.header("Server") is None


def test_head_answers_like_get_without_a_body(node: TinyNode) -> None:
    connection = node.connect(head("HEAD /v1/whole/1"))
    reply = connection.read_reply(head_only=True)
    assert (reply.status, reply.header("Content-Length")) == (200, "65536")
    assert connection.send(head("GET /v1/empty")).read_reply().status == 204  # nothing of a body stood before it


def test_status_without_body_has_no_length(node: TinyNode) -> None:
    assert node.get("/v1/empty").header("Content-Length") is None


def test_long_answer_arrives_whole_and_in_little_memory(node: TinyNode) -> None:
    before = node.state("rss_kib")
    assert len(node.get("/v1/long/800").body) == 800 * 65536  # 50 MiB, spooled
    assert node.state("rss_kib") - before < 20_000


def test_slow_reader_of_a_long_answer_holds_no_thread(start_node: StartNode) -> None:
    node = start_node(threads=1)
    node.connect(head("GET /v1/long/100"), receive_buffer=4096).read_reply(head_only=True)
    assert node.get("/v1/echo").status == 200


def test_an_export_is_sent_while_it_is_produced_and_never_ends_as_if_complete(start_node: StartNode) -> None:
    node = start_node()
    with closing(HTTPConnection("127.0.0.1", node.port, timeout=20)) as connection:
        connection.request("GET", "/admin/export")
        response = connection.getresponse()
        assert response.readline() == b"first\n"
        node.release()
        assert len(response.read()) == 100 * 65536

        connection.request("GET", "/admin/export?fail")
        with pytest.raises((IncompleteRead, ConnectionError)):
            connection.getresponse().read()
    # HTTP/1.0 has no chunks, so only the length can show that the body is complete.
    assert len(node.ask(b"GET /admin/export HTTP/1.0\r\nHost: localhost\r\n\r\n").body) == 6 + 100 * 65536


def test_busy_pool_with_a_full_queue_answers_503_with_retry_after(start_node: StartNode) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=2)
    for _ in range(3):
        node.hold()
    eventually(lambda: node.get("/v1/echo").status == 503)
    node.get("/v1/echo").assert_refusal(503, "UNAVAILABLE")
    assert node.get("/healthz").status == 200  # the process is up, however busy its threads are


def test_client_that_leaves_before_its_turn_is_never_run_and_gives_its_place_to_the_next(start_node: StartNode) -> None:
    node = start_node(threads=1, API_WAITING_PER_THREAD=3)  # of four places, one address may have three
    holder = node.hold()
    node.await_calls(1)
    leaver, waiter = node.hold(), node.hold()
    eventually(lambda: node.get("/v1/echo").status == 503)  # all three are taken
    leaver.close()
    node.await_line("client_gone=True .*status=499")
    newcomer = node.hold()
    node.get("/state")  # by now it is queued or refused
    node.release()
    assert [connection.read_reply().status for connection in (holder, waiter, newcomer)] == [200] * 3
    assert node.state("calls") == 3


def test_failing_view_is_500_and_the_next_request_works(node: TinyNode) -> None:
    assert node.get("/v1/boom").status == 500
    assert node.get("/v1/echo").status == 200
