"""The CLI reads files and arguments as people save and type them, or says what is wrong."""

import io
import json
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk.cli.commands.plans import step_warnings
from tests.sdk.cli.conftest import Orbit, write
from tests.sdk.fake_api import NOW, OTHER, QUEUE, TASK, FakeApi, accepted_object, batch_item, batch_object, plan_object

A_TASK = {"queue": "reports", "handler": "h", "payload": "订单\u2028é"}
A_PLAN = {"schedule": {"cron": "0 9 * * *", "timezone": "UTC"}, "misfire": "SKIP", "overlap": "SKIP", "task": A_TASK}
SUBMIT, BATCH, PLAN = "submit --key k -f in.json", "batch -f in.json", "plan create p -f in.json"


def item_line(key: Any) -> str:
    return json.dumps({"idempotency_key": key, "task": A_TASK}, ensure_ascii=False)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_files_and_input_are_read(
    api: FakeApi, orbit: Orbit, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    data = json.dumps(A_TASK, ensure_ascii=False, indent="\t").replace("\n", "\r\n").encode(encoding)
    Path("in.json").write_bytes(data)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
    api.success(accepted_object(), 201)
    api.success(accepted_object(), 201)

    assert (orbit(SUBMIT).code, orbit("submit --key k -f -").code) == (0, 0)
    assert [seen.json["payload"] for seen in api.seen] == [A_TASK["payload"]] * 2


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (f"{item_line('a')}\n{item_line('b')}\n", ["a", "b"]),
        (f"\ufeff{item_line('a')}\r\n\r\n\ufeff{item_line(7)}", ["a", "7"]),
        (item_line("a"), ["a"]),
        (json.dumps({"idempotency_key": "a", "task": A_TASK}, indent=2), ["a"]),
        (f"[\n{item_line('a')},\n{item_line('b')}\n]", ["a", "b"]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_a_batch_may_be_json_lines(api: FakeApi, orbit: Orbit, text: str, keys: list[str], encoding: str) -> None:
    Path("in.json").write_bytes(text.encode(encoding))
    api.success(batch_object([batch_item(index) for index in range(len(keys))]))

    assert orbit(BATCH).code == 0
    sent = [(item["idempotency_key"], item["task"]["payload"]) for item in api.seen[0].json["items"]]
    assert sent == [(key, A_TASK["payload"]) for key in keys]


@pytest.mark.parametrize(
    ("line", "content", "complaint"),
    [
        ("submit -f in.json", item_line(None), "idempotency_key must be a string"),
        ("submit -f in.json", item_line(True), "idempotency_key must be a string"),
        ("submit -f in.json", item_line(["a"]), "idempotency_key must be a string"),
        ("submit -f in.json", item_line(1.5), "idempotency_key must be a string"),
        (BATCH, f"[{item_line(None)}]", "items[0].idempotency_key must be a string"),
        (BATCH, f"{item_line('a')}\n\n{item_line(None)}", "line 3: idempotency_key must be a string"),
        (BATCH, f"{item_line('a')}\n{{oops}}", "(line 2, column 2)"),
        (BATCH, " \r\n", "is empty"),
        (SUBMIT, "", "is empty"),
        (SUBMIT, "```json\n{}\n```", "Markdown code fence"),
        (SUBMIT, "// nightly\n{}", "(line 1, column 1): JSON has no comments"),
        (SUBMIT, '{"a": 1, /* b */}', "JSON has no comments"),
        (SUBMIT, '{"a": 1,\n}', "no comma before a closing bracket"),
        (SUBMIT, "{'a': 1}", "straight double quotes"),
        (SUBMIT, '{"a": "x\ty"}', r"as \t"),
        (SUBMIT, r'{"a": "C:\data"}', r"as \\"),
        (SUBMIT, '{"a": NaN}', "NaN is not a JSON value"),
        (SUBMIT, '{"a": 1, "a": 2}', '"a" occurs twice'),
        (SUBMIT, '{\n"a": "订单"}'.encode("gbk"), "save it as UTF-8"),
        (SUBMIT, "{}".encode("utf-16")[:-1], "save it as UTF-8"),
        (BATCH, item_line("a").replace("\u2028", "").encode("gbk"), "save it as UTF-8"),
        (SUBMIT, b'{"a": "\xed\xa0\x80"}', "surrogates not allowed"),
        (SUBMIT, {**A_TASK, "priority": "5"}, "task.priority must be an integer"),
        (SUBMIT, {**A_TASK, "available_at": "2026-12-27T08:30:00"}, "time zone: write 2026-12-27T08:30:00Z"),
        (SUBMIT, {**A_TASK, "available_at": "2026-12-27 08:30"}, "missing the time zone"),
        (SUBMIT, {**A_TASK, "available_at": "2026-12-27"}, "time zone: write 2026-12-27T00:00:00Z"),
        (SUBMIT, {**A_TASK, "available_at": "01/02/2026 08:30Z"}, "such as 2026-"),
        (SUBMIT, {**A_TASK, "available_at": "2026-12-27 08:30 CST"}, "such as 2026-"),
        (SUBMIT, {**A_TASK, "available_at": "2026-12-27T08:30:00+25:00"}, "is not a valid time"),
        (SUBMIT, {**A_TASK, "available_at": "2026/1/2 8:30 UTC"}, "such as 2026-"),
        (SUBMIT, {**A_TASK, "available_at": "0001-01-01T00:00:00+01:00"}, "is not a valid time"),
        (PLAN, {**A_PLAN, "task": {**A_TASK, "queue": ["reports"]}}, "task.queue must be a string"),
        (PLAN, {**A_PLAN, "task": {**A_TASK, "queue": 5}}, "task.queue must be a string"),
        (PLAN, {**A_PLAN, "task": {**A_TASK, "queue_id": OTHER}}, "exactly one of"),
        ("--timeout nan status", "", "Invalid value for '--timeout'"),
        ("--timeout inf status", "", "number of seconds"),
        ("status --every nan", "", "Invalid value for '--every'"),
        (f"{SUBMIT} --wait nan", A_TASK, "Invalid value for '--wait'"),
        ("task list --handler caf\udce9", "", "argument 4 is not valid UTF-8"),
        ("worker ./shop.py", "", "is not a module name"),
        ("worker shop.py:app", "", "leave out .py"),
        ("worker :app", "", "is not a module name"),
    ],
)
def test_bad_input_is_explained_and_not_sent(
    api: FakeApi, orbit: Orbit, line: str, content: Any, complaint: str
) -> None:
    text = json.dumps(content) if isinstance(content, dict) else content
    Path("in.json").write_bytes(text if isinstance(text, bytes) else text.encode())

    done = orbit(line)

    assert (done.code, api.seen) == (2, [])
    assert complaint in done.err


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("2026-12-27 08:30:00+08:00", "2026-12-27T00:30:00Z"),
        ("2026-12-27T08:30Z", "2026-12-27T08:30:00Z"),
        ("2026-12-27 08:30:00 -0530", "2026-12-27T14:00:00Z"),
        ("2026-12-27 08:30:00+01", "2026-12-27T07:30:00Z"),
        ("2026-12-27T08:30:00.1234567Z", "2026-12-27T08:30:00.123456Z"),
    ],
)
def test_unambiguous_times_are_read(api: FakeApi, orbit: Orbit, written: str, sent: str) -> None:
    write("in.json", {**A_TASK, "available_at": written})
    api.success(accepted_object(), 201)

    assert orbit(SUBMIT).code == 0
    assert api.seen[0].json["available_at"] == sent


