"""The command `orbit`: usage, exit codes, what is printed for people and for programs."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk.cli.commands import tasks
from orbit_sdk.worker.supervision.reloading import fingerprint
from tests.sdk.cli.conftest import SECRET, Orbit, write
from tests.sdk.fake_api import (
    OTHER,
    QUEUE,
    TASK,
    FakeApi,
    accepted_object,
    batch_item,
    batch_object,
    failure,
    plan_object,
    queue_object,
    receipt_object,
    stats_object,
    success,
    task_object,
)
from tests.sdk.fake_node import running_node
from tests.sdk.shell import ORBIT, Shell
from tests.support.programs import program_source

A_TASK = {"queue": "reports", "handler": "h", "payload": {"n": 1}}
FRESH = "5" * 32


# -- submit, batch


@pytest.mark.smoke
def test_submit_sends_the_task_of_a_file(api: FakeApi, orbit: Orbit) -> None:
    api.success(accepted_object(), 201)
    write("task.json", '{"queue": "reports", "handler": "h", "payload": {"n": 9007199254740993, "d": 1.10}}')

    done = orbit("submit -f task.json --key k1")

    assert (done.code, done.out) == (0, f"accepted {TASK}\n")
    assert api.seen[0].headers["idempotency-key"] == "k1"
    assert b'"payload":{"n":9007199254740993,"d":1.10}' in api.seen[0].body
    assert api.seen[0].json["queue_id"] == QUEUE


def test_a_file_may_hold_its_own_key(api: FakeApi, orbit: Orbit) -> None:
    api.success(accepted_object(), 201)
    write("task.json", {"idempotency_key": "k2", "task": A_TASK})

    assert orbit("submit -f task.json").code == 0
    assert api.seen[0].headers["idempotency-key"] == "k2"


@pytest.mark.parametrize(
    ("document", "options", "complaint"),
    [
        (A_TASK, "", "--key"),
        ({"idempotency_key": "a", "task": A_TASK}, "--key b", "differs from --key"),
        ({**A_TASK, "colour": 1}, "--key k", "colour"),
        ({"queue": "reports", "handler": "h"}, "--key k", "payload is missing"),
        ({**A_TASK, "queue_id": QUEUE}, "--key k", "exactly one of"),
        ({**A_TASK, "retry": {"mode": "MAYBE"}}, "--key k", "NEVER or SAFE"),
        ({**A_TASK, "available_at": "soon"}, "--key k", "RFC 3339"),
        ("{", "--key k", "task.json"),
        ("[]", "--key k", "object"),
        (A_TASK, "--key 'with blank'", "key"),
    ],
)
def test_a_wrong_file_is_wrong_usage(api: FakeApi, orbit: Orbit, document: Any, options: str, complaint: str) -> None:
    write("task.json", document)

    done = orbit(f"submit -f task.json {options}")

    assert (done.code, api.seen) == (2, [])
    assert complaint in done.err


def test_missing_settings_are_wrong_usage(orbit: Orbit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ORBIT_CREDENTIALS_FILE")

    done = orbit("status")

    assert done.code == 2
    assert "ORBIT_CREDENTIALS_FILE" in done.err


@pytest.mark.parametrize(
    ("reply", "code", "complaint"),
    [
        (failure(409, "IDEMPOTENCY_CONFLICT"), 1, "IDEMPOTENCY_CONFLICT"),
        (failure(503, "UNAVAILABLE"), 3, "UNAVAILABLE"),
        (None, 3, "no response"),
    ],
)
def test_a_refusal_is_1_and_no_outcome_3(api: FakeApi, orbit: Orbit, reply: Any, code: int, complaint: str) -> None:
    api.always = lambda seen: reply
    write("task.json", A_TASK)

    done = orbit("submit -f task.json --key k")

    assert (done.code, done.out, len(api.seen)) == (code, "", 1)
    assert complaint in done.err


@pytest.mark.parametrize("line", [f"--json task show {TASK}", f"task --json show {TASK}", f"task show {TASK} --json"])
def test_json_prints_exactly_the_data_wherever_the_flag_is(api: FakeApi, orbit: Orbit, line: str) -> None:
    api.raw(200, success({"task": task_object(payload="P")}).body.replace(b'"P"', b'{"n":1.10,"e":1e400}'))

    done = orbit(line)

    assert done.code == 0
    assert '"payload":{"n":1.10,"e":1e400}' in done.out
    assert json.loads(done.out, parse_float=str).keys() == {"task"}


def test_an_error_is_an_object_for_programs(api: FakeApi, orbit: Orbit) -> None:
    api.failure(429, "QUEUE_FULL", retry_after_ms=1000)

    error = json.loads(orbit(f"--json task show {TASK}").err)["error"]

    assert error.items() >= {"code": "QUEUE_FULL", "status": 429, "retry_after_ms": 1000}.items()
    assert error["outcome_unknown"] is False


@pytest.mark.parametrize(
    ("statuses", "code"),
    [(["ACCEPTED"] * 3, 0), (["ACCEPTED", "REJECTED", "ACCEPTED"], 1), (["REJECTED", "UNKNOWN", "NOT_ATTEMPTED"], 3)],
)
def test_the_exit_code_of_a_batch_reports_the_worst(api: FakeApi, orbit: Orbit, statuses: list[str], code: int) -> None:
    api.success(batch_object([batch_item(index, status) for index, status in enumerate(statuses)]))
    write("batch.json", {"items": [{"idempotency_key": f"k{number}", "task": A_TASK} for number in range(3)]})

    done = orbit("batch -f batch.json")

    assert done.code == code
    assert [line.split("\t")[1] for line in done.out.splitlines()[1:]] == statuses


# -- call, and wrong command lines

TASKS_MODULE = program_source(__file__, "cli_tasks_module")


def test_call_sends_a_task_of_an_app(api: FakeApi, orbit: Orbit) -> None:
    write("cli_tasks.py", TASKS_MODULE)
    api.always = lambda seen: success({"task": None, "receipt": receipt_object(queue_id=OTHER)}, 201)

    first = orbit("""call cli_tasks.send --args '["a@b.com"]' --priority 5 --key k""")
    second = orbit("""call cli_tasks:send --kwargs '{"to": "x"}' --key k2""")

    assert (first.code, second.code) == (0, 0)
    assert api.seen[0].json["payload"] == {"args": ["a@b.com"], "kwargs": {}}
    assert [(seen.json["queue_id"], seen.json["priority"]) for seen in api.seen] == [(OTHER, 5), (OTHER, 2)]


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("fly", "fly"),
        ("task show", "ID"),
        ("submit -f nowhere.json --key k", "nowhere.json"),
        ("call cli_tasks.send --args [1]", "--key"),
        ("call cli_tasks.send --args {} --key k", "array"),
        ("call cli_tasks.send --args [ --key k", "--args"),
        ("call cli_tasks.send --key k", "'to'"),
        ("call cli_tasks.send --args [1] --priority 10 --key k", "-9 to 9"),
        ("call cli_tasks.plain --key k", "not a task"),
        ("call cli_tasks.sned --key k", "there is no 'sned' in cli_tasks; its tasks: send"),
        ("call no_such_module.send --key k", "no_such_module"),
        ("call send --key k", "module.task"),
        ("dlq replay", "--queue is required"),
        ("dlq replay --all", "--queue is required"),
        ("dlq replay --queue reports", "exactly one of"),
        ("dlq replay --queue reports --all --limit 5", "exactly one of"),
        ("dlq replay --queue reports --all --key k", "--key requires --limit"),
        ("status --watch", "needs a terminal"),
        ("worker json", "no App or Worker"),
        ("worker cli_tasks:plain", "no App or Worker"),
        ("worker no_such_module:app", "no_such_module"),
    ],
)
def test_wrong_usage_is_2_and_sends_nothing(api: FakeApi, orbit: Orbit, line: str, complaint: str) -> None:
    write("cli_tasks.py", TASKS_MODULE)

    done = orbit(line)

    assert (done.code, api.seen) == (2, [])
    assert complaint in done.err


# -- task, plan


@pytest.mark.parametrize(
    ("state", "code"), [("SUCCEEDED", 0), ("FAILED", 1), ("CANCELED", 1), ("EXPIRED", 1), ("UNKNOWN", 3), ("READY", 3)]
)
def test_wait_reports_the_end_by_its_exit_code(api: FakeApi, orbit: Orbit, state: str, code: int) -> None:
    api.always = lambda seen: success({"task": task_object(state=state)})

    assert orbit(f"task wait {TASK} --timeout 0.1").code == code


def test_a_list_is_one_page_and_the_cursor_of_the_next(api: FakeApi, orbit: Orbit) -> None:
    api.page(task_object(), cursor="c")

    assert orbit("task list").out.splitlines()[2:] == ["more: --cursor c"]


@pytest.mark.parametrize("command", ["queue list", f"plan versions {TASK}", f"plan firings {TASK}"])
def test_every_list_says_that_there_is_more_and_continues_from_a_cursor(api, orbit, command):
    api.page(cursor="second")

    assert orbit(f"{command} --cursor first").out.splitlines()[-1] == "more: --cursor second"
    assert "first" in str(api.seen[0].query)


def test_a_cancel_without_children_reads_the_revision_unless_it_is_given(api: FakeApi, orbit: Orbit) -> None:
    api.task(revision="4", state="RUNNING")
    api.task(revision="5", state="RUNNING", cancel_requested=True)
    api.task(revision="8", state="CANCELED")

    first = orbit(f"task cancel {TASK} --reason no --no-children")
    second = orbit(f"task cancel {TASK} --revision 7")

    assert api.seen[1].json == {"revision": "4", "reason": "no"}
    assert api.seen[2].json == {"revision": "7"}
    assert "cancellation requested" in first.out
    assert "CANCELED" in second.out


def test_a_paused_plan_has_a_cell_for_its_next_firing_too(api: FakeApi, orbit: Orbit) -> None:
    api.page(plan_object(paused=True, next_fire_times=[]))

    assert orbit("plan list").out.splitlines()[1].split("\t") == [OTHER, "nightly", "1", "yes", "-"]


def test_the_plan_list_marks_a_plan_that_was_removed_from_its_code(api: FakeApi, orbit: Orbit) -> None:
    api.page(plan_object(source="shop", removed=True, next_fire_times=[]))

    assert orbit("plan list").out.splitlines()[1].endswith("\tremoved from its code")


def test_a_plan_shows_its_interval_with_a_unit(api: FakeApi, orbit: Orbit) -> None:
    api.success({"plan": plan_object(definition={"schedule": {"interval_ms": 5000}})})

    assert "every 5000 ms" in orbit(f"plan show {OTHER}").out


# -- dlq


def replayed(status: str) -> dict[str, Any]:
    return batch_object([batch_item(index, status, source_task_id=f"{index:032x}") for index in range(100)])


def test_replaying_all_continues_round_after_round(api: FakeApi, orbit: Orbit) -> None:
    api.success(replayed("ACCEPTED"))
    api.success(batch_object([batch_item(0, source_task_id=OTHER)]))

    done = orbit("dlq replay --all --queue reports --priority 0")

    assert done.code == 0
    assert "101 of 101 replayed" in done.out
    assert [seen.json for seen in api.seen] == [{"queue_id": QUEUE, "limit": 100, "priority": 0}] * 2
    assert len({seen.headers["idempotency-key"] for seen in api.seen}) == 2


def test_replaying_all_ends_when_a_round_achieves_nothing(api: FakeApi, orbit: Orbit) -> None:
    api.always = lambda seen: success(replayed("REJECTED"))

    done = orbit("dlq replay --all --queue reports --json")

    assert done.code == 1
    assert len(api.seen) == 1
    assert json.loads(done.out)["summary"] == {"accepted": 0, "rejected": 100, "unknown": 0, "not_attempted": 0}


# -- status


def test_status_by_priority_is_a_line_per_queue_most_urgent_first(api: FakeApi, orbit: Orbit) -> None:
    api.page(queue_object(name="email"), queue_object(name="bulk", queue_id=OTHER))
    api.success({"stats": stats_object({"-3": 1})})
    api.success({"stats": stats_object({"0": 104, "9": 3, "5": 12})})

    assert orbit("status --by-priority").out == "bulk: P-3=1\nemail: P9=3 P5=12 P0=104\n"


def test_status_is_a_table(api: FakeApi, orbit: Orbit) -> None:
    api.page(queue_object(paused=True))
    api.success({"stats": stats_object({"0": 2})})

    assert [line.split("\t") for line in orbit("status").out.splitlines()] == [
        ["queue", "waiting", "scheduled", "reserved", "running", "unknown", "failed", "oldest wait", "wait reason"],
        ["reports (paused)", "2", "0", "0", "1", "0", "0", "-", "-"],
    ]


def test_status_counts_only_what_it_shows(api: FakeApi, orbit: Orbit) -> None:
    api.page(queue_object())
    api.success({"stats": stats_object({"0": 2})})

    assert "reports\t2" in orbit("status").out
    assert api.seen[1].query == [("state", "FAILED")]


def test_following_a_log_shows_the_lines_that_arrive_after_the_end(
    api: FakeApi, orbit: Orbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "LAST_LINES_SECONDS", 0)
    log = {"attempt_id": OTHER, "attempt": 1, "dropped_lines": 0}
    api.task(state="RUNNING", revision="2")
    api.page({**log, "text": "one\n"})
    api.task(state="SUCCEEDED", revision="3")
    for text in ("one\n", "one\ntwo\n", "one\ntwo\nthree\n", "one\ntwo\nthree\n"):
        api.page({**log, "text": text})

    done = orbit(f"task logs {TASK} --follow")

    assert (done.code, done.out) == (0, "one\ntwo\nthree\n")


def test_show_says_why_a_task_waits_and_what_is_known_about_it(api: FakeApi, orbit: Orbit) -> None:
    api.task(waiting={"reason": "BEHIND_OTHERS", "detail": {"ahead": 7, "more": False}})

    assert "waiting:          BEHIND_OTHERS (ahead 7, more false)\n" in orbit(f"task show {TASK}").out


@pytest.mark.parametrize(("flag", "body"), [("", {}), ("--no-steps", {"steps": False})])
def test_a_replay_keeps_completed_steps_unless_told_otherwise(api: FakeApi, orbit: Orbit, flag: str, body: Any) -> None:
    api.success(accepted_object(task=task_object(replayed_from=OTHER)), 201)

    done = orbit(f"task replay {OTHER} --key k {flag}")

    assert (done.code, done.out) == (0, f"{OTHER} replayed as {TASK}\n")
    assert api.seen[0].json == body


# -- queues that the credentials file does not know


def test_a_queue_made_after_the_credentials_file_is_found_by_its_name(api: FakeApi, orbit: Orbit) -> None:
    api.page(queue_object(name="fresh", queue_id=FRESH))
    api.success({"queue": queue_object(name="fresh", queue_id=FRESH, paused=True)})

    done = orbit("queue pause fresh")

    assert (done.code, done.out) == (0, "fresh is paused\n")
    assert [seen.path for seen in api.seen] == ["/v1/queues", f"/v1/queues/{FRESH}:pause"]


def test_a_queue_that_is_nowhere_is_wrong_usage(api: FakeApi, orbit: Orbit) -> None:
    api.failure(403, "PERMISSION_DENIED")  # without queues:read the file's names are all there are

    done = orbit("queue pause nowhere")

    assert done.code == 2
    assert "email, reports" in done.err
    assert "lacks the permission queues:read" in done.err


# -- env, doctor, completion


def test_env_prints_exports_and_never_the_token(api: FakeApi, orbit: Orbit, tmp_path: Path) -> None:
    exports = orbit("env").out

    assert exports == f"export ORBIT_URL={api.url}\nexport ORBIT_CREDENTIALS_FILE={tmp_path}/credentials.json\n"


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        ("from django.core.exceptions import AppRegistryNotReady\nraise AppRegistryNotReady", "DJANGO_SETTINGS_MODULE"),
        ("class send:\n    enqueue = print", "is a Django task"),
    ],
)
def test_call_explains_a_django_task(orbit: Orbit, monkeypatch: pytest.MonkeyPatch, program: str, advice: str) -> None:
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    module = f"django_tasks_{len(program)}"
    write(f"{module}.py", program)

    done = orbit(f"call {module}.send --key k")

    assert done.code == 2 and advice in done.err


def test_doctor_says_what_to_do(api: FakeApi, orbit: Orbit, tmp_path: Path) -> None:
    (tmp_path / "credentials.json").chmod(0o644)
    api.success({"status": "ok"})
    api.failure(401, "UNAUTHENTICATED")
    api.failure(426, "INVALID_ARGUMENT")

    done = orbit("doctor")

    assert done.code == 1
    assert f"chmod 600 {tmp_path}/credentials.json" in done.out
    assert "issue a new one" in done.out


def test_doctor_blames_no_credential_for_a_missing_node(orbit: Orbit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORBIT_URL", "http://127.0.0.1:1")

    done = orbit("doctor")

    assert done.code == 1
    assert "start the node" in done.out
    assert "issue a new one" not in done.out


def test_doctor_knows_an_address_with_too_much_in_it(api: FakeApi, orbit: Orbit) -> None:
    api.failure(404, "NOT_FOUND")

    done = orbit("doctor")

    assert "base URL" in done.out
    assert "forward /readyz" in done.out
    assert "issue a new one" not in done.out


@pytest.mark.parametrize("name", ["bash", "zsh", "fish"])
def test_completion_is_there_for_shells(tmp_path: Path, name: str) -> None:
    shell = Shell(tmp_path, "", "")
    shell.environ["_ORBIT_COMPLETE"] = f"source_{name}"

    assert "_ORBIT_COMPLETE" in shell.run(*ORBIT).stdout


# -- worker


WORKER_MODULE = """
import logging
from orbit_sdk import App, Config

