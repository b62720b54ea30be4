"""Plans over HTTP."""

import json
from typing import Any
from unittest.mock import ANY

import pytest

from tasks_app import limits
from tasks_app.domain.plans.firing import fire_due
from tasks_app.instants import format_rfc3339, parse_rfc3339
from tasks_app.models import Plan, PlanVersion
from tests.support.domain.plans import come_due
from tests.support.in_turn import in_turn
from tests.tasks_app.api.callers import ABSENT, Answer, Caller
from tests.tasks_app.concurrency import together
from tests.tasks_app.factories import SECOND, Tenant, change_queue, rows_of, set_quotas

Shown = dict[str, Any]  # a plan as the API shows it


def create(caller: Caller, name: Any = "new", **members: Any) -> Answer:
    return caller.post("/v1/plans", {"name": name, "definition": caller.plan_definition(**members)})


def add_version(caller: Caller, plan: Shown, **members: Any) -> Answer:
    body = {"definition": caller.plan_definition(**members)}
    return caller.post(f"/v1/plans/{plan['plan_id']}/versions", body)


def do(caller: Caller, plan: Shown, verb: str, body: Any = None, **more: Any) -> Answer:
    return caller.post(f"/v1/plans/{plan['plan_id']}:{verb}", body, **more)


def firings(caller: Caller, plan: Shown) -> list[dict[str, Any]]:
    return caller.items(f"/v1/plans/{plan['plan_id']}/firings")


def fire(plan: Shown) -> int:
    """As if its time had come. Returns the fire time."""
    at = come_due(Plan.objects.get(plan_id=plan["plan_id"]))
    fire_due()
    return at


def audited(action: str) -> list[Any]:
    return rows_of("orbit_audit_entry", "action = %s ORDER BY audit_id", [action])


@pytest.fixture
def plan(caller: Caller) -> dict[str, Any]:
    return caller.planned()


# -- making


@pytest.mark.smoke
def test_a_plan_is_made_with_version_1_active(caller: Caller):
    answer = create(caller)
    plan = answer.expect(201).data["plan"]
    assert answer.headers["Location"] == f"/v1/plans/{plan['plan_id']}"
    first = parse_rfc3339(plan["created_at"])
    assert plan == {
        "plan_id": plan["plan_id"],
        "name": "new",
        "active_version": 1,
        "versions": 1,
        "definition": caller.plan_definition(),
        "paused": False,
        "note": None,
        "revision": "1",
        "next_fire_times": [format_rfc3339(first + n * 3600 * SECOND) for n in range(1, 6)],
        "last_fired_at": None,
        "missed": 0,
        "created_at": plan["created_at"],
    }
    assert caller.plan(plan["plan_id"]) == plan


def test_the_definition_comes_back_digit_for_digit(caller: Caller):
    numbers = '{"n":9007199254740993, "f": 1.10, "e":1e400}'
    definition = json.dumps(caller.plan_definition()).replace('{"n": 1}', numbers)
    answer = caller.post("/v1/plans", content=f'{{"name": "exact", "definition": {definition}}}').expect(201)
    address = answer.headers["Location"]
    for shown in (answer, *map(caller.get, ("/v1/plans", address, f"{address}/versions"))):
        assert definition.encode() in shown.body
    fire(answer.data["plan"])
    assert rows_of("orbit_task")[0].payload == numbers


def test_a_name_is_taken_once_in_a_namespace_byte_for_byte(caller: Caller, plan: Shown, foreign_caller: Caller):
    answer = create(caller, "nightly").expect(409, "ALREADY_EXISTS")
    assert answer.error["details"][0]["plan_id"] == plan["plan_id"]
    for name in ("Nightly", "n\u0131ghtly", "night\u0301ly", "nightly."):
        caller.planned(name)
    foreign_caller.planned()


