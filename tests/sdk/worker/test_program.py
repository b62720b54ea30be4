"""`worker.run()` in a real process: what it prints, and how it leaves on signals."""

import json
import os
import signal
import time
from pathlib import Path

import pytest

from tasks_app.rules.attempt_items import Answer, Result
from tests.sdk.fake_node import NOW_US, SWALLOW, FakeNode
from tests.support import wire
from tests.support.sdk.worker_programs import PROGRAM, program, terminate
from tests.support.waiting import eventually

IN_PROCESSES = Path(__file__).with_name("program_in_processes.py")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_drains_and_the_program_leaves_with_0(node: FakeNode, tmp_path: Path, number: signal.Signals) -> None:
    failing = node.submit("fail")
    with program(node, tmp_path, "20") as process:
        node.report_of(failing)
        attempt = node.submit("hold")
        node.wait(lambda: node.of_kind(wire.Renew))
        process.send_signal(number)
        node.wait(lambda: node.of_kind(wire.Drain))
        node.cancel(attempt)
        report = node.report_of(attempt)
        output, errors = process.communicate(timeout=20)

    assert report.result == '"stopped when asked"'
    assert process.returncode == 0, errors
    lines = output.splitlines()
    assert lines[0].startswith(
        "orbit: worker program: queues reports; handlers hold@v1, fail@v1; concurrency 2, prefetch 2; node node-a"
    )
    assert lines[1].startswith("orbit: fail ") and lines[1].endswith("now FAILED: ValueError: on purpose")
    assert lines[2].startswith("orbit: draining: 1 running")
    assert lines[3].startswith("orbit: hold ") and " SUCCEEDED in " in lines[3]
    assert lines[4].startswith("orbit: stopped: 0 attempts left")
    assert len(lines) == 5
    assert "orbit_secret" not in output + errors


def test_a_worker_in_the_background_of_a_script_is_not_ended_by_its_ctrl_c(node: FakeNode, tmp_path: Path) -> None:
    ignoring = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")  # what a shell does for `command &` in a script
    attempt = node.submit("hold")
    with program(node, tmp_path, "20", launcher=ignoring) as process:
        node.wait(lambda: node.of_kind(wire.Renew))
        process.send_signal(signal.SIGINT)
        node.cancel(attempt)
        node.report_of(attempt)
        node.report_of(node.submit("hold-not"))
        output = terminate(process)

    assert output.count("orbit: draining") == 1


def test_a_start_whose_answer_comes_to_a_worker_that_stood_still_runs_nothing(node: FakeNode, tmp_path: Path) -> None:
    """The process is stopped between `start` and its answer, for longer than the lease: the task may run elsewhere."""
    node.lease_ms = 500
    node.script["start"].append(SWALLOW)
    late = node.submit("hold")
    with program(node, tmp_path, "20") as process:
        node.wait(lambda: node.of_kind(wire.Start))
        process.send_signal(signal.SIGSTOP)
        (start,) = node.of_kind(wire.Start)
        node.push(wire.answer("started", re=start.seq, items=[Result(late, Answer.STARTED, NOW_US)]))
        time.sleep(1)  # two leases: this is what the test is about
        process.send_signal(signal.SIGCONT)
        node.report_of(node.submit("missing"))
        output = terminate(process)

    assert not node.progress()
    assert "stopped: 0 attempts left" in output


def test_state_changes_are_json_for_programs(node: FakeNode, tmp_path: Path) -> None:
    with program(node, tmp_path, "20", "--json") as process:
        node.wait(lambda: node.connections == 1)
        node.cut()
        # The node counts a connection before the worker has heard its welcome: what the worker says is what counts.
        assert process.stdout is not None
        said: list[str] = []
        while not any('"reconnected"' in line for line in said):
            said.append(process.stdout.readline())
        output = terminate(process)

    events = [json.loads(line) for line in [*said, *output.splitlines()]]
    assert [event["event"] for event in events] == ["started", "disconnected", "reconnected", "draining", "stopped"]
    assert events[0]["queues"] == ["reports"]
    assert events[0]["node"] == "node-a"