app = App(Config(default_queue="reports"))

@app.task(name="noop")
def noop():
    logging.getLogger("mine").info("it runs")
    return {value!r}
"""


NO_ARGUMENTS = {"args": [], "kwargs": {}}


def test_worker_runs_an_app_of_a_django_project_and_drains_on_sigterm(tmp_path: Path) -> None:
    with running_node() as node:
        shell = Shell(tmp_path, node.url, "credentials.json")
        shell.write("credentials.json", json.dumps({"token": SECRET, "queues": {"reports": QUEUE}}))
        shell.write("settings.py", "INSTALLED_APPS = ['django.contrib.contenttypes', 'django.contrib.auth']")
        shell.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        # A project's models can be imported only once its apps are ready.
        shell.write("cli_worker.py", "import django.contrib.auth.models" + WORKER_MODULE.format(value=1))
        with shell.in_background(*ORBIT, "worker", "cli_worker:app", "--concurrency", "3", "--json"):
            assert node.report_of(node.submit("noop", NO_ARGUMENTS)).result == "1"

    events = [json.loads(line) for line in (tmp_path / "stdout").read_text().splitlines()]
    assert (events[0]["event"], events[0]["concurrency"], events[-1]["event"]) == ("started", 3, "stopped")
    assert [(one["handler"], one["state"]) for one in events if one["event"] == "task_ended"] == [("noop", "SUCCEEDED")]
    [logged] = map(json.loads, (tmp_path / "stderr").read_text().splitlines())
    assert (logged["level"], logged["logger"], logged["message"]) == ("INFO", "mine", "it runs")


@pytest.mark.slow
def test_worker_with_reload_runs_the_code_as_it_is_written_now(tmp_path: Path) -> None:
    with running_node() as node:
        shell = Shell(tmp_path, node.url, "credentials.json")
        shell.write("credentials.json", json.dumps({"token": SECRET, "queues": {"reports": QUEUE}}))
        shell.write("cli_worker.py", WORKER_MODULE.format(value="old"))
        with shell.in_background(*ORBIT, "worker", "cli_worker:app", "--reload"):
            assert node.report_of(node.submit("noop", NO_ARGUMENTS)).result == '"old"'
            before = fingerprint(tmp_path)
            while fingerprint(tmp_path) == before:  # file systems with coarse stamps see no change in the same tick
                shell.write("cli_worker.py", WORKER_MODULE.format(value="brand new"))
                time.sleep(0.01)
            node.wait(lambda: len(node.hellos) == 2, "the worker came back")
            assert node.report_of(node.submit("noop", NO_ARGUMENTS)).result == '"brand new"'