OUT_OF_RANGE = [
    ({"misfire": "skip"}, "definition.misfire"),
    ({"overlap": "QUEUE"}, "definition.overlap"),
    ({"misfire": "CATCH_UP", "catch_up_limit": 0}, "definition.catch_up_limit"),
    ({"misfire": "CATCH_UP", "catch_up_limit": 1001}, "definition.catch_up_limit"),
    ({"misfire": "SKIP", "catch_up_limit": 0}, "definition.catch_up_limit"),
    ({"schedule": {"interval_ms": 999}}, "definition.schedule.interval_ms"),
    ({"schedule": {"cron": "* * * *", "timezone": "UTC"}}, "definition.schedule.cron"),
    ({"schedule": {"cron": "* * * * " + "1," * 100 + "1", "timezone": "UTC"}}, "definition.schedule.cron"),
    ({"schedule": {"cron": "1" * 300_000, "timezone": "UTC"}}, "definition.schedule.cron"),
    ({"schedule": {"cron": "* * * * *", "timezone": "Mars/Olympus"}}, "definition.schedule.timezone"),
    ({"schedule": {"cron": "* * * * *", "timezone": "../../etc/passwd"}}, "definition.schedule.timezone"),
    ({"schedule": {"cron": "* * * * *", "timezone": "U" * 300_000}}, "definition.schedule.timezone"),
    ({"task": {"priority": 10}}, "definition.task.priority"),
    ({"task": {"handler": ""}}, "definition.task.handler"),
    ({"task": {"delay_ms": 3650 * 86_400_000 + 1}}, "definition.task.delay_ms"),
    ({"task": {"delay_ms": 5000, "expires_in_ms": 5000}}, "definition.task.expires_in_ms"),
    ({"task": {"retry": {"mode": "SAFE", "max_attempts": 101}}}, "definition.task.retry.max_attempts"),
]
MALFORMED = [
    ({"schedule": {}}, "definition.schedule"),
    ({"schedule": {"cron": "* * * * *"}}, "definition.schedule"),
    ({"schedule": {"cron": "* * * * *", "timezone": "UTC", "interval_ms": 1000}}, "definition.schedule"),
    ({"schedule": {"interval_ms": "1000"}}, "definition.schedule.interval_ms"),
    ({"schedule": {"interval_ms": 1000.0}}, "definition.schedule.interval_ms"),
    ({"schedule": {"interval_ms": None}}, "definition.schedule.interval_ms"),
    ({"schedule": {"every": "day"}}, "definition.schedule.every"),
    ({"schedule": {"cron": "* * * *\0 *", "timezone": "UTC"}}, "definition.schedule.cron"),
    ({"schedule": "* * * * *"}, "definition.schedule"),
    ({"misfire": None}, "definition.misfire"),
    ({"overlap": 1}, "definition.overlap"),
    ({"Overlap": "SKIP"}, "definition.Overlap"),
    ({"misfire": "CATCH_UP", "catch_up_limit": "5"}, "definition.catch_up_limit"),
    ({"colour": "red"}, "definition.colour"),
    ({"task": {"available_at": "2030-01-01T00:00:00Z"}}, "definition.task.available_at"),
    ({"task": {"parent_task_id": ABSENT, "parent_fencing_token": "1"}}, "definition.task.parent_task_id"),
    ({"task": {"queue_id": "x"}}, "definition.task.queue_id"),
    ({"task": {"surprise": 1}}, "definition.task.surprise"),
]


@in_turn(("members", "field"), [*OUT_OF_RANGE, *MALFORMED])
def test_a_definition_that_breaks_a_rule_is_400_for_a_plan_and_for_a_version(
    members: dict[str, Any], field: str, caller: Caller, plan: Shown
):
    for answer in (create(caller, **members), add_version(caller, plan, **members)):
        refused = answer.expect(400, "INVALID_ARGUMENT")
        assert refused.fields[0] == field
        assert refused.error["details"][0]["reason"]
        assert len(refused.body) < 4_000, "what was sent is not sent back"
    assert caller.items("/v1/plans") == [plan]


@in_turn("name", ["", " x", "x\u200by", "x" * 129, None, 5])
def test_a_name_that_breaks_a_rule_is_400(name: Any, caller: Caller):
    assert create(caller, name).expect(400, "INVALID_ARGUMENT").fields == ["name"]


@in_turn("body", [{}, {"name": "x"}, {"name": "x", "definition": None}, {"name": "x", "definition": []}])
def test_a_plan_without_a_definition_is_400(body: dict[str, Any], caller: Caller):
    assert "definition" in caller.post("/v1/plans", body).expect(400, "INVALID_ARGUMENT").fields


