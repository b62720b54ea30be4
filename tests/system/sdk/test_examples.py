"""Each example runs against a real node and prints what it promises."""

import re
import shlex
import socket
import subprocess
from pathlib import Path

import pytest

from orbit_sdk import OrbitClient
from tests.sdk.shell import Shell
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT


@pytest.fixture
def shell(orbit_server: RunningOrbit, tmp_path: Path) -> Shell:
    return Shell(tmp_path, orbit_server.url, orbit_server.aged.path)


def run(shell: Shell, name: str) -> subprocess.CompletedProcess[str]:
    path = str(ROOT / "examples" / name)
    return shell.run(path) if name.endswith(".py") else shell.bash(shlex.quote(path))


def lines_of(shell: Shell, name: str) -> list[str]:
    done = run(shell, name)
    assert done.returncode == 0, done
    return done.stdout.splitlines()


OUTPUTS = {
    "priority.py": [
        "submitted_priorities=0,9,4 executed_priorities=9,4,0",
        "completed=3 attempts_per_task=1 worker_drained=true",
    ],
    "batch.py": [
        "8 sent: 4 ACCEPTED, 4 REJECTED QUEUE_FULL",
        "room made: 4 ACCEPTED with the same keys, 8 run, 0 doubled",
    ],
    "steps.py": [
        "UNKNOWN: did 'charge' happen? Its worker was killed, and the step is not retried automatically",
        "the provider has recorded 1 payment, so it did",
        "SUCCEEDED: payment-4711, 3 photos, by ann",
        "charged once: the second worker found the recorded charge and resumed after it",
    ],
    "outbox.py": ["committed=3 rolled_back=1", "lost_answers=1 sent=3 tasks=3 doubled=0"],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OUTPUTS)
def test_an_example_prints_what_it_promises(shell: Shell, name: str) -> None:
    assert lines_of(shell, name) == OUTPUTS[name]


def test_fairness_keys_let_the_other_customers_pass_a_flood(shell: Shell) -> None:
    printed = shell.python(str(ROOT / "examples/fairness.py"), "--flood", "50")

    without_keys, with_keys = map(int, re.findall(r"(\d+) of the big customer's tasks started before", printed))
    assert without_keys == 50 and with_keys < 25, printed


def test_curl_needs_nothing_but_a_shell(shell: Shell) -> None:
    assert lines_of(shell, "curl.sh")[-1] == "cancelled"


def test_strict_yield_lets_the_urgent_task_go_first(orbit_server: RunningOrbit, tmp_path: Path) -> None:
    assert lines_of(Shell(tmp_path, orbit_server.url, orbit_server.strict.path), "strict_yield.py") == [
        "held=4 yielded=1 interrupted=0",
        "executed_priorities=0,9,0,0,0 attempts_per_task=1",
    ]


def test_strict_yield_refuses_an_aged_namespace(shell: Shell) -> None:
    done = run(shell, "strict_yield.py")

    assert done.returncode != 0 and "STRICT namespace" in done.stderr


def test_the_plans_example_runs_and_leaves_nothing_that_fires(shell: Shell, orbit: OrbitClient) -> None:
    assert lines_of(shell, "plans.py") == [
        "1. A plan that renders a report every second",
        "2. A new version renders another format; it fires after it is activated",
        "   activation with a stale revision: REVISION_CONFLICT; reloaded the plan",
        "3. The queue is full: the rejected firing is recorded with the reason",
        "   REFUSED QUEUE_FULL",
        "4. A paused plan fires only when triggered; two triggers with the same key create one task",
        "5. A plan with a time zone: 07:30 on working days in Shanghai is 23:30 UTC on the previous day",
        "done: 2 versions fired, 1 refusal shown, 1 trigger, 2 plans paused",
    ]
    left = [plan for plan in orbit.list_plans() if plan.name.startswith(("report-", "mornings-"))]
    assert [plan.paused for plan in left] == [True, True]


@pytest.mark.parametrize("policy", ["aged", "strict"])
def test_the_shop_that_moved_from_celery_runs(orbit_server: RunningOrbit, tmp_path: Path, policy: str) -> None:
    assert lines_of(Shell(tmp_path, orbit_server.url, getattr(orbit_server, policy).path), "from_celery/after.py") == [
        "total=3",
        "mail_sent_once=True attempts=2 text_is_right=True",
        "export=CANCELED",
        "books=closed",
    ]


@pytest.mark.parametrize(
    "name", ["priority.py", "batch.py", "curl.sh", "outbox.py", "plans.py", "from_celery/after.py"]
)
def test_an_example_without_a_server_ends_with_a_failure(name: str, tmp_path: Path) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        port = refusing.getsockname()[1]
        shell = Shell(tmp_path, f"http://127.0.0.1:{port}", "credentials.json")
        shell.write("credentials.json", '{"token": "t", "queues": {}}')

        done = run(shell, name)

    message = "Failed to connect to" if name == "curl.sh" else "no response from"
    assert done.returncode != 0
    assert re.search(rf"{message} .*127\.0\.0\.1\D+{port}", done.stderr.splitlines()[-1]), done.stderr
