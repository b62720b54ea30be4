"""Task data cannot control the terminal of the person who runs `orbit`."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.sdk.cli.conftest import Orbit, write
from tests.sdk.fake_api import NOW, OTHER, TASK, FakeApi, failure, plan_object, success, task_object
from tests.sdk.shell import Shell

TEXT = "a\x1b]0;title\x07\x9b2J\x7f\r\x08\u202e\u2066\u2028[bold]:smile:[/x]"
ESCAPED = r"a\u001b]0;title\u0007\u009b2J\u007f\r\b\u202e\u2066\u2028[bold]:smile:[/x]"
FAILED = task_object(state="FAILED", payload={TEXT: TEXT}, error={"code": TEXT, "message": TEXT})
STEP = {"name": "charge", "state": "DONE", "attempt": 1, "result": TEXT}
LOG = {"attempt": 1, "attempt_id": OTHER, "text": TEXT + "\n", "dropped_lines": 0, "updated_at": NOW}
ANSWERS = {
    f"task show {TASK}": {"task": FAILED},
    f"task wait {TASK}": {"task": FAILED},
    f"task steps {TASK}": {"items": [STEP]},
    f"task logs {TASK}": {"task": FAILED, "items": [LOG]},
    "dlq list": {"items": [FAILED], "next_cursor": None},
    f"plan show {OTHER}": {"plan": plan_object(note=TEXT)},
}


def is_printable(output: str) -> bool:
    return output.replace("\n", "").replace("\t", "").isprintable()


@pytest.mark.parametrize("line", ANSWERS)
def test_results_are_escaped(api: FakeApi, orbit: Orbit, line: str) -> None:
    api.always = lambda seen: success(ANSWERS[line])

    text, as_json = orbit(line).out, orbit(f"{line} --json").out

    assert ESCAPED in text
    assert is_printable(text + as_json)
    assert json.loads(as_json) == ANSWERS[line]


def test_a_table_on_a_terminal_is_escaped(api: FakeApi, orbit: Orbit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "300")
    api.page(FAILED)

    assert ESCAPED in orbit("dlq list").out


def test_ordinary_text_is_unchanged(api: FakeApi, orbit: Orbit) -> None:
    text = "订单 שלום é 👩\u200d💻 می\u200cخواهم"
    api.task(payload=text)

    assert text in orbit(f"task show {TASK}").out


def test_server_errors_are_escaped(api: FakeApi, orbit: Orbit) -> None:
    details = [{"field": TEXT, "reason": "one\ntwo"}] * 2
    api.always = lambda seen: failure(400, "INVALID_ARGUMENT", message=TEXT, details=details)

    text, as_json = orbit("status").err, orbit("status --json").err

    assert rf"  {ESCAPED}: one\ntwo" in text
    assert is_printable(text + as_json)
    assert json.loads(as_json)["error"]["details"] == details


def test_usage_errors_are_escaped(orbit: Orbit) -> None:
    write("task.json", {"queue": "reports", "handler": "h", "payload": 1, TEXT: 1})

    assert ESCAPED in orbit("submit -f task.json --key k").err
    assert is_printable(orbit(f"status '{TEXT}'").err)


def test_env_exports_an_unprintable_path_intact(orbit: Orbit, monkeypatch: pytest.MonkeyPatch) -> None:
    path = Path("credentials.json").rename("a\u202e\x1b'.json").absolute()
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(path))

    exports = orbit("env").out

    script = exports + 'printf %s "$ORBIT_CREDENTIALS_FILE"'
    assert is_printable(exports)
    assert subprocess.check_output(["bash", "-c", script], env={}) == bytes(path)


def test_output_in_a_legacy_encoding_loses_nothing(api: FakeApi, orbit: Orbit, tmp_path: Path) -> None:
    api.always = lambda seen: success({"task": task_object(payload="订单😀")})
    shell = Shell(tmp_path, api.url, "credentials.json")
    command = f"PYTHONIOENCODING=cp1252 python -m orbit_sdk.cli task show {TASK}"

    assert r"\u8ba2\u5355" in shell.bash(command).stdout
    assert json.loads(shell.bash(f"{command} --json").stdout)["task"]["payload"] == "订单😀"


def test_worker_lines_and_handler_logs_are_escaped(orbit: Orbit, api: FakeApi, tmp_path: Path) -> None:
    program = f"""
import logging
from orbit_sdk import Worker
from orbit_sdk.worker.reporting.events import EventLog

class Reporting(Worker):
    def run(self, **options):
        logging.getLogger("shop").error("%s", {TEXT!r}, exc_info=ValueError({TEXT!r}))
        fields = dict(handler="h", task_id="t", seconds=1, state="FAILED", code="E", message={TEXT!r} + "\\nforged")
        EventLog(quiet=False).emit("task_failed", **fields)

worker = Reporting("http://127.0.0.1:1", "token", queues=[{OTHER!r}])
"""
    shell = Shell(tmp_path, api.url, "credentials.json")
    shell.write("shop.py", program)

    done = shell.run("-m", "orbit_sdk.cli", "worker", "shop")

    assert done.stdout == f"orbit: h t failed in 1 s, now FAILED: E: {ESCAPED}\\nforged\n"
    assert done.stderr.count(ESCAPED) == 2
