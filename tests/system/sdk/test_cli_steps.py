"""An operator takes a workflow past an open step and a signal with the `orbit` command, against a real node."""

import shlex
from contextlib import closing
from typing import Any

import pytest

from orbit_sdk import Context, OrbitClient, TaskState
from orbit_sdk.cli.root import run
from tests.sdk.cli.conftest import Done, Orbit
from tests.support.fixtures import RunningOrbit
from tests.support.sdk.workflows import Place


@pytest.fixture
def command(node: RunningOrbit, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Orbit:
    monkeypatch.setenv("ORBIT_URL", node.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(node.aged.path))
    monkeypatch.delenv("ORBIT_TOKEN", raising=False)
    return lambda line: Done(run(shlex.split(line)), *capsys.readouterr())


def charge() -> None:
    raise TimeoutError("the provider does not answer")


def order(ctx: Context, payload: Any) -> Any:
    ctx.using(once=True).step("charge card", charge)
    return ctx.wait_for("approved")


def test_the_command_that_show_suggests_resumes_the_task(orbit: OrbitClient, command: Orbit) -> None:
    place = Place(orbit)
    with closing(place.worker):
        task_id = place.submit(order)
        place.until(task_id, TaskState.UNKNOWN)
        unknown = command(f"task show {task_id}").out
        assert "open step:        charge card\n" in unknown
        (advice,) = (line for line in unknown.splitlines() if line.startswith("if it happened:"))
        assert command(advice.partition(" orbit ")[2].replace("JSON", "7")).code == 0

        place.until(task_id, TaskState.SCHEDULED)
        assert "available:        after signal approved\n" in command(f"task show {task_id}").out
        sent = [command(f"task signal {task_id} approved --payload {payload}") for payload in (1, 1, 2)]

        assert [done.code for done in sent] == [0, 0, 1]
        assert "already sent to this task with another payload" in sent[2].err
        assert place.until(task_id, TaskState.SUCCEEDED).result == 1


def test_succeeding_the_task_names_the_step_that_was_open(orbit: OrbitClient, command: Orbit) -> None:
    place = Place(orbit)
    with closing(place.worker):
        task = place.until(place.submit(order), TaskState.UNKNOWN)

    done = command(f"task reconcile {task.task_id} --revision {task.revision} --decision SUCCEEDED --reason r")

    assert done.code == 0
    assert "'charge card'" in done.err


def test_show_prints_why_a_waiting_task_was_canceled(orbit: OrbitClient, command: Orbit) -> None:
    place = Place(orbit)
    with closing(place.worker):
        task_id = place.submit(order, delay_ms=3_600_000)

    assert command(f"task cancel {task_id} --reason 'the customer withdrew'").code == 0

    assert "cancel reason:    the customer withdrew\n" in command(f"task show {task_id}").out
