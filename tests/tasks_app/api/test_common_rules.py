"""What all operations of the API share: credentials, envelope, order of refusals, tenants.

Each rule is tried on every operation. The many ways to break it are tried on one, since `Endpoint` reads them for all.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest
from django.db import OperationalError
from django.urls import resolve

from tasks_app.api.description.openapi import operation_of
from tasks_app.api.endpoints import Endpoint, failures
from tasks_app.api.responses.envelope import STATUS
from tasks_app.domain.queries import reads
from tasks_app.domain.tenants import credentials
from tasks_app.errors import OrbitError
from tasks_app.limits import BATCH_BODY_BYTES_MAX, BODY_BYTES_MAX
from tasks_app.models import Credential
from tasks_app.states import Action
from tests.support.in_turn import in_turn
from tests.tasks_app import factories
from tests.tasks_app.api.callers import ABSENT, Answer, Caller
from tests.tasks_app.api.routes import METHODS, endpoints, operations
from tests.tasks_app.factories import Tenant, make_tenant

NOTHING = {"task": ABSENT, "queue": ABSENT, "plan": ABSENT}


@dataclass(frozen=True)
class Case:
    """One operation with a request that is valid as it stands. `{task}`, `{queue}` and `{plan}` in the path are ids."""

    method: str
    path: str
    action: Action
    success: int
    body: Callable[[Caller], Any] | dict[str, Any] | None = None
    key: str | None = None
    further_actions: tuple[Action, ...] = ()

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    def call(self, caller: Caller, ids: dict[str, str] = NOTHING, **more: Any) -> Answer:
        body = self.body(caller) if callable(self.body) else self.body
        return caller.call(
            self.method, self.path.format(**ids), None if "content" in more else body, **{"key": self.key, **more}
        )


def batch(caller: Caller) -> dict[str, Any]:
    return {"items": [{"idempotency_key": "b", "task": caller.task_body()}]}


def selection(caller: Caller) -> dict[str, Any]:
    return {"queue_id": caller.tenant.queue_id, "limit": 500}


LOOKED = {"revision": "1", "reason": "looked"}
DECIDED = {"tasks": [{"task_id": ABSENT, "revision": "1"}], "decision": "RETRY", "reason": "looked"}
CASES = [
    SUBMIT := Case("POST", "/v1/tasks", Action.TASKS_SUBMIT, 201, Caller.task_body, key="k"),
    Case("POST", "/v1/tasks:batch", Action.TASKS_SUBMIT, 200, batch),
    Case("GET", "/v1/tasks", Action.TASKS_READ, 200),
    *(Case("GET", "/v1/tasks/{task}" + part, Action.TASKS_READ, 200) for part in ("", "/events", "/steps", "/logs")),
    Case("GET", "/v1/tasks/{task}/attempts", Action.TASKS_READ, 200),
    Case("GET", "/v1/tasks/{task}/child-counts", Action.TASKS_READ, 200),
    Case("POST", "/v1/tasks/{task}:cancel-tree", Action.TASKS_CANCEL, 200, {"reason": "withdrawn"}),
    Case("POST", "/v1/tasks/{task}:signal", Action.TASKS_SIGNAL, 200, {"name": "approved"}, key="k"),
    CANCEL := Case("POST", "/v1/tasks/{task}:cancel", Action.TASKS_CANCEL, 200, {"revision": "1"}),
    Case("POST", "/v1/tasks:cancel", Action.TASKS_CANCEL, 200, {"all": True}, further_actions=(Action.TASKS_READ,)),
    Case("POST", "/v1/tasks/{task}:reconcile", Action.TASKS_RECONCILE, 409, {**LOOKED, "decision": "RETRY"}),
    Case("POST", "/v1/tasks:reconcile", Action.TASKS_RECONCILE, 200, DECIDED),
    Case("POST", "/v1/tasks:due", Action.WORKERS_CONSUME, 200, {"worker_name": "w", "queue_ids": [], "handlers": []}),
    Case("POST", "/v1/tasks:advance", Action.WORKERS_CONSUME, 200, {"queue_ids": [], "handler": "h"}),
    Case("GET", "/v1/unknown-tasks", Action.TASKS_READ, 200),
    Case("GET", "/v1/halted-sequences", Action.TASKS_READ, 200),
    Case("GET", "/v1/ready-handlers", Action.TASKS_READ, 200),
    Case("POST", "/v1/tasks/{task}:replay", Action.TASKS_REPLAY, 409, {}, key="k"),
    Case("POST", "/v1/tasks:replay", Action.TASKS_REPLAY, 200, selection, key="k"),
    Case("POST", "/v1/tasks/{task}:dismiss", Action.TASKS_REPLAY, 409, LOOKED),
    Case("POST", "/v1/tasks/{task}:run-now", Action.TASKS_REPLAY, 200, {"revision": "1"}),
    Case("POST", "/v1/tasks:run-now", Action.TASKS_REPLAY, 200, {}, further_actions=(Action.TASKS_READ,)),
    Case("GET", "/v1/events", Action.TASKS_READ, 200),
    Case("GET", "/v1/recovery", Action.TASKS_READ, 200),
    *(
        Case("POST", path, Action.TASKS_READ, 200, body, further_actions=(Action.WORKERS_CONSUME,))
        for path, body in {
            "/v1/endings:watch": {"kind": "SETTLEMENT", "handlers": ["键"]},
            "/v1/endings:confirm": {"ending_ids": [ABSENT]},
            "/v1/failures:watch": {"handlers": ["键"]},
            "/v1/failures:confirm": {"task_ids": [ABSENT]},
        }.items()
    ),
    Case("POST", "/v1/outbox:deliver", Action.TASKS_SUBMIT, 200, {"outbox": ABSENT, "sent_at": 0, "rows": [{}]}),
    Case("GET", "/v1/outbox:shared-tasks?tag=t", Action.TASKS_READ, 200),
    Case("POST", "/v1/outbox:release", Action.TASKS_SUBMIT, 200, {"keys": ["k", "键"]}),
    Case("POST", "/v1/alerts:claim", Action.TASKS_READ, 200, further_actions=(Action.WORKERS_CONSUME,)),
    Case("POST", f"/v1/alerts/{ABSENT}:confirm", Action.TASKS_READ, 200, further_actions=(Action.WORKERS_CONSUME,)),
    Case("POST", "/v1/queues", Action.QUEUES_MANAGE, 201, {"name": "another"}),
    *(Case("GET", "/v1/queues" + part, Action.QUEUES_READ, 200) for part in ("", "/{queue}", "/{queue}/stats")),
    Case("GET", "/v1/queues/{queue}/keys", Action.QUEUES_READ, 200),
    Case("POST", "/v1/queues/{queue}/keys", Action.QUEUES_MANAGE, 200, {"key": "customer:42", "weight": 3}),
    Case("PATCH", "/v1/queues/{queue}/keys", Action.QUEUES_MANAGE, 200, {"key": "customer:42", "weight": 2}),
    Case("PATCH", "/v1/queues/{queue}", Action.QUEUES_MANAGE, 200, {"revision": "1", "max_running": 3}),
    Case("POST", "/v1/queues/{queue}:pause", Action.QUEUES_MANAGE, 200),
    Case("POST", "/v1/queues/{queue}:resume", Action.QUEUES_MANAGE, 200),
    Case("POST", "/v1/queues/{queue}:lift-hold", Action.QUEUES_MANAGE, 200),
    Case("DELETE", "/v1/queues/{queue}", Action.QUEUES_MANAGE, 409),
    Case("POST", "/v1/plans", Action.PLANS_MANAGE, 201, lambda c: {"name": "new", "definition": c.plan_definition()}),
    Case("POST", "/v1/plans:sync", Action.PLANS_MANAGE, 200, {"source": "shop", "worker_id": "a" * 32, "plans": []}),
    Case("POST", "/v1/plans:set", Action.PLANS_MANAGE, 200, lambda c: {"name": "a", "definition": c.plan_definition()}),
    Case("POST", "/v1/plans:delete", Action.PLANS_MANAGE, 200, {"name": "a"}),
    Case("GET", "/v1/plans", Action.PLANS_READ, 200),
    *(Case("GET", "/v1/plans/{plan}" + part, Action.PLANS_READ, 200) for part in ("", "/versions", "/firings")),
    Case("POST", "/v1/plans/{plan}/versions", Action.PLANS_MANAGE, 201, lambda c: {"definition": c.plan_definition()}),
    Case("POST", "/v1/plans/{plan}:activate", Action.PLANS_MANAGE, 200, {"version": 1, "revision": "1"}),
    Case("POST", "/v1/plans/{plan}:pause", Action.PLANS_MANAGE, 200),
    Case("POST", "/v1/plans/{plan}:resume", Action.PLANS_MANAGE, 200),
    Case("POST", "/v1/plans/{plan}:trigger", Action.PLANS_MANAGE, 201, key="k"),
    Case("DELETE", "/v1/plans/{plan}", Action.PLANS_MANAGE, 200),
]
WITH_A_BODY = [case for case in CASES if case.method in ("POST", "PATCH")]
# What is refused changes nothing, so that all operations can be asked of the same rows.
every_operation = in_turn("case", CASES)
with_an_object = in_turn("case", [case for case in CASES if "{" in case.path])
with_a_body = in_turn("case", WITH_A_BODY)
accepted_and_refused = in_turn("case", [SUBMIT, CANCEL])  # for what the middleware does, whatever the view
without_a_body = in_turn("case", [case for case in CASES if case.method == "GET"])


def test_every_view_of_the_api_is_an_endpoint_and_every_method_of_it_is_declared():
    for route, view in endpoints():
        assert issubclass(view, Endpoint), f"{route} is not an Endpoint: nothing would be asked of its callers"
        methods = [name for name in METHODS if callable(getattr(view, name, None))]
        undeclared = [name for name in methods if operation_of(view, name) is None]
        assert not undeclared, f"{route} has methods without a declaration: {undeclared}"


def test_every_operation_of_this_app_is_in_the_table_with_its_action():
    table = {(case.method, resolve(case.path.format(**NOTHING).partition("?")[0]).route, case.action) for case in CASES}
    assert table == operations("tasks_app")


# -- credentials


@pytest.fixture
def things(caller: Caller) -> dict[str, str]:
    return things_of(caller)


def things_of(caller: Caller) -> dict[str, str]:
    """One of each that a path names."""
    return {
        "task": factories.submit(caller.tenant),
        "queue": caller.tenant.queue_id,
        "plan": caller.planned()["plan_id"],
    }


@pytest.mark.slow
@every_operation
def test_the_right_action_alone_is_enough_and_the_answer_is_an_envelope(case: Case, database: None):
    tenant = make_tenant()
    things = things_of(Caller(tenant.token, tenant)) if "{" in case.path else NOTHING
    answer = case.call(Caller.of(tenant, actions=[case.action, *case.further_actions]), things).expect(case.success)
    assert set(answer.json) == {"request_id", "data" if answer.status < 400 else "error"}
    assert re.fullmatch("[0-9a-f]{32}", answer.json["request_id"])
    assert answer.headers["X-Request-Id"] == answer.json["request_id"]
    assert answer.headers["Content-Type"] == "application/json"


def all_but(action: Action, tenant: Tenant) -> Caller:
    return Caller.of(tenant, actions=[other for other in Action if other is not action])


@every_operation
def test_all_other_actions_together_are_not_enough(case: Case, tenant: Tenant, things: dict[str, str]):
    caller = all_but(case.action, tenant)
    with factories.nothing_changes():
        assert case.call(caller, things).expect(403, "PERMISSION_DENIED").error["details"][0]["action"] == case.action


def stranger(tenant: Tenant, token: str | None = None) -> Caller:
    """Nobody that Orbit knows; what failed before is forgotten, or the next failure would be answered with 429."""
    failures.cache_clear()
    return Caller(token, tenant)


@every_operation
def test_no_credential_is_401_with_a_challenge_that_names_no_error(case: Case, tenant: Tenant, things: dict[str, str]):
    answer = case.call(stranger(tenant), things).expect(401, "UNAUTHENTICATED")
    assert answer.headers["WWW-Authenticate"] == "Bearer"


@in_turn("header", ["Bearer orbit_wrong", "Bearer ", "Bearer", "Basic dXNlcjpwYXNz", "x", "Bearer a b", "Bearer é", ""])
def test_a_wrong_credential_is_401_with_a_challenge(header: str, tenant: Tenant):
    answer = SUBMIT.call(stranger(tenant), HTTP_AUTHORIZATION=header)
    assert answer.expect(401, "UNAUTHENTICATED").headers["WWW-Authenticate"] == 'Bearer error="invalid_token"'


@pytest.fixture
def refused(database: None) -> list[Tenant]:
    """One whose credential was revoked, one whose credential has expired, one whose token was never issued."""
    revoked, expired = make_tenant(), make_tenant()
    factories.revoke(revoked)
    Credential.objects.filter(pk=expired.credential_id).update(created_at=1, expires_at=2)
    return [revoked, expired, replace(expired, token="orbit_" + "x" * 43)]


@every_operation
def test_a_revoked_or_expired_credential_is_like_one_that_never_was(case: Case, refused: list[Tenant]):
    answers = [case.call(stranger(tenant, tenant.token)).expect(401, "UNAUTHENTICATED") for tenant in refused]
    assert answers[0].error == answers[1].error == answers[2].error


@pytest.mark.parametrize("members", [{}, {"handler": 5}], ids=["sound", "malformed"])
def test_a_credential_that_just_submitted_is_401_at_once_when_it_is_revoked(caller: Caller, members: dict[str, Any]):
    caller.submit(key="before").expect(201)
    factories.revoke(caller.tenant)
    for _ in range(2):
        answer = caller.submit(key="after", **members).expect(401, "UNAUTHENTICATED")
        assert answer.headers["WWW-Authenticate"] == 'Bearer error="invalid_token"'


def test_a_credential_that_ends_during_its_request_is_401_with_a_challenge(caller: Caller, tenant: Tenant, monkeypatch):
    factories.revoke(tenant)
    monkeypatch.setattr(credentials, "authenticate", lambda token: tenant.principal)  # as it was a moment ago
    answer = caller.post("/v1/queues", {"name": "late"}).expect(401, "UNAUTHENTICATED")
    assert answer.headers["WWW-Authenticate"] == 'Bearer error="invalid_token"'


def test_the_scheme_of_the_credential_is_read_in_any_case_and_a_second_header_is_refused(caller: Caller):
    plain = Caller(None, caller.tenant)
    for scheme in ("bearer", "BEARER", "Bearer  "):
        plain.get("/v1/queues", HTTP_AUTHORIZATION=f"{scheme} {caller.token}").expect(200)
    repeated = {"orbit.repeated_headers": frozenset({"authorization"})}
    plain.get("/v1/queues", HTTP_AUTHORIZATION=f"Bearer {caller.token}", **repeated).expect(401)


def test_past_20_failures_a_minute_failing_requests_get_429_and_a_valid_credential_is_never_blocked(caller: Caller):
    wrong = Caller("orbit_wrong", caller.tenant)
    assert [wrong.get("/v1/queues").status for _ in range(20)] == [401] * 20
    answer = wrong.get("/v1/queues").expect(429, "RATE_LIMITED")
    assert answer.error["retry_after_ms"] > 0
    assert int(answer.headers["Retry-After"]) >= 1
    caller.get("/v1/queues").expect(200)
    wrong.get("/v1/queues").expect(429)
    wrong.get("/v1/queues", REMOTE_ADDR="192.0.2.7").expect(401)


# -- tenancy


@pytest.fixture
def their_things(foreign_caller: Caller) -> dict[str, str]:
    return things_of(foreign_caller)


@with_an_object
def test_an_object_of_another_namespace_does_not_exist(case: Case, caller: Caller, their_things: dict[str, str]):
    foreign = case.call(caller, their_things).expect(404, "NOT_FOUND")
    absent = case.call(caller).expect(404, "NOT_FOUND")
    assert foreign.error == absent.error
    assert {**foreign.headers, "X-Request-Id": ""} == {**absent.headers, "X-Request-Id": ""}


@with_an_object
def test_an_object_in_a_queue_outside_the_scope_is_403_by_id(case: Case, tenant: Tenant, things: dict[str, str]):
    case.call(Caller.of(tenant, queue_ids=[tenant.queue()]), things).expect(403, "PERMISSION_DENIED")


def test_what_is_outside_the_scope_is_left_out_of_lists_and_feeds(tenant: Tenant, task_id: str):
    other = tenant.queue()
    visible = factories.submit(tenant, queue_id=other)
    caller = Caller.of(tenant, queue_ids=[other])
    assert [item["task_id"] for item in caller.items("/v1/tasks")] == [visible]
    assert [item["queue_id"] for item in caller.items("/v1/queues")] == [other]
    assert {item["task_id"] for item in caller.items("/v1/events")} == {visible}
    assert {item["task_id"] for item in Caller.of(tenant).items("/v1/tasks")} == {task_id, visible}


def test_lists_show_nothing_of_another_namespace(caller: Caller, foreign_caller: Caller, their_things: dict[str, str]):
    for path in ("/v1/tasks", "/v1/queues", "/v1/events", "/v1/plans"):
        assert their_things["queue"] not in json.dumps(caller.get(path).data)
        assert foreign_caller.get(path).data["items"]


@with_an_object
def test_a_malformed_id_in_a_path_is_400(case: Case, caller: Caller):
    for malformed in ("x", "0" * 31, "0" * 33, "A" * 32, "g" * 32, "0" * 31 + "%00") if case is CANCEL else ("%01",):
        case.call(caller, dict.fromkeys(NOTHING, malformed)).expect(400, "INVALID_ARGUMENT")


# -- order of refusals


@with_a_body
def test_of_the_rules_that_a_request_breaks_the_first_is_reported(case: Case, caller: Caller, tenant: Tenant):
    """Each request breaks one rule and all that are checked after it."""
    limit = BATCH_BODY_BYTES_MAX if case.path.endswith((":batch", ":deliver")) else BODY_BYTES_MAX
    malformed = dict.fromkeys(NOTHING, "x")

    def send(sender: Caller, length: int, case: Case = case) -> Answer:
        return case.call(sender, malformed, content="{" * length, content_type="text/plain")

    send(stranger(tenant), 1, replace(case, method="PUT")).expect(405, "METHOD_NOT_ALLOWED")
    send(stranger(tenant), limit + 1).expect(413, "PAYLOAD_TOO_LARGE")
    send(stranger(tenant), limit).expect(401, "UNAUTHENTICATED")
    send(all_but(case.action, tenant), 1).expect(403, "PERMISSION_DENIED")
    assert send(caller, 1).expect(415, "UNSUPPORTED_MEDIA_TYPE").headers["Accept"] == "application/json"
    case.call(caller, content='{"unknown": 1}').expect(400, "INVALID_ARGUMENT")  # not 404


@in_turn(
    ("method", "path", "body"),
    [
        ("PATCH", "/v1/queues/{absent}", {"revision": "1", "max_running": -1}),
        ("POST", "/v1/queues/{absent}:pause", {"reason": "x" * 1001}),
        ("POST", "/v1/tasks/{absent}:cancel", {"revision": "1", "reason": "x" * 1001}),
        ("POST", "/v1/tasks/{absent}:dismiss", {"revision": "1", "reason": ""}),
        ("POST", "/v1/plans/{absent}/versions", {"definition": {"misfire": "NEVER"}}),
    ],
)
def test_what_is_out_of_range_comes_before_the_object(method: str, path: str, body: dict[str, Any], caller: Caller):
    if "definition" in body:
        body = {"definition": {**caller.plan_definition(), **body["definition"]}}
    caller.call(method, path.format(absent=ABSENT), body).expect(400, "INVALID_ARGUMENT")


def test_an_idempotency_conflict_is_checked_last(caller: Caller, tenant: Tenant):
    """Each kind of request that has a key: 400, then 404, then the conflict."""
    task, queue_id = factories.submit(tenant), tenant.queue_id
    caller.post(f"/v1/tasks/{task}:cancel", {"revision": "1"}).expect(200)
    another = factories.submit(tenant)
    caller.submit(key="k").expect(201)
    caller.post(f"/v1/tasks/{task}:replay", {}, key="k").expect(201)
    caller.post("/v1/tasks:replay", {"queue_id": queue_id, "limit": 1}, key="k").expect(200)
    for path, wrong, missing, other in (
        ("/v1/tasks", caller.task_body(priority=10), caller.task_body(queue_id=ABSENT), caller.task_body(payload=2)),
        (f"/v1/tasks/{another}:replay", {"priority": 10}, None, {}),
        (f"/v1/tasks/{ABSENT}:replay", None, {}, None),
        ("/v1/tasks:replay", *({"queue_id": i, "limit": n} for i, n in ((queue_id, 0), (ABSENT, 1), (queue_id, 2)))),
    ):
        for body, status in ((wrong, 400), (missing, 404), (other, 409)):
            if body is not None:
                caller.post(path, body, key="k").expect(status)


# -- bodies


NOT_QUITE_JSON = ("; charset=latin-1", "; charset=utf-16", "; version=1", ";", ", application/json")
FORMS = ("multipart/form-data; boundary=x", "application/x-www-form-urlencoded")
OTHER_TYPES = (None, "text/json", "application/vnd.api+json", *FORMS)


@in_turn("content_type", [*OTHER_TYPES, *("application/json" + end for end in NOT_QUITE_JSON)])
def test_another_media_type_is_415(content_type: str | None, caller: Caller):
    SUBMIT.call(caller, content="{}", content_type=content_type).expect(415, "UNSUPPORTED_MEDIA_TYPE")


def test_json_in_utf_8_is_accepted_in_any_case(caller: Caller):
    for written in ("json", "JSON", "json;charset=utf-8", 'json; charset="UTF-8"'):
        caller.post("/v1/queues", {"name": written}, content_type=f"application/{written}").expect(201)


@in_turn("encoding", ["gzip", "identity", ""])
def test_any_content_encoding_is_415(encoding: str, caller: Caller):
    assert SUBMIT.call(caller, HTTP_CONTENT_ENCODING=encoding).expect(415).fields == ["Content-Encoding"]


@without_a_body
def test_get_takes_no_body(case: Case, caller: Caller):
    case.call(caller, content="{}").expect(400, "INVALID_ARGUMENT")


@with_a_body
def test_the_body_is_an_object(case: Case, caller: Caller):
    for content in ("[]", "null", '"x"', "1", "true") if case in (SUBMIT, CANCEL) else ("null",):
        case.call(caller, content=content).expect(400, "INVALID_ARGUMENT")


@with_a_body
def test_an_action_whose_fields_are_all_optional_takes_an_empty_object_or_nothing(case: Case, caller: Caller, things):
    verbs = (":pause", ":resume", ":lift-hold", ":cancel-tree", ":trigger", ":claim")
    optional = case.path.endswith((*verbs, "}:replay", f"{ABSENT}:confirm", "tasks:run-now"))
    things = {**things, "task": factories.submit(caller.tenant)}  # An earlier case may have canceled the shared one.
    for content in (None, "{}"):
        case.call(caller, things, content=content, key=case.key and f"k-{content}").expect(
            case.success if optional else 400
        )


NO_STRICT_JSON = [b"\xef\xbb\xbf{}", b'{"a": "\xff"}', b'{"a": "\\ud800"}', b'{"a": NaN}', b"{} {}", b"{", b" "]


@with_a_body
def test_what_is_no_strict_json_is_400(case: Case, caller: Caller):
    for content in [b'{"a": 1, "a": 2}', *([*NO_STRICT_JSON, b"[" * 100_000] if case is SUBMIT else [])]:
        case.call(caller, content=content).expect(400, "INVALID_ARGUMENT")


@every_operation
def test_an_unknown_query_parameter_is_400(case: Case, caller: Caller, things: dict[str, str]):
    assert case.call(caller, things, QUERY_STRING="surprise=1").expect(400).fields == ["surprise"]


# -- the envelope


@accepted_and_refused
def test_a_client_s_own_request_id_is_not_adopted(case: Case, caller: Caller):
    answer = case.call(caller, HTTP_X_REQUEST_ID="mine")
    assert answer.headers["X-Request-Id"] == answer.json["request_id"] != "mine"


@accepted_and_refused
def test_a_valid_traceparent_is_continued_and_an_invalid_one_is_ignored(case: Case, caller: Caller):
    trace, span = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
    answer = case.call(caller, HTTP_TRACEPARENT=f"00-{trace}-{span}-01")
    assert re.fullmatch(rf"00-{trace}-(?!{span})[0-9a-f]{{16}}-01", answer.headers["traceparent"])
    without = case.call(caller, HTTP_TRACEPARENT="00-nonsense")
    assert without.status < 500
    assert "traceparent" not in without.headers


@without_a_body
def test_head_is_get_without_its_body(case: Case, caller: Caller, things: dict[str, str]):
    path = case.path.format(**things)
    got, head = caller.get(path).expect(200), caller.call("HEAD", path)
    assert (head.status, head.body) == (200, b"")
    assert abs(int(head.headers["Content-Length"]) - len(got.body)) < 16  # what changes with time may have more digits
    assert head.headers["Content-Type"] == "application/json"


@in_turn("path", sorted({case.path for case in CASES}))
def test_a_method_that_the_path_does_not_know_is_405_with_those_it_knows(path: str, caller: Caller):
    known = {case.method for case in CASES if case.path == path}
    known |= {"HEAD"} if "GET" in known else set()
    for method in {"GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "BREW"} - known:
        answer = caller.call(method, path.format(**NOTHING)).expect(405, "METHOD_NOT_ALLOWED")
        assert set(answer.headers["Allow"].split(", ")) == known


@in_turn("method", ["GET", "POST", "OPTIONS"])
def test_every_path_under_v1_answers_in_the_envelope(method: str, caller: Caller):
    unknown = (f"/v1/tasks/{ABSENT}:frobnicate", f"/v1/tasks/{ABSENT}/unknown", f"/v1/queues/{ABSENT}/")
    odd = ("/v1/../admin/", "/v1/é", "/v1/%00", "/v1/tasks%2Fx/y")
    for path in ("/v1", "/v1/", "/v1/nothing", "/v1/tasks/", "/v1/tasks:unknown", *unknown, *odd):
        for client in (caller, Caller(None, caller.tenant)):
            answer = client.call(method, path).expect(404, "NOT_FOUND")
            assert answer.headers["X-Request-Id"] == answer.json["request_id"]


def test_the_address_of_an_action_may_be_escaped(caller: Caller, task_id: str):
    caller.post(f"/v1/tasks/{task_id}%3Acancel", {"revision": "1"}).expect(200)


@accepted_and_refused
def test_a_host_that_is_not_served_is_400_in_the_envelope(case: Case, caller: Caller):
    answer = case.call(caller, HTTP_HOST="evil.example").expect(400, "INVALID_ARGUMENT")
    assert "evil" not in answer.body.decode()


# -- failures of ours


def test_a_database_that_does_not_answer_is_503_with_retry_after(caller: Caller, task_id: str, monkeypatch):
    def fail(*_: Any) -> None:
        raise OperationalError(2003, "Can't connect to server on 'db.internal'")

    monkeypatch.setattr(reads, "get", fail)
    answer = caller.get(f"/v1/tasks/{task_id}").expect(503, "UNAVAILABLE")
    assert answer.headers["Retry-After"] == "1"
    assert answer.error["retry_after_ms"] == 1000
    assert "db.internal" not in answer.body.decode()
    monkeypatch.setattr(credentials, "authenticate", fail)
    caller.get("/v1/queues").expect(503, "UNAVAILABLE")


def test_a_fault_of_ours_is_500_without_its_words(caller: Caller, task_id: str, monkeypatch, caplog):
    def fail(*_: Any) -> None:
        raise ZeroDivisionError("a secret of the implementation")

    monkeypatch.setattr(reads, "get", fail)
    answer = caller.get(f"/v1/tasks/{task_id}").expect(500, "INTERNAL")
    assert "secret" not in answer.body.decode()
    assert set(answer.error) == {"code", "message"}
    assert any(record.exc_info for record in caplog.records)


def test_the_table_of_statuses_has_every_code_of_the_error_tree_and_no_other():
    def codes(kind: type[OrbitError]) -> set[str]:
        return {kind.code}.union(*(codes(child) for child in kind.__subclasses__()))

    assert codes(OrbitError) == set(STATUS)


def test_a_refusal_never_echoes_the_payload(caller: Caller):
    marker = "marker-7f3a"
    for members in ({"payload": marker, "priority": 99}, {"payload": {"a": marker}, "Payload": 1}):
        answer = caller.submit(**members)
        assert answer.status == 400
        assert marker not in answer.body.decode()


def test_two_tenants_of_one_application_are_strangers_too(database: None):
    first = make_tenant(application="shared")
    second = make_tenant(application="shared")
    task_id = factories.submit(first)
    Caller(second.token, second).get(f"/v1/tasks/{task_id}").expect(404)
