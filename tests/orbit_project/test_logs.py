"""Log lines: one event is one line, with its ids as fields, whoever logged it."""

import json

import pytest

from tests.support.python import run_python
from tests.support.server import ROOT

PROGRAM = """
import logging, logging.config, os, structlog
from orbit_project.config.logs import DirectLogger, logging_settings
logging.config.dictConfig(logging_settings(log_format={format!r}, log_level={level!r}))
{statement}
print("went on")
"""
WRITERS = ["DirectLogger('orbit').info", "logging.getLogger('orbit').info", "structlog.get_logger('orbit').info"]


def lines_of(statement: str, *, log_format: str = "json", level: str = "INFO") -> list[str]:
    """What a process writes to stderr that logs by `statement`."""
    program = PROGRAM.format(format=log_format, level=level, statement=statement)
    done = run_python("-c", program, env={}, cwd=ROOT, timeout=60)
    assert done.stdout == "went on\n", done.stderr
    return done.stderr.splitlines()


@pytest.mark.parametrize("write", WRITERS)
def test_a_json_line_carries_level_logger_time_and_fields(write: str):
    fields = "extra={'task_id': 'ab', 'losses': 2}" if write.startswith("logging") else "task_id='ab', losses=2"
    (read,) = map(json.loads, lines_of(f"{write}('lease lost', {fields})"))

    assert read.pop("timestamp").endswith("Z")
    assert read == {"event": "lease lost", "level": "info", "logger": "orbit", "task_id": "ab", "losses": 2}


@pytest.mark.parametrize("write", WRITERS)
def test_less_grave_lines_than_asked_for_are_not_written(write: str):
    assert lines_of(f"{write}('quiet')", level="WARNING") == []


@pytest.mark.parametrize("write", WRITERS)
def test_a_line_that_finds_no_room_on_the_disk_stops_nobody(write: str):
    assert lines_of(f"os.dup2(os.open('/dev/full', os.O_WRONLY), 2)\n{write}('request')") == []


def test_ids_bound_to_a_request_appear_in_log_lines_of_libraries_too():
    (line,) = lines_of(
        "structlog.contextvars.bind_contextvars(request_id='0123')\nlogging.getLogger('django').error('no %s', 'luck')"
    )

    assert json.loads(line)["request_id"] == "0123"
    assert json.loads(line)["event"] == "no luck"


def test_a_request_object_is_not_written():
    (line,) = lines_of("logging.getLogger('django.request').warning('no', extra={'request': 'GET /?secret', 'a': 1})")

    assert "secret" not in line
    assert json.loads(line)["a"] == 1


def test_an_error_is_one_line_with_its_traceback():
    (line,) = lines_of("try:\n    1 / 0\nexcept ZeroDivisionError:\n    logging.getLogger('orbit').exception('broken')")

    assert "ZeroDivisionError" in json.loads(line)["exception"]


def test_nobody_can_forge_a_line():
    text = "'x\\n2026-01-01 [info] forged\\x1b[31m'"

    assert len(lines_of(f"logging.getLogger('orbit').warning('said', extra={{'text': {text}}})")) == 1
    (line,) = lines_of(f"logging.getLogger('orbit').warning({text})", log_format="console")
    assert "\x1b" not in line