def test_every_fault_of_a_definition_is_reported_at_once(caller: Caller):
    answer = create(caller, schedule={"cron": "x", "timezone": "y"}, misfire="z").expect(400)
    assert set(answer.fields) == {"definition.schedule.cron", "definition.schedule.timezone", "definition.misfire"}


def test_a_payload_over_its_limit_is_413_and_one_at_its_limit_is_taken(caller: Caller):
    create(caller, task={"payload": "x" * (limits.PAYLOAD_BYTES_MAX - 1)}).expect(413, "PAYLOAD_TOO_LARGE")
    create(caller, task={"payload": "x" * (limits.PAYLOAD_BYTES_MAX - 2)}).expect(201)


def test_priorities_are_those_of_the_policy(caller: Caller, strict_caller: Caller):
    assert create(caller, task={"priority": -1}).expect(400).fields == ["definition.task.priority"]
    plan = strict_caller.planned(task={"priority": -9})
    assert plan["definition"]["task"]["priority"] == -9


def test_the_queue_of_the_task_is_one_of_the_namespace_and_of_the_scope(
    caller: Caller, foreign_caller: Caller, tenant: Tenant
):
    foreign = create(caller, task={"queue_id": foreign_caller.tenant.queue_id}).expect(404, "NOT_FOUND")
    absent = create(caller, task={"queue_id": ABSENT}).expect(404, "NOT_FOUND")
    assert foreign.error == absent.error
    assert foreign.fields == ["definition.task.queue_id"]
    confined = Caller.of(tenant, queue_ids=[tenant.queue()])
    create(confined).expect(403, "PERMISSION_DENIED")
    assert caller.items("/v1/plans") == []


# -- versions


def test_a_version_is_made_listed_and_fires_once_it_is_activated(caller: Caller, plan: Shown):
    made = add_version(caller, plan, task={"payload": "two"}).expect(201).data["version"]
    definition = caller.plan_definition(task={"payload": "two"})
    assert made == {"version": 2, "definition": definition, "created_at": made["created_at"]}
    first, second = caller.get(f"/v1/plans/{plan['plan_id']}/versions").expect(200).data["items"]
    assert (first["version"], first["definition"], second) == (1, plan["definition"], made)
    waiting = caller.plan(plan["plan_id"])
    assert (waiting["active_version"], waiting["versions"], waiting["revision"]) == (1, 2, "2")
    assert waiting["definition"] == plan["definition"]

    active = do(caller, plan, "activate", {"version": 2, "revision": "2"}).expect(200).data["plan"]

    assert (active["active_version"], active["revision"], active["definition"]) == (2, "3", made["definition"])
    assert caller.plan(plan["plan_id"]) == active
    fire(plan)
    (firing,) = firings(caller, plan)
    assert firing["version"] == 2
    assert caller.task(firing["task_id"])["payload"] == "two"


def test_activation_is_guarded_by_the_revision(caller: Caller, plan: Shown):
    add_version(caller, plan).expect(201)
    stale = do(caller, plan, "activate", {"version": 2, "revision": "1"}).expect(409, "REVISION_CONFLICT")
    (detail,) = stale.error["details"]
    assert (detail["field"], detail["current"]) == ("revision", "2")
    assert caller.plan(plan["plan_id"])["active_version"] == 1
    for version in (0, 3, -1, 10**40):
        answer = do(caller, plan, "activate", {"version": version, "revision": "2"}).expect(404, "NOT_FOUND")
        assert answer.fields == ["version"]


@in_turn(
    ("body", "field"),
    [
        ({"version": 1}, "revision"),
        ({"revision": "1"}, "version"),
        ({"version": "1", "revision": "1"}, "version"),
        ({"version": True, "revision": "1"}, "version"),
        ({"version": 1, "revision": 1}, "revision"),
        ({"version": 1, "revision": "1", "note": "x"}, "note"),
    ],
)
def test_an_activation_that_breaks_a_rule_is_400(body: dict[str, Any], field: str, caller: Caller, plan: Shown):
    assert do(caller, plan, "activate", body).expect(400, "INVALID_ARGUMENT").fields == [field]


