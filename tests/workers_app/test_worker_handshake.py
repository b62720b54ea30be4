"""The handshake of `/v1/workers/connect`: HTTP statuses before any upgrade, and the wait for `hello`."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from tests.support.fixtures import RunningOrbit, Site
from tests.support.in_turn import in_turn
from tests.support.worker_sockets import PATH, SUBPROTOCOL
from tests.workers_app.nodes import WITHOUT_MAINTENANCE, Node, serving

ORIGIN = "https://desk.example"


@pytest.fixture(scope="module")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    with serving(orbit_site, *WITHOUT_MAINTENANCE, ORBIT_WS_ORIGINS=ORIGIN, ORBIT_HELLO_TIMEOUT_MS="500") as running:
        yield running


def handshake(node: Node, *, path: str = PATH, protocols: Any = (SUBPROTOCOL,), **headers: str | None) -> Any:
    """The response to a handshake that is right but for what is given; a header None is left out."""
    sent = {name: value for name, value in {"Authorization": f"Bearer {node.token}", **headers}.items() if value}
    try:
        with connect(
            node.running.websocket_url + path, subprotocols=protocols, additional_headers=sent, proxy=None
        ) as one:
            return one.response
    except InvalidStatus as refused:
        return refused.response


def assert_refused(response: Any, status: int, code: str) -> None:
    body = json.loads(response.body)
    assert (response.status_code, body["error"]["code"], len(body["request_id"])) == (status, code, 32)


@pytest.mark.smoke
@in_turn("authorization", [None, "Bearer nonsense", "Basic abc"])
def test_no_or_bad_credential_is_401(node: Node, authorization: str | None) -> None:
    response = handshake(node, Authorization=authorization)
    assert_refused(response, 401, "UNAUTHENTICATED")
    assert response.headers["WWW-Authenticate"].startswith("Bearer")


def test_token_in_the_address_is_not_looked_at(node: Node) -> None:
    assert_refused(handshake(node, path=f"{PATH}?token={node.token}", Authorization=None), 401, "UNAUTHENTICATED")


def test_revoked_credential_is_401(node: Node) -> None:
    node.revoke(credential := node.credential())
    assert_refused(handshake(node, Authorization=f"Bearer {credential.token}"), 401, "UNAUTHENTICATED")


def test_credential_without_workers_connect_is_403(node: Node) -> None:
    credential = node.credential(actions="tasks:submit,workers:consume")
    assert_refused(handshake(node, Authorization=f"Bearer {credential.token}"), 403, "PERMISSION_DENIED")


@in_turn("protocols", [None, ["orbit.worker.v2"]])
def test_missing_or_other_subprotocol_is_400(node: Node, protocols: list[str] | None) -> None:
    assert_refused(handshake(node, protocols=protocols), 400, "INVALID_ARGUMENT")


def test_subprotocol_may_be_one_of_several(node: Node) -> None:
    assert handshake(node, protocols=["other", SUBPROTOCOL]).headers["Sec-WebSocket-Protocol"] == SUBPROTOCOL


@in_turn("origin", ["https://evil.example", "null", "http://127.0.0.1"])
def test_browser_origin_is_refused(node: Node, origin: str) -> None:
    assert_refused(handshake(node, Origin=origin), 403, "PERMISSION_DENIED")


def test_origin_of_the_settings_is_let_in(node: Node) -> None:
    assert handshake(node, Origin=ORIGIN).headers["Sec-WebSocket-Protocol"] == SUBPROTOCOL


def test_unknown_socket_path_is_404(node: Node) -> None:
    assert_refused(handshake(node, path="/v1/workers/other"), 404, "NOT_FOUND")


def test_plain_request_to_the_socket_path_gets_upgrade_required(node: Node) -> None:
    assert node.api.get(PATH).expect(426, "INVALID_ARGUMENT").headers["Upgrade"] == "websocket"


def test_no_hello_in_time_is_4408(node: Node) -> None:
    node.socket().assert_closed(4408, "TIMED_OUT")
