"""Requests through proxies: the client's address and scheme, and the pages that only local requests may open."""

import uuid
from ipaddress import ip_network

import pytest
from websockets.sync.client import connect

from orbit_project.serving.http.client_addresses import Caller, caller
from tasks_app.api.requests.context import is_local
from tests.orbit_project.serving.conftest import StartNode

PROXIES = (ip_network("127.0.0.1/32"), ip_network("10.0.0.0/8"))


def through_proxy(*addresses: str, schemes: tuple[str, ...] = (), peer: str = "127.0.0.1") -> Caller:
    lines = [("x-forwarded-for", line) for line in addresses] + [("x-forwarded-proto", line) for line in schemes]
    return caller(peer, lines, scheme="http", trusted_proxies=PROXIES)


@pytest.mark.parametrize(
    ("lines", "address"),
    [
        ([], "127.0.0.1"),
        (["203.0.113.9", "10.0.0.2"], "203.0.113.9"),
        (["198.51.100.7", "203.0.113.9, 10.0.0.3", "10.0.0.2"], "203.0.113.9"),
        (["203.0.113.9:51234, 10.0.0.2:80"], "203.0.113.9"),
        (["[2001:DB8:0::1]:443"], "2001:db8::1"),
        (["[2001:db8::1]"], "2001:db8::1"),
        (["2001:db8::1:443"], "2001:db8::1:443"),
        (["fe80::1%eth0"], "fe80::1"),
        (["203.0.113.9, ::ffff:10.0.0.2"], "203.0.113.9"),
        (["nonsense, 203.0.113.9,,"], "203.0.113.9"),
        (["127.0.0.1, nonsense"], "unknown"),
        (["203.0.113.9, unix:, 10.0.0.2"], "unknown"),
        (["203.0.113.9:port"], "unknown"),
    ],
)
def test_the_client_is_the_rightmost_entry_that_is_no_trusted_proxy(lines, address):
    assert through_proxy(*lines).address == address


def test_a_proxy_is_recognized_on_a_dual_stack_socket():
    assert through_proxy("203.0.113.9", peer="::ffff:10.0.0.2").address == "203.0.113.9"


def test_the_headers_of_an_untrusted_peer_are_ignored():
    assert through_proxy("127.0.0.1", schemes=("https",), peer="192.0.2.1") == Caller("192.0.2.1", "http")


@pytest.mark.parametrize(
    ("addresses", "schemes", "scheme"),
    [
        ("", ("HTTPS",), "https"),
        ("203.0.113.9, 10.0.0.2", ("https",), "https"),
        ("203.0.113.9, 10.0.0.2", ("https, http",), "https"),
        ("203.0.113.9, 10.0.0.2", ("https", "http"), "https"),
        ("203.0.113.9", ("https", "http"), "http"),  # the client sent the first line
        ("203.0.113.9", ("gopher",), "http"),
    ],
)
def test_the_scheme_is_that_of_the_outermost_trusted_proxy(addresses, schemes, scheme):
    assert through_proxy(addresses, schemes=schemes).scheme == scheme


@pytest.mark.parametrize(
    "header",
    [
        {"X-Forwarded-For": "203.0.113.9"},
        {"X-Forwarded-For": "127.0.0.1"},
        {"X-Forwarded-For": ""},
        {"X-Forwarded-Proto": "https"},
        {"Forwarded": "for=203.0.113.9"},
        {"X-Real-IP": "203.0.113.9"},
        {"Via": "1.1 proxy"},
    ],
)
def test_a_request_is_not_local_after_any_proxy(rf, header):
    assert is_local(rf.get("/"))
    assert not is_local(rf.get("/", headers=header))


@pytest.mark.parametrize(
    ("sent", "prefix"),
    [
        ("/orbit/", "/orbit"),
        ("/tools/orbit-1.0", "/tools/orbit-1.0"),
        ("/from-the-client, /orbit", "/orbit"),
        *((sent, "") for sent in ("", "/", "orbit", "//example.com", "/\\example.com", "https://example.com")),
        *((sent, "") for sent in ("/a/..", "/a//b", "/%2e%2e", '/a"b', "/a;Domain=b", "/a?b", "/é", "/a" * 101)),
    ],
)
def test_the_prefix_is_a_plain_path_from_a_trusted_proxy(sent: str, prefix: str):
    lines = [("x-forwarded-prefix", sent)]
    assert caller("10.0.0.2", lines, scheme="http", trusted_proxies=PROXIES).prefix == prefix
    assert caller("192.0.2.1", lines, scheme="http", trusted_proxies=PROXIES).prefix == ""


def test_requests_and_websocket_handshakes_use_every_header_line(start_node: StartNode):
    node = start_node(proxies="127.0.0.1,10.0.0.0/8")
    lines = ("X-Forwarded-For: 203.0.113.9:51234", "X-Forwarded-Proto: https", "X-Forwarded-For: 10.0.0.2")
    seen = node.get("/v1/echo", *lines, "X-Forwarded-Proto: http").json
    assert (seen["address"], seen["scheme"]) == ("203.0.113.9", "https")

    headers = [
        ("X-Forwarded-For", "[2001:db8::1]:443"),
        ("X-Forwarded-For", "10.0.0.2"),
        ("X-Forwarded-Proto", "https"),
    ]
    with connect(f"ws://127.0.0.1:{node.port}/v1/client", additional_headers=headers, proxy=None) as websocket:
        websocket.send("who")
        assert websocket.recv(10) == "wss 2001:db8::1"


@pytest.mark.parametrize("entry", ["203.0.113.9:{port}", "[2001:db8::1]:{port}", "nonsense-{port}"])
def test_the_login_lockout_applies_to_one_client_whatever_its_port(database, client, entry):
    form = {"username": f"guessed-{uuid.uuid4()}", "password": "wrong"}

    def log_in(forwarded_for: str) -> int:
        return client.post("/admin/login/", form, REMOTE_ADDR=through_proxy(forwarded_for).address).status_code

    assert [log_in(entry.format(port=port)) for port in range(5000, 5005)] == [200, 200, 200, 200, 429]
    assert log_in("198.51.100.7:5000") == 200
