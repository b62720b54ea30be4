"""What is logged, and how often."""

import logging
from types import SimpleNamespace

import pytest
from django.db import OperationalError

from lifecycle_app import telemetry
from tasks_app.observability import telemetry as news


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr(news, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(news, "_logged_at", {})
    return now


def test_the_same_failure_of_a_loop_is_reported_now_and_then(clock: list[float], caplog: pytest.LogCaptureFixture):
    """An outage of an hour must not fill the disk with one traceback."""
    with caplog.at_level(logging.ERROR, logger="orbit.lifecycle"):
        for _ in range(120):
            telemetry.loop_failed("deliver", ConnectionError("away"))
            clock[0] += 0.5
    assert len(caplog.records) == 2


def test_another_loop_or_another_failure_is_reported_at_once(clock: list[float], caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.ERROR, logger="orbit.lifecycle"):
        telemetry.loop_failed("deliver", ConnectionError("away"))
        telemetry.loop_failed("recovery", ConnectionError("away"))
        telemetry.loop_failed("deliver", ValueError("a fault"))
    assert [(record.loop, record.exc_info[0].__name__) for record in caplog.records] == [  # type: ignore[attr-defined,union-attr,index]
        ("deliver", "ConnectionError"), ("recovery", "ConnectionError"), ("deliver", "ValueError"),
    ]  # fmt: skip


def test_an_unreachable_database_prints_one_line_and_no_traceback(clock: list[float], caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.ERROR, logger="orbit.lifecycle"):
        telemetry.loop_failed("deliver", OperationalError(2002, "cannot connect"))
    (record,) = caplog.records
    assert (record.exc_info, record.error) == (None, "(2002, 'cannot connect')")  # type: ignore[attr-defined]


def test_what_the_database_refuses_is_reported_with_its_number_and_now_and_then(
    clock: list[float], caplog: pytest.LogCaptureFixture
):
    """1114 is a full disk and 1290 a read-only server: neither is to be taken for a server that is gone."""
    with caplog.at_level(logging.INFO, logger="orbit"):
        for _ in range(400):
            news.database_failed("request", OperationalError(1114, "The table 'orbit_task' is full"))
            news.database_retried(2002)
            clock[0] += 0.1
        news.database_failed("request", OperationalError(1290, "--read-only"))
    told = [record.code for record in caplog.records]  # type: ignore[attr-defined]
    assert told == [1114, 2002, 1114, 2002, 1290]
    assert "orbit_task" not in caplog.text
