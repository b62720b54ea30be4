"""The `orbit` commands for fairness keys and debounce, against a real node."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient, Snooze, StartRate, SubmitTask, Worker
from orbit_sdk.cli.root import run
from tests.support.fixtures import RunningOrbit
from tests.support.waiting import eventually

Command = Callable[[str], str]


@pytest.fixture
def command(
    node: RunningOrbit, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Command:
    """Runs a command line that must succeed, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))

    def call(line: str) -> str:
        assert run(shlex.split(line)) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    return call


def rows(table: str) -> list[list[str]]:
    return [line.split("\t") for line in table.splitlines()[1:]]


def test_limits_are_set_shown_and_removed(command: Command, orbit: OrbitClient, queue: str) -> None:
    name = f"{queue}-2"
    queue_id = command(f"queue create {name} --max-running 9 --key-max-running 0 --key-start-rate 100/90s").split()[0]
    created = orbit.get_queue(queue_id)

    changed = command(f"queue limits {name} --key-max-running none --start-rate 5/h")

    assert (created.key_max_running, created.key_start_rate) == (0, StartRate(100, 90_000))
    assert rows(changed) == rows(command(f"queue limits {name}")) == [[name, "-", "9", "5/1h", "-", "100/90s"]]


def test_a_change_to_a_key_keeps_its_other_settings(command: Command, queue: str) -> None:
    key = "'客户 [red]&=1'"
    command(f"queue set-key {queue} {key} --weight 3 --max-running 2 --start-rate 10/m")

    assert command(f"queue pause-key {queue} {key}") == "客户 [red]&=1 is paused\n"
    assert rows(command(f"queue set-key {queue} {key} --max-running none"))[0][1:5] == ["yes", "3", "-", "10/1m"]
    assert command(f"queue resume-key {queue} {key}") == "客户 [red]&=1 is resumed\n"
    assert rows(command(f"queue keys {queue}")) == [["客户 [red]&=1", "no", "3", "-", "10/1m", "0", "0", "-"]]


def test_a_key_shows_the_limits_that_it_inherits(command: Command, queue: str) -> None:
    command(f"queue limits {queue} --key-max-running 2 --key-start-rate 100/m")

    assert rows(command(f"queue set-key {queue} a --weight 3"))[0][3:5] == ["2 (queue)", "100/1m (queue)"]
    assert json.loads(command(f"--json queue set-key {queue} a --max-running 0"))["key"]["max_running"] == 0
    assert rows(command(f"queue keys {queue}"))[0][3:5] == ["0", "100/1m (queue)"]
    assert [key["key"] for key in json.loads(command(f"--json queue keys {queue}"))["items"]] == ["a"]


@pytest.mark.usefixtures("command")
def test_pausing_a_key_without_tasks_warns(orbit: OrbitClient, queue: str, capsys: pytest.CaptureFixture[str]) -> None:
    orbit.submit_task(queue, SubmitTask(queue, "h", None, fairness_key="customer"))

    assert run(["queue", "pause-key", queue, "customer"]) == 0
    assert capsys.readouterr().err == ""
    assert run(["queue", "pause-key", queue, "custmer"]) == 0
    assert "custmer has no ready or running tasks" in capsys.readouterr().err


def test_the_tasks_of_one_key_are_counted_listed_and_canceled(command: Command, orbit: OrbitClient, queue: str) -> None:
    flood, _, other = (
        orbit.submit_task(f"{queue}-{number}", SubmitTask(queue, "h", None, fairness_key=key)).task_id
        for number, key in enumerate("aab")
    )

    assert [(key.key, key.ready) for key in orbit.list_queue_keys(queue, page_size=1)] == [("a", 2), ("b", 1)]
    assert "more: --cursor" in command(f"queue keys {queue} --limit 1")
    assert [row[0] for row in rows(command(f"task list --queue {queue} --fairness-key b"))] == [other]
    assert command(f"task cancel-all --queue {queue} --fairness-key a --yes") == "2 tasks matched: 2 canceled\n"
    assert (orbit.get_task(flood).state, orbit.get_task(other).state) == ("CANCELED", "READY")


def test_a_replaced_task_shows_its_key_and_its_successor(command: Command, queue: str) -> None:
    members = {"fairness_key": "file", "debounce": {"key": "doc", "wait_ms": 3_600_000}}
    Path("task.json").write_text(json.dumps({"queue": queue, "handler": "h", "payload": None, **members}))
    options = "--fairness-key option --debounce-key doc --debounce-wait-ms 7200000"

    first = command(f"submit -f task.json --key {queue}-1").split()[1]
    last = command(f"submit -f task.json --key {queue}-2 {options}").split()[1]

    assert {"fairness key:     file", f"superseded by:    {last}"} <= set(command(f"task show {first}").splitlines())
    assert "fairness key:     option" in command(f"task show {last}")


def test_holds_are_shown_and_lifted(command: Command, orbit: OrbitClient, queue: str) -> None:
    worker = Worker.from_credentials(orbit.credentials, queues=[orbit.credentials.queue_id(queue)])

    @worker.handler("call")
    def call(ctx, hold):
        raise Snooze(3600, hold=hold)

    worker.start()
    try:
        for hold, show, option in [("queue", "status --queue", ""), ("fairness_key", "queue keys", "--key a")]:
            task_id = orbit.submit_task(queue + hold, SubmitTask(queue, "call", hold, fairness_key="a")).task_id
            eventually(lambda show=show: "held until" in command(f"{show} {queue}"))
            assert "(snoozed)" in command(f"task attempts {task_id}")
            command(f"queue lift-hold {queue} {option}")
            assert "held until" not in command(f"{show} {queue}")
    finally:
        worker.close()
