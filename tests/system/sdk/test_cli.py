"""The command `orbit` as a person types it, against a real node: an operator's day, pipes, terminals, Ctrl-C."""

import json
import os
import pty
import re
import select
import signal
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from rich.cells import cell_len

from tests.sdk.shell import ORBIT, Shell
from tests.support.fixtures import RunningOrbit
from tests.support.in_turn import in_turn
from tests.support.python import PythonProcess
from tests.support.sdk.celery_payloads import HIDDEN
from tests.support.waiting import eventually

NIGHT = "报表-夜间"
SHOP = f"""
from orbit_sdk import App, Config, Fail, Priority, QueueConfig

app = App(Config(queues={{"email": QueueConfig(weight=3), {NIGHT!r}: QueueConfig()}}, default_queue="email"))

@app.task(priority=Priority.HIGH)
def send_email(to: str) -> str:
    return f"sent to {{to}}"

@app.task(queue={NIGHT!r})
def report(n: int) -> int:
    if n < 0:
        raise Fail("BROKEN", "数据不对 [red]no markup[/red]")
    return n
"""


@dataclass
class Terminal:
    """A process whose terminal is ours, and what it has drawn."""

    process: PythonProcess
    fd: int
    drawn: bytes = b""

    def read(self) -> str:
        while select.select([self.fd], [], [], 0)[0]:
            self.drawn += os.read(self.fd, 65536)
        return self.drawn.decode(errors="replace")

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.read(), describe=self.read)

    def wait_for_exit(self) -> tuple[int, str]:
        eventually(lambda: self.read() and self.process.poll() is not None, describe=self.read)
        return self.process.wait(), self.read()


class Orbit(Shell):
    """The command in the folder of the shop."""

    def __call__(self, *arguments: str, code: int = 0, stdin: str = "") -> str:
        return self.python(*ORBIT, *arguments, code=code, stdin=stdin)

    def json(self, *arguments: str, code: int = 0) -> Any:
        return json.loads(self("--json", *arguments, code=code))

    @contextmanager
    def on_a_terminal(self, *arguments: str, columns: int = 100, **environ: str) -> Iterator[Terminal]:
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (40, columns))
        tty, env = Path(os.ttyname(theirs)), {**self.environ, "TERM": "xterm-256color", **environ}
        process = PythonProcess([*ORBIT, *arguments], env=env, cwd=self.folder, stdin=tty, stdout=tty, stderr=tty)
        try:
            yield Terminal(process, ours)
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


@pytest.fixture
def orbit(orbit_server: RunningOrbit, tmp_path: Path) -> Orbit:
    (tmp_path / "shop.py").write_text(SHOP)
    return Orbit.in_new_namespace(tmp_path, orbit_server, "email", NIGHT)


def column(table: str, index: int) -> list[str]:
    return [line.split("\t")[index] for line in table.splitlines()[1:]]


def accepted(output: str) -> str:
    return output.split()[1]