def test_a_version_on_a_queue_outside_the_scope_is_neither_made_shown_nor_activated(caller: Caller, tenant: Tenant):
    plan, other = caller.planned(), tenant.queue()
    add_version(caller, plan, task={"queue_id": other}).expect(201)
    confined = Caller.of(tenant, queue_ids=[tenant.queue_id])
    add_version(confined, plan, task={"queue_id": other}).expect(403, "PERMISSION_DENIED")
    do(confined, plan, "activate", {"version": 2, "revision": "2"}).expect(403, "PERMISSION_DENIED")
    shown = confined.get(f"/v1/plans/{plan['plan_id']}/versions").expect(200).data
    assert [version["version"] for version in shown["items"]] == [1]
    assert other not in json.dumps(shown)


def test_of_many_activations_with_one_revision_one_wins(caller: Caller, plan: Shown):
    for _ in range(4):
        add_version(caller, plan).expect(201)
    body = [{"version": version, "revision": "5"} for version in (2, 3, 4, 5)]
    answers = together([lambda one=one: do(Caller(caller.token), plan, "activate", one) for one in body])
    assert sorted(answer.status for answer in answers) == [200, 409, 409, 409]
    assert caller.plan(plan["plan_id"])["revision"] == "6"


def test_versions_made_at_once_have_numbers_without_gaps(caller: Caller, plan: Shown):
    body = {"definition": plan["definition"]}
    path = f"/v1/plans/{plan['plan_id']}/versions"
    answers = together([lambda: Caller(caller.token).post(path, body)] * 4)
    assert sorted(answer.expect(201).data["version"]["version"] for answer in answers) == [2, 3, 4, 5]


# -- pause and resume


def test_pause_and_resume_are_repeatable_and_keep_the_note(caller: Caller, plan: Shown):
    paused = do(caller, plan, "pause", {"note": "stock-taking"}).expect(200).data["plan"]
    assert (paused["paused"], paused["note"], paused["revision"]) == (True, "stock-taking", "2")
    assert paused["next_fire_times"] == []
    assert do(caller, plan, "pause").expect(200).data["plan"] == paused
    resumed = do(caller, plan, "resume", {}).expect(200).data["plan"]
    assert (resumed["paused"], resumed["note"], resumed["revision"]) == (False, None, "3")
    assert resumed["next_fire_times"] == plan["next_fire_times"], "an interval goes on in its own even steps"
    assert do(caller, plan, "resume").expect(200).data["plan"] == resumed


@in_turn("note", ["", "x" * 1001, None, 5, "a\0b"])
def test_a_note_that_breaks_a_rule_is_400(note: Any, caller: Caller, plan: Shown):
    for verb in ("pause", "resume"):
        assert do(caller, plan, verb, {"note": note}).expect(400, "INVALID_ARGUMENT").fields == ["note"]
    assert caller.plan(plan["plan_id"]) == plan


# -- firings


def test_a_firing_is_shown_with_its_task_and_the_task_names_the_plan(caller: Caller):
    plan = caller.planned(task={"priority": 7})
    at = fire(plan)
    (firing,) = firings(caller, plan)
    assert firing == {"fire_time": format_rfc3339(at), "version": 1, "status": "ACCEPTED", "task_id": ANY}
    task = caller.task(firing["task_id"])
    assert (task["plan_id"], task["priority"], task["payload"]) == (plan["plan_id"], 7, {"n": 1})
    assert caller.plan(plan["plan_id"])["last_fired_at"] == format_rfc3339(at)


def test_a_refused_firing_is_shown_with_what_refused_it(caller: Caller, tenant: Tenant):
    change_queue(tenant, max_unfinished=0)
    plan = caller.planned()
    at = fire(plan)
    (firing,) = firings(caller, plan)
    assert (firing["fire_time"], firing["status"], firing["version"]) == (format_rfc3339(at), "REFUSED", 1)
    assert firing["error"]["code"] == "QUEUE_FULL"
    assert firing["error"]["retry_after_ms"] == 1000
    assert "task_id" not in firing
    assert caller.plan(plan["plan_id"])["last_fired_at"] is None