def test_a_program_that_ends_with_run_may_have_handlers_in_processes(node: FakeNode, tmp_path: Path) -> None:
    """The child loads the program to find the handler; what runs the worker there must not run a second one."""
    attempt = node.submit("add", 41)
    with program(node, tmp_path, "0.2", path=IN_PROCESSES) as process:
        report = node.report_of(attempt)
        output = terminate(process)

    assert report.result == "42"
    assert len(node.of_kind(wire.Hello)) == 1
    assert output.count("orbit: worker program") == 1


def test_sigterm_to_the_whole_group_does_not_fail_a_task_whose_child_loads_its_program(
    node: FakeNode, tmp_path: Path
) -> None:
    (tmp_path / "no-template").touch()
    attempt = node.submit("add", 41)
    with program(node, tmp_path, "30", str(tmp_path), path=IN_PROCESSES, launcher=("setsid",)) as process:
        node.wait((tmp_path / "loading").exists)
        os.killpg(process.pid, signal.SIGTERM)
        node.wait(lambda: node.of_kind(wire.Drain))
        (tmp_path / "go").touch()
        report = node.report_of(attempt)
        _, errors = process.communicate(timeout=20)

    assert report.result == "42", report
    assert process.returncode == 0, errors


def test_a_worker_takes_no_task_while_its_template_loads(node: FakeNode, tmp_path: Path) -> None:
    node.submit("add", 41)
    with program(node, tmp_path, "30", str(tmp_path), path=IN_PROCESSES, launcher=("setsid",)) as process:
        node.wait((tmp_path / "loading").exists)
        os.killpg(process.pid, signal.SIGTERM)
        _, errors = process.communicate(timeout=20)

    assert process.returncode == 0, errors
    assert not node.of_kind(wire.Start)


def test_a_child_ends_with_its_lease_although_its_worker_is_frozen(node: FakeNode, tmp_path: Path) -> None:
    node.lease_ms = 2000
    node.submit("stubborn")
    with program(node, tmp_path, "0.2", path=IN_PROCESSES) as process:
        child = int(node.wait(node.progress)[0][1])
        process.send_signal(signal.SIGSTOP)
        eventually(lambda: not Path(f"/proc/{child}").exists())


def test_a_handler_in_a_process_does_not_keep_its_worker_past_the_drain_time_out(
    node: FakeNode, tmp_path: Path
) -> None:
    node.submit("stubborn")
    with program(node, tmp_path, "0.2", path=IN_PROCESSES) as process:
        node.wait(node.progress)
        output = terminate(process)

    assert "stopped: 1 attempts left" in output


def test_a_duplicated_signal_does_not_end_the_drain(node: FakeNode, tmp_path: Path) -> None:
    attempt = node.submit("hold")
    with program(node, tmp_path, "60") as process:
        node.wait(lambda: node.of_kind(wire.Renew))
        process.terminate()
        process.send_signal(signal.SIGINT)  # The system could merge two equal signals.
        node.wait(lambda: node.of_kind(wire.Drain))
        node.cancel(attempt)

        assert node.report_of(attempt).result == '"stopped when asked"'
        assert process.wait(60) == 0


def test_with_json_every_line_is_json(node: FakeNode, tmp_path: Path) -> None:
    handlers = ("in_thread", "in_process")
    with program(node, tmp_path, path=PROGRAM.with_name("program_with_output.py")) as process:
        for handler in handlers:
            node.report_of(node.submit(handler, handler))
        process.terminate()
        output, errors = process.communicate(timeout=60)

    lines = [json.loads(line) for line in (output + errors).splitlines()]
    for handler in handlers:
        assert {"event": "output", "message": f"printed {handler}"} in lines
        for field, text in [("message", "warned"), ("traceback", "uncaught"), ("traceback", "raised")]:
            assert any(f"{text} {handler}" in line.get(field, "") for line in lines), (text, handler, lines)
