"""Which lines a worker prints and logs."""

import ctypes
import json
import logging
import sys

import pytest

from orbit_sdk import Worker
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.json_output import use_json_output
from tests.sdk.fake_node import FakeNode


@pytest.mark.parametrize(
    ("logger", "level", "has_console", "expected"),
    [
        ("", "WARNING", False, ["task_ended", "task_failed", "refused"]),  # Python's defaults
        ("", "INFO", True, ["task_ended", "task_failed", "refused"]),
        ("", "WARNING", True, ["task_failed", "refused"]),
        ("orbit_sdk", "WARNING", False, ["task_failed", "refused"]),
        ("orbit_sdk.worker", "ERROR", False, ["refused"]),
    ],
)
def test_printed_lines_follow_the_log_level(logger, level, has_console, expected, caplog, capsys, monkeypatch) -> None:
    for name in ("orbit_sdk", "orbit_sdk.worker"):
        caplog.set_level(logging.NOTSET, name)
    caplog.set_level(level, logger)

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [logging.StreamHandler()] if has_console else [])
        for event in ("task_ended", "task_failed", "refused"):
            EventLog(quiet=False, as_json=True).emit(event)

    assert [json.loads(line)["event"] for line in capsys.readouterr().out.splitlines()] == expected


@pytest.mark.parametrize(
    ("logger", "level", "is_printed"), [("", "WARNING", True), ("", "ERROR", True), ("orbit_sdk", "WARNING", False)]
)
def test_only_orbits_own_level_hides_the_first_line(logger, level, is_printed, caplog, capsys, monkeypatch) -> None:
    for name in ("orbit_sdk", "orbit_sdk.worker"):
        caplog.set_level(logging.NOTSET, name)
    caplog.set_level(level, logger)

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [logging.StreamHandler()])
        EventLog(quiet=False).emit("started", name="w", queues=[], handlers=[], concurrency=1, prefetch=1, node="n")

    assert ("orbit: worker w" in capsys.readouterr().out) == is_printed


def test_json_output_uses_a_programs_own_formatter_and_is_undone(capsys, monkeypatch) -> None:
    class Redacting(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return super().format(record).replace("secret", "***")

    logger, handler = logging.getLogger(__name__), logging.StreamHandler(sys.stdout)
    handler.setFormatter(Redacting())
    monkeypatch.setattr(logger, "handlers", [handler])

    with use_json_output():
        logger.error("a secret")
    logger.error("another secret")

    during, after = capsys.readouterr().out.splitlines()
    assert (json.loads(during)["message"], after) == ("a ***", "another ***")


def test_a_call_that_held_the_gil_is_logged_with_its_remedy(node: FakeNode, worker: Worker, caplog) -> None:
    node.lease_ms = 2400
    worker.handler("in_c")(lambda ctx, payload: ctypes.PyDLL(None).sleep(1))  # PyDLL keeps the GIL.

    with worker:
        node.report_of(node.submit("in_c"))

    assert any("in_c" in line and "GIL" in line and "process=True" in line for line in caplog.messages)