def test_a_time_that_overlaps_an_unfinished_task_is_shown_as_skipped(caller: Caller):
    plan = caller.planned(overlap="SKIP")
    fire(plan)
    (fired,) = firings(caller, plan)
    blocked = {"reason": "UNFINISHED_TASK", "detail": {"task_id": fired["task_id"], "state": "READY"}}
    assert caller.plan(plan["plan_id"])["blocked"] == blocked
    fire(plan)
    skipped, first = firings(caller, plan)
    assert (skipped["status"], "task_id" in skipped, first) == ("SKIPPED", False, fired)


# -- trigger


def test_a_trigger_answers_like_a_submit(caller: Caller, plan: Shown):
    answer = do(caller, plan, "trigger", key="k").expect(201)
    task, receipt = answer.data["task"], answer.data["receipt"]
    assert answer.headers["Location"] == f"/v1/tasks/{task['task_id']}"
    assert (task["plan_id"], task["state"], receipt["deduplicated"]) == (plan["plan_id"], "READY", False)
    shown = caller.task(task["task_id"])
    assert {name: shown[name] for name in task} == task
    again = do(caller, plan, "trigger", {}, key="k").expect(200)
    assert again.data["receipt"] == {**receipt, "deduplicated": True}
    assert again.data["task"]["plan_id"] == plan["plan_id"]
    assert [one["task_id"] for one in firings(caller, plan)] == [task["task_id"]]
    do(caller, plan, "pause").expect(200)
    do(caller, plan, "trigger", key="while-paused").expect(201)
    assert len(firings(caller, plan)) == 2


def test_a_trigger_needs_one_well_formed_key(caller: Caller, plan: Shown):
    for key in (None, "", "x" * 129, "é", "a b"):
        answer = do(caller, plan, "trigger", key=key).expect(400, "INVALID_ARGUMENT")
        assert answer.fields == ["Idempotency-Key"]
    assert do(caller, plan, "trigger", {"priority": 1}, key="k").expect(400).fields == ["priority"]
    assert firings(caller, plan) == []


def test_a_key_identifies_one_plan(caller: Caller):
    first, second = caller.planned("first"), caller.planned("second")
    task_id = do(caller, first, "trigger", key="k").expect(201).data["task"]["task_id"]
    answer = do(caller, second, "trigger", key="k").expect(409, "IDEMPOTENCY_CONFLICT")
    assert answer.error["details"][0]["task_id"] == task_id
    caller.submit(key="k").expect(201)  # the keys of submits are another space


def test_a_trigger_is_refused_like_a_submit(caller: Caller, plan: Shown, tenant: Tenant):
    change_queue(tenant, max_unfinished=0)
    answer = do(caller, plan, "trigger", key="k").expect(429, "QUEUE_FULL")
    assert (answer.error["retry_after_ms"], answer.headers["Retry-After"]) == (1000, "1")
    change_queue(tenant, max_unfinished=None)
    set_quotas(tenant, max_unfinished=0)
    do(caller, plan, "trigger", key="k").expect(429, "APPLICATION_FULL")
    assert firings(caller, plan) == []


# -- pages


def test_lists_are_walked_in_pages_with_cursors_of_their_own(caller: Caller):
    made = [caller.planned(f"p{n}") for n in range(5)]
    for _ in range(4):
        add_version(caller, made[0]).expect(201)
    keys = [f"k{n}" for n in range(5)]
    tasks = [do(caller, made[0], "trigger", key=key).expect(201).data["task"]["task_id"] for key in keys]
    base = f"/v1/plans/{made[0]['plan_id']}"
    walked = {
        path: list(caller.pages(f"{path}?limit=2")) for path in ("/v1/plans", f"{base}/versions", f"{base}/firings")
    }
    assert all([len(page["items"]) for page in pages] == [2, 2, 1] for pages in walked.values())
    plans, versions, fired = ([item for page in pages for item in page["items"]] for pages in walked.values())
    assert [plan["plan_id"] for plan in plans] == [plan["plan_id"] for plan in made]
    assert [version["version"] for version in versions] == [1, 2, 3, 4, 5]
    assert [firing["task_id"] for firing in fired] == tasks[::-1]
    # A cursor belongs to its list, and to its plan.
    others = ["/v1/queues", f"/v1/plans/{made[1]['plan_id']}/versions", f"/v1/plans/{made[1]['plan_id']}/firings"]
    for path, pages in walked.items():
        cursor = pages[0]["next_cursor"]
        for other in {*walked, *others} - {path}:
            assert caller.get(f"{other}?cursor={cursor}").expect(400, "INVALID_ARGUMENT").fields == ["cursor"]


