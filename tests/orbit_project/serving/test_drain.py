"""How a node goes down."""

import re
import signal
from subprocess import TimeoutExpired

import pytest

from tasks_app.contract.stop_signals import DUPLICATE_SECONDS
from tests.orbit_project.serving.conftest import StartNode, head
from tests.support.serving.raw_websockets import opened, read_close
from tests.support.waiting import eventually


def test_idle_node_exits_with_0_and_stops_its_parts(start_node: StartNode) -> None:
    node = start_node()
    node.terminate()
    assert node.process.wait(20) == 0
    assert re.findall(r"^part (\w+)", node.log, re.MULTILINE) == ["starts", "drains", "stops"]


@pytest.mark.smoke
def test_while_draining_new_requests_are_503_and_open_ones_end_before_the_exit(start_node: StartNode) -> None:
    node = start_node()
    held = node.hold()
    node.await_calls(1)
    node.terminate()
    eventually(lambda: node.get("/readyz").status == 503)
    for path in ("/v1/echo", "/admin/"):
        refused = node.get(path)
        refused.assert_refusal(503, "UNAVAILABLE")
        assert refused.header("Connection") == "close"
    assert node.get("/healthz").status == 200
    node.release()
    assert held.read_reply().status == 200
    assert node.process.wait(20) == 0


def test_open_connections_do_not_delay_the_exit_and_receive_the_reason(start_node: StartNode) -> None:
    node = start_node()
    uploader, silent = node.connect(head("POST /v1/echo", "Content-Length: 1000") + b"abc"), node.connect()
    websocket = opened(node, "/v1/echo")
    node.terminate()
    uploader.read_reply().assert_refusal(503, "UNAVAILABLE")
    assert silent.read_until_closed() == b""
    assert read_close(websocket).code == 1012
    assert node.process.wait(20) == 0


def test_request_and_part_that_outlast_the_time_out_are_cut_and_the_exit_is_0(start_node: StartNode) -> None:
    node = start_node(drain=1, is_drained=False)
    node.hold()
    node.await_calls(1)
    node.terminate()
    assert node.process.wait(20) == 0
    node.await_line("drain ended .*requests_open=1")


def test_part_that_is_not_drained_holds_the_exit_up_until_a_second_signal(start_node: StartNode) -> None:
    node = start_node(drain=600, is_drained=False)
    node.terminate()
    node.process.send_signal(signal.SIGINT)  # a duplicate that the system cannot merge with the first signal
    eventually(lambda: node.get("/readyz").status == 503)
    with pytest.raises(TimeoutExpired):
        node.process.wait(DUPLICATE_SECONDS)
    assert "drain ended" not in node.log
    node.process.send_signal(signal.SIGINT)
    assert node.process.wait(20) == 0
