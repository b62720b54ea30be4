"""What a handler writes reaches Orbit: before its report, never too much, and only where it is wanted."""

import logging
from collections.abc import Iterator
from typing import Any

import pytest

from orbit_sdk import Context, TaskLogHandler, Worker
from orbit_sdk.contract.limits import LOG_BYTES_MAX
from orbit_sdk.worker.handling.logs import LogBuffer
from tests.sdk.fake_node import FakeNode
from tests.sdk.worker.running import run


@pytest.fixture
def captured() -> Iterator[logging.Logger]:
    """A logger of the program whose lines go to the log of the task."""
    logger, handler = logging.getLogger("shop"), TaskLogHandler()
    logger.addHandler(handler)
    yield logger
    logger.removeHandler(handler)


def test_lines_of_a_handler_arrive_before_its_report(node: FakeNode, worker: Worker, captured: logging.Logger) -> None:

    def handle(ctx: Context, payload: Any) -> None:
        ctx.log.info("order %s", 4711)
        ctx.log.debug("not this")
        captured.warning("low stock")
        raise ValueError("broken")

    captured.warning("outside of any task")
    report = run(node, worker, handle)

    lines = node.logs[report.attempt_id].splitlines()
    assert "INFO order 4711" in lines[0] and "WARNING shop: low stock" in lines[1]
    assert "ERROR the handler raised ValueError" in lines[2] and lines[-1] == "ValueError: broken"
    kinds = [type(message).__name__ for message in node.received]
    assert kinds.index("Log") < kinds.index("Finish")


def test_an_exception_that_is_given_as_a_tuple_is_logged(node: FakeNode, worker: Worker) -> None:
    exc_info = (KeyError, KeyError("earlier"), None)

    report = run(node, worker, lambda ctx, payload: ctx.log.error("not found", exc_info=exc_info))

    assert node.logs[report.attempt_id].splitlines()[-1] == "KeyError: 'earlier'"


def test_a_server_that_wants_no_logs_gets_none(node: FakeNode, worker: Worker) -> None:
    node.log_bytes_max = None

    run(node, worker, lambda ctx, payload: ctx.log.info("for nobody"))

    assert node.logs == {}


def test_the_oldest_lines_make_room() -> None:
    unsent = LogBuffer()
    for number in range(20_000):
        unsent.add(f"line {number}\n")
    lines = unsent.text.splitlines()
    assert lines[-1] == "line 19999" and len(unsent.text) <= LOG_BYTES_MAX
    assert lines[0] == f"line {unsent.dropped}"