@in_turn("query", ["limit=0", "limit=201", "limit=x", "limit=1&limit=2", "cursor=x", "paused=true"])
def test_a_query_that_breaks_a_rule_is_400(query: str, caller: Caller, plan: Shown):
    base = f"/v1/plans/{plan['plan_id']}"
    for path in ("/v1/plans", f"{base}/versions", f"{base}/firings"):
        assert caller.get(f"{path}?{query}").expect(400, "INVALID_ARGUMENT").fields == [query.split("=")[0]]


def test_a_page_of_large_definitions_ends_early_and_continues(caller: Caller):
    ids = [caller.planned(f"p{n}", task={"payload": "x" * 250_000})["plan_id"] for n in range(10)]
    page = caller.get("/v1/plans?limit=200").expect(200)
    assert len(page.body) < 2_500_000
    assert 1 <= len(page.data["items"]) < 10
    rest = caller.get(f"/v1/plans?limit=200&cursor={page.data['next_cursor']}").expect(200).data
    assert [plan["plan_id"] for plan in [*page.data["items"], *rest["items"]]] == ids
    assert rest["next_cursor"] is None


def test_what_a_credential_may_not_see_does_not_make_its_page_a_long_one(
    caller: Caller, tenant: Tenant, monkeypatch: pytest.MonkeyPatch
):
    other = tenant.queue()
    for n in range(5):
        caller.planned(f"p{n}")
    visible = caller.planned("visible", task={"queue_id": other})
    confined = Caller.of(tenant, queue_ids=[other])
    monkeypatch.setattr(limits, "PLAN_PAGE_ROWS_MAX", 4)
    assert [page["items"] for page in confined.pages("/v1/plans?limit=50")] == [[], [visible]]


def test_a_plan_whose_zone_this_node_does_not_know_is_shown_paused_and_triggered(caller: Caller, tenant: Tenant):
    """Made on a node with newer zone files. Only what needs its times is refused."""
    plan = caller.planned(schedule={"cron": "0 0 * * *", "timezone": "Europe/Berlin"})
    unknown = json.dumps(plan["definition"]).replace("Europe/Berlin", "Europe/Atlantis")
    PlanVersion.objects.update(definition=unknown)
    sound = caller.planned("sound")
    add_version(caller, plan).expect(201)
    first, second = caller.get("/v1/plans").expect(200).data["items"]
    assert (first["next_fire_times"], second) == (plan["next_fire_times"][:1], sound)
    fire(plan)
    assert firings(caller, plan) == []
    do(caller, plan, "trigger", key="k").expect(201)
    do(caller, plan, "pause").expect(200)
    refused = do(caller, plan, "resume").expect(409, "FAILED_PRECONDITION")
    assert refused.fields == ["definition.schedule"]
    do(caller, plan, "activate", {"version": 2, "revision": "3"}).expect(200)
    assert do(caller, plan, "resume").expect(200).data["plan"]["paused"] is False


# -- tenancy and audit


def test_every_change_leaves_an_audit_entry_of_the_credential(caller: Caller, plan: Shown, tenant: Tenant):
    add_version(caller, plan).expect(201)
    do(caller, plan, "activate", {"version": 2, "revision": "2"}).expect(200)
    do(caller, plan, "pause", {"note": "why"}).expect(200)
    answer = do(caller, plan, "resume").expect(200)
    do(caller, plan, "trigger", key="k").expect(201)
    for revision, verb in enumerate(("create", "version", "activate", "pause", "resume"), 1):
        (entry,) = audited(f"plan.{verb}")
        assert (entry.object_type, entry.object_id) == ("plan", plan["plan_id"])
        assert (entry.revision_before, entry.revision_after) == (revision - 1 or None, revision)
        assert (entry.actor_kind, entry.actor) == ("CREDENTIAL", tenant.principal.credential_id)
    assert audited("plan.pause")[0].reason == "why"
    assert audited("plan.resume")[0].request_id == answer.json["request_id"]
    assert len(audited("plan.trigger")) == 1