@pytest.mark.slow
def test_a_day_with_the_command_line(orbit: Orbit) -> None:
    assert "FIX" not in orbit("doctor")
    mail = accepted(orbit("call", "shop.send_email", "--args", '["a@b.com"]', "--key", "day-mail"))
    again = orbit("call", "shop.send_email", "--args", '["a@b.com"]', "--key", "day-mail")
    assert again == f"accepted {mail} (deduplicated: the key was already used for this task)\n"
    urgent = accepted(orbit("call", "shop.report", "--args", "[1]", "--priority", "9", "--key", "day-urgent"))
    assert orbit("status", "--by-priority") == f"email: P5=1\n{NIGHT}: P9=1\n"
    stats = {item["queue"]["name"]: item["stats"] for item in orbit.json("status")["items"]}
    assert stats[NIGHT]["backlog_by_priority"] == {"9": 1}
    assert orbit("task", "wait", mail, "--timeout", "0", code=3)

    task = f'{{"queue": "{NIGHT}", "handler": "shop.report", "payload": [1.10, 12345678901234567890]}}'
    odd = accepted(orbit("submit", "-f", orbit.write("task.json", task), "--key", "day-file"))
    assert "[1.10,12345678901234567890]" in orbit("task", "show", odd)
    assert orbit.json("task", "show", odd)["task"]["state"] == "READY"
    assert "CANCELED" in orbit("task", "cancel", odd, "--reason", "不要了")
    assert orbit("task", "wait", odd, code=1)
    assert column(orbit("task", "events", odd), 1) == ["ACCEPTED", "CANCELED"]

    item = {"queue": NIGHT, "handler": "shop.report", "payload": {"args": [-1], "kwargs": {}}}
    batch = [{"idempotency_key": f"day-{n}", "task": item} for n in range(2)]
    batch.append({"idempotency_key": "day-refused", "task": {**item, "priority": 10}})
    table = orbit("batch", "-f", "-", stdin=json.dumps({"items": batch}), code=1)
    assert column(table, 1) == ["ACCEPTED", "ACCEPTED", "REJECTED"]

    with orbit.in_background(*ORBIT, "worker", "shop:app", "--concurrency", "2"):
        assert "sent to a@b.com" in orbit("task", "wait", mail)
        assert orbit("task", "wait", urgent)
        ids = column(table, 2)[:2]
        for one in ids:
            assert "BROKEN" in orbit("task", "wait", one, code=1)
        assert set(column(orbit("dlq", "list", "--queue", NIGHT), 0)) == set(ids)
        assert orbit("dlq", "replay", "--queue", NIGHT, "--all", "--priority", "-3").endswith("\n2 of 2 replayed\n")
        replayed = orbit.json("task", "show", ids[0])["task"]["replayed_as"]
        assert orbit.json("task", "wait", replayed, code=1)["task"]["priority"] == -3
        assert "dismissed" in orbit("task", "dismiss", replayed, "--reason", "known")


@pytest.mark.smoke
def test_a_queue_from_the_command_line(orbit: Orbit) -> None:
    orbit("queue", "create", "队列", "--weight", "5", "--default-priority", "-2")
    (queue,) = [queue for queue in orbit.json("queue", "list")["items"] if queue["name"] == "队列"]

    assert (queue["weight"], queue["default_priority"]) == (5, -2)
    assert orbit("queue", "pause", queue["queue_id"], "--reason", "stop") == "队列 is paused\n"
    assert orbit("queue", "resume", queue["queue_id"]) == "队列 is running\n"
    file = orbit.write("task.json", json.dumps({"queue": "队列", "handler": "h", "payload": 1}))
    task_id = accepted(orbit("submit", "-f", file, "--key", "in-a-deleted-queue"))
    assert "unfinished tasks" in orbit("queue", "delete", "队列", code=1)
    orbit("task", "cancel", task_id)
    assert orbit("queue", "delete", "队列") == f"队列 ({queue['queue_id']}) is deleted\n"
    assert "队列" in orbit("task", "show", task_id)


def test_only_json_output_has_what_a_celery_caller_hides(orbit: Orbit) -> None:
    orbit("queue", "create", "hiding")
    file = orbit.write("task.json", json.dumps({"queue": "hiding", "handler": "h", "payload": HIDDEN["marked"]}))
    task_id = accepted(orbit("submit", "-f", file, "--key", "hidden-arguments"))
    shown = orbit("task", "show", task_id) + orbit("task", "cancel", task_id)
    assert "a.pdf" in shown and "s3cret" not in shown
    assert orbit.json("task", "show", task_id)["task"]["payload"] == HIDDEN["marked"]
    orbit("queue", "delete", "hiding")