def test_choices_in_files_ignore_case(api: FakeApi, orbit: Orbit) -> None:
    task = {**A_TASK, "retry": {"mode": "safe"}, "payload": {"mode": "safe"}}
    write("task.json", task)
    write("in.json", {**A_PLAN, "misfire": "fire_once", "overlap": "Skip", "task": task})
    api.success(accepted_object(), 201)
    api.success({"plan": plan_object(name="p")}, 201)

    assert (orbit("submit --key k -f task.json").code, orbit(PLAN).code) == (0, 0)
    submitted, plan = api.seen[0].json, api.seen[1].json["definition"]
    assert (plan["misfire"], plan["overlap"], plan["task"]["queue_id"]) == ("FIRE_ONCE", "SKIP", QUEUE)
    assert submitted["retry"] == plan["task"]["retry"] == {"mode": "SAFE"}
    assert submitted["payload"] == plan["task"]["payload"] == {"mode": "safe"}


def test_choices_and_ids_in_arguments_ignore_case(api: FakeApi, orbit: Orbit) -> None:
    api.page()
    api.task()
    api.task(task_id="ab" * 16)

    assert orbit("task list --state failed").code == 0
    assert orbit(f"task reconcile {TASK} --decision Retry --reason r --revision 1").code == 0
    assert orbit(f"task show '{'AB' * 16}\r'").code == 0
    assert ("state", "FAILED") in api.seen[0].query
    assert api.seen[1].json["decision"] == "RETRY"


def test_a_misleading_cron_step_is_accepted_with_a_warning(api: FakeApi, orbit: Orbit) -> None:
    write("in.json", {**A_PLAN, "schedule": {"cron": "*/90 * * * *", "timezone": "UTC"}})
    api.success({"plan": plan_object(name="p")}, 201)
    api.success({"version": {"version": 2, "definition": {}, "created_at": NOW}}, 201)

    created, added = orbit(PLAN), orbit(f"--json plan add-version {OTHER} -f in.json")

    assert (created.code, added.code) == (0, 0)
    assert created.err.startswith("orbit: warning: */90 in the minute field fires hourly")
    assert "fires hourly" in json.loads(added.err)["warning"]["message"]
    assert json.loads(added.out)["version"]["version"] == 2


@pytest.mark.parametrize(
    ("expression", "effect"),
    [
        ("*/45 * * * *", "matches 0, 45 and starts again every hour"),
        ("0-59/25\t* * * *", "matches 0, 25, 50 "),
        ("0 */36 * * *", "fires daily, at hour 0 only"),
        ("0 0 */14 * *", "matches 1, 15, 29 and starts again every month"),
        ("0 0 1 */5 *", "matches 1, 6, 11 "),
        ("0 0 * * */14", "fires weekly"),
    ],
)
def test_the_warning_says_when_the_step_fires(expression: str, effect: str) -> None:
    [warning] = step_warnings(expression)

    assert effect in warning


@pytest.mark.parametrize(
    "expression", ["*/15 */6 */1 */3 *", "5/20 9-17/5 * * MON-FRI", "*/60 * * * */7", "@daily", ""]
)
def test_regular_schedules_get_no_warning(expression: str) -> None:
    assert step_warnings(expression) == []


def test_doctor_works_with_a_crlf_env_file(api: FakeApi, orbit: Orbit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORBIT_URL", f"{api.url}\r")
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", "credentials.json\r")
    api.success({"status": "ok"})
    api.page()
    api.failure(426, "INVALID_ARGUMENT")

    assert orbit("doctor").code == 0
