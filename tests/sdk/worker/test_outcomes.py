"""Whatever a handler returns or raises becomes a report that Orbit takes."""

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from orbit_sdk import ConfigError, Fail, Retry
from orbit_sdk.contract.worker_frames import encode
from orbit_sdk.worker.outcomes import Report, report_of_exception, report_of_result
from tests.support import wire


def as_the_server_reads_it(report: Report) -> wire.FinishItem:
    text = f'{{"type":"finish","seq":1,"items":[{encode(report.item("a" * 32, "7")).decode()}]}}'
    message = wire.parse_client_message(text)
    assert isinstance(message, wire.Finish)
    return message.items[0]


def failure(error: BaseException) -> wire.FinishItem:
    """The report of a handler that raised, which the server must take."""
    item = as_the_server_reads_it(report_of_exception(error, asked_to_stop=False, with_traceback=True))
    assert item.fault is None
    return item


def nested(levels: int) -> Any:
    value: Any = []
    for _ in range(levels - 1):
        value = [value]
    return value


@pytest.mark.smoke
def test_a_report_is_written_as_the_server_reads_it() -> None:
    report = Report("FAILED", code='say "no"', message="ü\n", details='{"n":1.10}', retryable=False, retry_after_ms=250)

    item = as_the_server_reads_it(report)

    assert (item.fault, item.attempt_id, item.ref.fencing_token) == (None, "a" * 32, 7)
    assert (item.retryable, item.retry_after_ms) == (False, 250)
    assert item.error == wire.ErrorReport('say "no"', "ü\n", '{"n":1.10}')


@given(st.text())
@example("\ud800 lone")
@example("nul\0nul")
@example("x" * 10_000)
@example("")
def test_no_message_of_an_error_is_ever_refused(message: str) -> None:
    for error in (ValueError(message), Fail("CODE", message), Retry(message)):
        failure(error)


def test_a_long_traceback_keeps_its_end() -> None:
    with pytest.raises(ValueError, match="end") as raised:
        raise ValueError("y" * 50_000 + "the end")

    error = failure(raised.value).error

    assert error is not None and error.details is not None
    assert len(error.details) < 20_000 and "the end" in error.details


@pytest.mark.parametrize("details", [{"a": "x" * 70_000}, {1, 2}, nested(61)])
def test_details_that_do_not_fit_are_left_out_with_a_word(details: Any) -> None:
    error = failure(Fail("E", "m", details=details)).error

    assert error is not None and "left_out" in (error.details or "")


def test_the_deepest_result_and_details_that_fit_are_sent() -> None:
    assert as_the_server_reads_it(report_of_result(nested(61))).outcome == "SUCCEEDED"
    assert as_the_server_reads_it(report_of_result(nested(62))).outcome == "FAILED"
    failure(Fail("E", details=nested(60)))


@pytest.mark.parametrize("code", ["", " A", "A ", "A\n", "x" * 129, "a\u200bb", 5])
def test_a_code_is_printable(code: Any) -> None:
    with pytest.raises(ConfigError):
        Fail(code, "m")
    with pytest.raises(ConfigError):
        Retry(code=code)


@pytest.mark.parametrize("after", [-1, 315_360_001])
def test_retry_after_has_a_range(after: float) -> None:
    with pytest.raises(ConfigError, match="after"):
        Retry(after=after)


def test_fail_may_be_retryable() -> None:
    assert failure(Fail("E", "m", retryable=True)).retryable


def test_a_result_that_is_no_json_says_where() -> None:
    report = report_of_result({"rows": [{"n": 1}, {"at": object()}]})

    assert (report.code, report.retryable) == ("INVALID_RESULT", False)
    assert report.message.startswith("the result cannot be sent: rows[1].at: ")