@pytest.mark.smoke
def test_a_plan_from_the_command_line(orbit: Orbit) -> None:
    task = {"queue": "email", "handler": "h", "payload": 1}
    schedule = {"cron": "0 3 * * *", "timezone": "Europe/Berlin"}
    file = orbit.write(
        "plan.json", json.dumps({"schedule": schedule, "misfire": "SKIP", "overlap": "SKIP", "task": task})
    )

    plan_id = orbit.json("plan", "create", "nightly", "-f", file)["plan"]["plan_id"]
    assert orbit("plan", "add-version", plan_id, "-f", file) == "version 2\n"
    assert column(orbit("plan", "versions", plan_id), 0) == ["1", "2"]
    assert orbit.json("plan", "activate", plan_id, "2")["plan"]["active_version"] == 2
    assert "REVISION_CONFLICT" in orbit("plan", "activate", plan_id, "1", "--revision", "1", code=1)
    assert "paused:     yes (n)\n" in orbit("plan", "pause", plan_id, "--note", "n")
    assert orbit.json("plan", "resume", plan_id)["plan"]["paused"] is False
    task_id = accepted(orbit("plan", "trigger", plan_id, "--key", "k"))
    assert column(orbit("plan", "firings", plan_id), 3) == [task_id]
    assert "name:       nightly\n" in orbit("plan", "show", plan_id)
    assert column(orbit("plan", "list", "--limit", "200"), 0) == [plan_id]
    assert orbit("plan", "delete", "nightly") == f"nightly ({plan_id}) is deleted\n"
    assert "deleted:" in orbit("plan", "show", plan_id)


@pytest.mark.slow
@in_turn("command", ["task show", "queue pause"])
def test_what_is_not_there_is_refused_in_one_line_and_for_programs_as_an_object(orbit: Orbit, command: str) -> None:
    assert "NOT_FOUND" in orbit(*command.split(), "0" * 32, code=1)
    assert orbit.json(*command.split(), "0" * 32, code=1)["error"]["code"] == "NOT_FOUND"


def test_every_fault_of_a_document_is_reported_at_once(orbit: Orbit) -> None:
    file = orbit.write("plan.json", '{"schedule": {"cron": "0 3 * * *", "timezone": "Mars/Base"}, "task": 1}')

    lines = orbit("plan", "create", "p", "-f", file, code=1).splitlines()

    assert {line.split(":")[0].strip() for line in lines[1:]} >= {"definition.misfire", "definition.overlap"}


def test_a_table_on_a_wide_terminal_and_blocks_on_a_narrow_one_show_whole_ids(orbit: Orbit) -> None:
    task_id = accepted(orbit("call", "shop.report", "--args", "[5]", "--key", "k"))
    for columns in (140, 60):
        with orbit.on_a_terminal("task", "list", "--queue", NIGHT, columns=columns, NO_COLOR="1") as terminal:
            code, text = terminal.wait_for_exit()
        assert code == 0
        assert task_id in text
        assert "…" not in text
        assert all(cell_len(line) <= columns for line in re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", text).splitlines())


def test_without_colour_nothing_but_text_is_printed(orbit: Orbit) -> None:
    with orbit.on_a_terminal("queue", "list", TERM="dumb", NO_COLOR="1") as terminal:
        assert "\x1b" not in terminal.wait_for_exit()[1]
    assert "\x1b" not in orbit("queue", "list")


def test_a_reader_who_leaves_early_is_no_error_worth_a_traceback(orbit: Orbit) -> None:
    assert "Traceback" not in orbit.bash("python -m orbit_sdk.cli queue list | true").stderr


def test_watching_shows_what_changes_and_ends_well_with_ctrl_c(orbit: Orbit) -> None:
    with orbit.on_a_terminal("status", "--watch", "--by-priority", "--every", "0.2", "--queue", NIGHT) as terminal:
        terminal.wait_for(f"{NIGHT}: empty")
        orbit("call", "shop.report", "--args", "[1]", "--priority", "9", "--key", "k")
        terminal.wait_for(f"{NIGHT}: P9=1")
        terminal.process.send_signal(signal.SIGINT)
        code, text = terminal.wait_for_exit()

    assert code == 0
    assert "\x1b[?1049l" in text, "the screen that was there comes back"
    assert f"{NIGHT}: P9=1" in text.split("\x1b[?1049l")[1], "what was seen last stays to be read"


def test_waiting_on_a_terminal_says_so_and_stops_at_once_with_ctrl_c(orbit: Orbit) -> None:
    task_id = accepted(orbit("call", "shop.report", "--args", "[6]", "--key", "k"))
    with orbit.on_a_terminal("task", "wait", task_id) as terminal:
        terminal.wait_for(f"waiting for {task_id}")
        terminal.process.send_signal(signal.SIGINT)
        code, text = terminal.wait_for_exit()

    assert code == 130
    assert "Traceback" not in text
