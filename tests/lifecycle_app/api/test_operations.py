"""/v1/operations over HTTP. Every answer is held against the OpenAPI document by the caller."""

import dataclasses
from collections.abc import Iterator
from urllib.parse import quote

import pytest
from django.urls import resolve

from tasks_app.api.endpoints import failures
from tasks_app.states import Action
from tests.lifecycle_app.site import GID, Site, confirm, failure, make_site, progress
from tests.lifecycle_app.world import Operations
from tests.support.in_turn import in_turn
from tests.tasks_app.api import callers
from tests.tasks_app.api.routes import operations
from tests.tasks_app.factories import make_tenant

NEW_ID = "0" * 32


class Caller(callers.Caller, Operations):
    pass


@pytest.fixture
def caller(site: Site) -> Iterator[Caller]:
    failures.cache_clear()
    yield Caller(site.tenant.token, site.tenant)
    failures.cache_clear()


class TestCreate:
    @pytest.mark.smoke
    def test_a_submitted_operation_is_201_with_everything_shown(self, caller: Caller):
        answer = caller.create(GID).expect(201)
        assert answer.headers["Location"] == "/v1/operations/7"
        operation = answer.data["operation"]
        assert operation == {
            "gid": 7,
            "name": "gallery 7",
            "requester": "ana",
            "operation_id": operation["operation_id"],
            "state": "SUBMITTED",
            "status": "SUBMITTED",
            "status_text": {"zh": "已提交", "en": "Submitted"},
            "progress": 0,
            "last_revision": 0,
            "legacy": False,
            "created_at": operation["created_at"],
            "updated_at": operation["updated_at"],
            "submitted_at": operation["submitted_at"],
        }
        assert caller.operation(GID) == operation

    def test_an_unknown_outcome_is_202_with_its_evidence_and_again_409(self, caller: Caller, site: Site):
        site.play.will("submit", GID, "drop_after_effect")
        answer = caller.create(GID).expect(202)
        operation = answer.data["operation"]
        assert (operation["state"], operation["status"]) == ("UNKNOWN", "SUBMIT_UNKNOWN")
        assert operation["status_text"] == {"zh": "提交未知", "en": "Submission unknown"}
        assert operation["evidence"][0]["kind"] == "SUBMIT"
        again = caller.create(GID).expect(409, "ALREADY_EXISTS")
        assert again.error["details"][0]["state"] == "UNKNOWN"
        assert site.play.submits(GID) == 1

    @in_turn("step", ["prepare", "submit"])
    def test_a_refusal_is_502_with_the_upstreams_word_and_leaves_nothing(self, caller: Caller, site: Site, step):
        site.play.will(step, GID, "refuse")
        answer = caller.create(GID).expect(502, "UPSTREAM_FAILED")
        detail = answer.error["details"][0]
        assert detail["step"] == step
        assert detail["status"] in (404, 422)
        assert "error" in detail["answer"]
        caller.get("/v1/operations/7").expect(404, "NOT_FOUND")

    def test_without_an_upstream_it_is_503(self, caller: Caller, settings):
        settings.ORBIT = dataclasses.replace(settings.ORBIT, upstream_url=None)
        answer = caller.create(GID).expect(503, "UNAVAILABLE")
        assert answer.headers["Retry-After"]

    @in_turn("gid", [1, 2**63 - 1])
    def test_gids_reach_from_one_to_the_largest_of_63_bits(self, caller: Caller, gid):
        assert caller.created(gid)["gid"] == gid
        assert caller.operation(gid)["gid"] == gid

    @in_turn(
        ("members", "field"),
        [
            ({"gid": 0}, "gid"),
            ({"gid": -1}, "gid"),
            ({"gid": 2**63}, "gid"),
            ({"gid": 1.0}, "gid"),
            ({"gid": "7"}, "gid"),
            ({"gid": True}, "gid"),
            ({"gid": None}, "gid"),
            ({"name": ""}, "name"),
            ({"name": "n" * 257}, "name"),
            ({"name": " n"}, "name"),
            ({"name": "a\u200db"}, "name"),
            ({"name": 1}, "name"),
            ({"requester": ""}, "requester"),
            ({"requester": "r" * 129}, "requester"),
            ({"requester": "a\nb"}, "requester"),
            ({"more": 1}, "more"),
            ({"Gid": 7}, "Gid"),
        ],
    )
    def test_what_is_not_valid_is_400_and_asks_nobody(self, caller: Caller, site: Site, members, field):
        answer = caller.create(GID, **members).expect(400, "INVALID_ARGUMENT")
        assert answer.fields == [field]
        assert site.play.asked() == []

    @in_turn("missing", ["gid", "name", "requester"])
    def test_every_member_is_required(self, caller: Caller, missing):
        body = {"gid": 7, "name": "n", "requester": "r"}
        del body[missing]
        assert caller.post("/v1/operations", body).expect(400).fields == [missing]


class TestRead:
    @in_turn("gid", ["0", "-1", "07", "1.0", "1e3", "abc", "9223372036854775808", "９", "+7"])
    def test_a_gid_in_a_path_is_plain_decimal_else_400(self, caller: Caller, gid):
        for method in ("GET", "DELETE"):
            caller.call(method, f"/v1/operations/{gid}").expect(400, "INVALID_ARGUMENT")

    def test_what_was_never_asked_for_is_404(self, caller: Caller):
        for method in ("GET", "DELETE"):
            caller.call(method, "/v1/operations/99").expect(404, "NOT_FOUND")

    def test_a_deleted_one_is_shown_with_its_state_and_without_its_row(self, caller: Caller, site: Site):
        site.deleted(GID)
        operation = caller.operation(GID)
        assert operation["state"] == "DELETED"
        assert operation["delete_operation_id"]
        assert not {"name", "requester", "status", "status_text", "progress", "storage_node"} & set(operation)

    def test_a_row_from_before_has_no_operation_id_until_its_first_report(self, caller: Caller, site: Site):
        site.old_row(GID)
        operation = caller.operation(GID)
        assert "operation_id" not in operation and "submitted_at" not in operation
        assert (operation["state"], operation["status"], operation["legacy"]) == ("SUBMITTED", "COMPLETE", True)
        again = caller.create(GID).expect(409, "ALREADY_EXISTS")
        assert again.error["details"][0]["state"] == "SUBMITTED"
        assert site.play.asked() == []
        site.report(site.connect(), progress(GID, NEW_ID, 4))
        assert caller.operation(GID)["operation_id"] == NEW_ID

    def test_a_row_from_before_has_no_generation_that_could_have_been_seen(self, caller: Caller, site: Site):
        site.old_row(GID)
        body = {"operation_id": NEW_ID, "state": "SUBMITTED", "decision": "REASSIGN", "reason": "r"}
        answer = caller.post("/v1/operations/7:reconcile", body).expect(409, "REVISION_CONFLICT")
        assert answer.error["details"][0]["current"] is None


class TestList:
    def gids(self, caller: Caller, query: str = "") -> list[int]:
        return [item["gid"] for item in caller.get(f"/v1/operations{query}").expect(200).data["items"]]

    def test_newest_generation_first_without_evidence(self, caller: Caller, site: Site):
        site.submitted(1)
        site.unknown(2)
        site.submitted(3)
        assert self.gids(caller) == [3, 2, 1]
        items = caller.get("/v1/operations").data["items"]
        assert all("evidence" not in item for item in items)

    def test_by_state_and_requester(self, caller: Caller, site: Site):
        site.submitted(1, requester="ana")
        site.unknown(2, requester="ana")
        site.submitted(3, requester="bob")
        assert self.gids(caller, "?state=UNKNOWN") == [2]
        assert self.gids(caller, "?state=UNKNOWN&state=SUBMITTED") == [3, 2, 1]
        assert self.gids(caller, "?requester=ana") == [2, 1]
        assert self.gids(caller, "?requester=ana&state=SUBMITTED") == [1]
        assert self.gids(caller, "?requester=Ana") == []

    def test_pages_are_bound_to_their_filters(self, caller: Caller, site: Site):
        for gid in range(1, 6):
            site.submitted(gid)
        first = caller.get("/v1/operations?limit=2").expect(200).data
        assert [item["gid"] for item in first["items"]] == [5, 4]
        assert self.gids(caller, f"?limit=2&cursor={first['next_cursor']}") == [3, 2]
        caller.get(f"/v1/operations?state=UNKNOWN&cursor={first['next_cursor']}").expect(400)

    def test_older_rows_follow_the_generations_on_pages_of_any_size(self, caller: Caller, site: Site):
        for gid in (11, 12, 13):
            site.old_row(gid, requester="bob" if gid == 12 else "ana")
        site.submitted(1)
        site.unknown(2)
        make_site(site.play).old_row(14)
        assert self.gids(caller) == [2, 1, 13, 12, 11]
        assert self.gids(caller, "?state=SUBMITTED") == [1, 13, 12, 11]
        assert self.gids(caller, "?state=UNKNOWN") == [2]
        assert self.gids(caller, "?requester=bob") == [12]
        for limit in range(1, 6):
            seen, cursor = [], ""
            while True:
                page = caller.get(f"/v1/operations?limit={limit}{cursor}").expect(200).data
                seen += [item["gid"] for item in page["items"]]
                if page["next_cursor"] is None:
                    break
                cursor = f"&cursor={page['next_cursor']}"
            assert seen == [2, 1, 13, 12, 11]

    def test_a_row_that_got_its_generation_is_listed_once(self, caller: Caller, site: Site):
        site.old_row(GID)
        site.report(site.connect(), progress(GID, None, 4))
        assert self.gids(caller) == [GID]

    @in_turn(
        "query", ["?state=unknown", "?state=", "?limit=0", "?limit=201", "?limit=x", "?cursor=x", "?gid=7",
                  "?requester=a&requester=b", "?requester="],
    )  # fmt: skip
    def test_what_is_not_valid_is_400(self, caller: Caller, query):
        caller.get(f"/v1/operations{query}").expect(400, "INVALID_ARGUMENT")


class TestDelete:
    def test_it_is_202_with_a_stable_id_until_the_node_confirms(self, caller: Caller, site: Site):
        _, node = site.delivered(GID)
        first = caller.delete_operation(GID)
        assert (first["state"], first["status"]) == ("DELETE_PENDING", "DELETE_PENDING")
        again = caller.delete_operation(GID)
        assert again["delete_operation_id"] == first["delete_operation_id"]
        site.report(node, failure(GID, first["delete_operation_id"]))
        failed = caller.operation(GID)
        assert (failed["state"], failed["status"]) == ("DELETE_PENDING", "DELETE_FAILED")
        assert failed["evidence"][-1] | {"at": ""} == {
            "kind": "NODE_ERROR", "at": "", "storage_node": "node-1", "error": "the files are in use",
        }  # fmt: skip
        site.report(node, confirm(GID, first["delete_operation_id"]))
        caller.call("DELETE", "/v1/operations/7").expect(404, "NOT_FOUND")
        assert caller.created(GID)["operation_id"] != first["operation_id"]

    def test_what_is_unknown_is_409(self, caller: Caller, site: Site):
        site.unknown(GID)
        answer = caller.call("DELETE", "/v1/operations/7").expect(409, "FAILED_PRECONDITION")
        assert answer.error["details"][0]["state"] == "UNKNOWN"

    def test_it_takes_no_body(self, caller: Caller, site: Site):
        site.submitted(GID)
        caller.call("DELETE", "/v1/operations/7", {}).expect(400)


class TestReconcile:
    @pytest.fixture
    def unknown(self, site: Site) -> None:
        site.unknown(GID)

    def test_unknown_becomes_submitted(self, caller: Caller, site: Site):
        site.unknown(GID)
        operation = caller.decided(GID, "SUBMITTED")["operation"]
        assert (operation["state"], operation["status"]) == ("SUBMITTED", "SUBMITTED")
        assert site.used() == 1

    def test_not_submitted_leaves_nothing_to_show(self, caller: Caller, site: Site):
        site.unknown(GID)
        assert caller.decided(GID, "NOT_SUBMITTED") == {"operation": None}
        caller.get("/v1/operations/7").expect(404)

    def test_lookup_answers_what_the_upstream_said(self, caller: Caller, site: Site):
        site.unknown(GID)
        data = caller.decided(GID, "LOOKUP")
        assert data["lookup"]["found"] is True
        assert data["lookup"]["request"] == "GET /submissions/7"
        assert data["operation"]["state"] == "UNKNOWN"

    def test_a_decision_that_does_not_fit_is_409(self, caller: Caller, site: Site):
        site.submitted(GID)
        answer = caller.reconcile(GID, decision="NOT_SUBMITTED").expect(409, "FAILED_PRECONDITION")
        assert answer.error["details"][0]["allowed"] == ["REASSIGN"]

    @in_turn("stale", [{"operation_id": NEW_ID}, {"state": "SUBMITTED", "decision": "REASSIGN"}])
    def test_what_was_seen_must_still_hold(self, caller: Caller, site: Site, unknown, stale):
        answer = caller.reconcile(GID, **{"decision": "SUBMITTED", **stale}).expect(409, "REVISION_CONFLICT")
        assert "UNKNOWN" in [detail["current"] for detail in answer.error["details"]]
        assert site.state(GID) == "UNKNOWN"

    @in_turn(
        ("members", "field"),
        [
            ({"decision": "submitted"}, "decision"),
            ({"decision": "RETRY"}, "decision"),
            ({"state": "LOST", "decision": "SUBMITTED"}, "state"),
            ({"operation_id": "x", "decision": "SUBMITTED"}, "operation_id"),
            ({"reason": "", "decision": "SUBMITTED"}, "reason"),
            ({"reason": "x" * 1001, "decision": "SUBMITTED"}, "reason"),
            ({}, "decision"),
            ({"decision": "SUBMITTED", "force": "x"}, "force"),
            ({"decision": "SUBMITTED", "operationId": "x"}, "operationId"),
        ],
    )
    def test_what_is_not_valid_is_400(self, caller: Caller, site: Site, unknown, members, field):
        assert field in caller.reconcile(GID, **members).expect(400, "INVALID_ARGUMENT").fields
        assert site.state(GID) == "UNKNOWN"

    def test_the_audit_entry_names_the_credential_the_request_and_the_reason(self, caller: Caller, site: Site):
        site.unknown(GID)
        answer = caller.reconcile(GID, decision="SUBMITTED", reason="the invoice says so")
        (entry,) = site.decisions()
        assert entry.actor == site.tenant.credential_id
        assert entry.request_id == answer.json["request_id"]
        assert entry.reason == "the invoice says so"


class TestFavorites:
    @pytest.fixture(autouse=True)
    def submitted(self, site: Site) -> None:
        site.submitted(GID)

    def test_mark_and_take_back(self, caller: Caller):
        first = caller.post("/v1/operations/7/favorites/ana").expect(201).data["favorite"]
        assert (first["gid"], first["requester"]) == (7, "ana")
        assert caller.post("/v1/operations/7/favorites/ana", {}).expect(200).data["favorite"] == first
        assert caller.call("DELETE", "/v1/operations/7/favorites/ana").expect(200).data == {"favorite": None}
        caller.call("DELETE", "/v1/operations/7/favorites/ana").expect(200)

    @in_turn("requester", ["a/b", "ä ö", "a:b", "喜"])
    def test_a_requester_may_be_any_printable_name(self, caller: Caller, requester):
        path = f"/v1/operations/7/favorites/{quote(requester, safe='')}"
        assert caller.post(path).expect(201).data["favorite"]["requester"] == requester

    def test_what_is_not_there_cannot_be_liked(self, caller: Caller):
        caller.post("/v1/operations/99/favorites/ana").expect(404)

    @in_turn("requester", ["%20a", "a%00b", "r" * 129])
    def test_what_is_not_printable_is_400(self, caller: Caller, requester):
        caller.post(f"/v1/operations/7/favorites/{requester}").expect(400)


ROUTES = [
    ("POST", "/v1/operations", Action.OPERATIONS_WRITE),
    ("GET", "/v1/operations", Action.OPERATIONS_READ),
    ("GET", "/v1/operations/7", Action.OPERATIONS_READ),
    ("DELETE", "/v1/operations/7", Action.OPERATIONS_WRITE),
    ("POST", "/v1/operations/7:reconcile", Action.OPERATIONS_WRITE),
    ("POST", "/v1/operations/7/favorites/ana", Action.OPERATIONS_WRITE),
    ("DELETE", "/v1/operations/7/favorites/ana", Action.OPERATIONS_WRITE),
]


def test_every_operation_of_this_app_is_in_the_table_with_its_action():
    assert {(method, resolve(path).route, action) for method, path, action in ROUTES} == operations("lifecycle_app")


class TestAccess:
    @in_turn(("method", "path", "action"), ROUTES)
    def test_without_a_credential_401_and_without_the_action_403(self, site: Site, caller, method, path, action):
        Caller(None).call(method, path).expect(401, "UNAUTHENTICATED")
        others = [value for value in Action.values if value != action.value]
        Caller.of(site.tenant, actions=others).call(method, path).expect(403, "PERMISSION_DENIED")


class TestOtherTenant:
    """With everything that the owner knows, right down to the operation id: it is not there."""

    def test_by_id_it_is_the_404_of_what_never_was(self, site: Site):
        victim = site.unknown(GID)
        body = {"operation_id": victim.operation_id, "state": "UNKNOWN", "decision": "NOT_SUBMITTED", "reason": "mine"}
        calls = [
            ("GET", "/v1/operations/{}", None), ("DELETE", "/v1/operations/{}", None),
            ("POST", "/v1/operations/{}:reconcile", body), ("POST", "/v1/operations/{}/favorites/ana", {}),
        ]  # fmt: skip
        Caller.of(site.tenant).post("/v1/operations/7/favorites/ana").expect(201)
        stranger = Caller.of(make_tenant(), actions=["operations:read", "operations:write"])
        before = site.everything()
        for method, path, sent in calls:
            there, never = (stranger.call(method, path.format(gid), sent) for gid in (GID, GID + 1))
            assert there.expect(404, "NOT_FOUND").error == never.expect(404).error
        stranger.call("DELETE", "/v1/operations/7/favorites/ana").expect(200)
        assert stranger.get("/v1/operations").data["items"] == []
        assert site.everything() == before

    def test_the_weekly_limit_of_one_is_not_that_of_the_other(self, caller: Caller, site: Site):
        site.limit(1)
        other = make_site(site.play)
        other.submitted(GID)
        caller.create(GID).expect(201)  # of a gid that the other has too
        answer = caller.create(8).expect(429, "QUOTA_EXCEEDED")
        assert int(answer.headers["Retry-After"]) >= 1 and answer.error["details"][0]["limit"] == 1


class TestScope:
    """A scope is about queues, and operations belong to none: the actions alone decide."""

    def test_a_credential_for_one_queue_reads_and_writes_operations_as_its_actions_say(self, site: Site):
        actions = ["operations:read", "operations:write"]
        scoped = Caller.of(site.tenant, actions=actions, queue_ids=[site.tenant.queue_id])
        scoped.create(GID).expect(201)
        scoped.get("/v1/operations/7").expect(200)
        reader = Caller.of(site.tenant, actions=["operations:read"], queue_ids=[site.tenant.queue_id])
        reader.create(8).expect(403, "PERMISSION_DENIED")
        assert site.play.submits(8) == 0


class TestOrderOfRefusals:
    def test_a_missing_action_is_reported_before_a_broken_body_and_before_what_is_there(self, site: Site):
        site.submitted(GID)
        reader = Caller.of(site.tenant, actions=["operations:read"])
        for body in ({"gid": "x"}, None):
            reader.call("POST", "/v1/operations", body).expect(403)
        reader.call("POST", "/v1/operations/abc:reconcile", {}).expect(403)

    def test_an_invalid_body_is_reported_before_a_missing_object(self, caller: Caller):
        caller.post("/v1/operations/99:reconcile", {"decision": "SUBMITTED"}).expect(400)

    def test_a_taken_gid_is_reported_before_the_weekly_limit(self, caller: Caller, site: Site):
        caller.create(GID).expect(201)
        site.limit(1)
        caller.create(GID).expect(409, "ALREADY_EXISTS")
        caller.create(8).expect(429, "QUOTA_EXCEEDED")


@in_turn(
    ("method", "path", "allow"),
    [
        ("PATCH", "/v1/operations", "GET, HEAD, POST"),
        ("POST", "/v1/operations/7", "GET, HEAD, DELETE"),
        ("GET", "/v1/operations/7:reconcile", "POST"),
        ("GET", "/v1/operations/7/favorites/ana", "POST, DELETE"),
    ],
)
def test_other_methods_are_405(caller: Caller, method, path, allow):
    answer = caller.call(method, path).expect(405, "METHOD_NOT_ALLOWED")
    assert answer.headers["Allow"] == allow


@in_turn("path", ["/v1/operations/", "/v1/operations/7:delete", "/v1/operations/7/favorites/"])
def test_unknown_paths_are_404_in_the_envelope(caller: Caller, path):
    caller.get(path).expect(404, "NOT_FOUND")


def test_a_report_moves_what_is_shown(caller: Caller, site: Site):
    operation_id, node = site.delivered(GID, "node-α")
    site.report(node, progress(GID, operation_id, 1, 42), revision=3)
    operation = caller.operation(GID)
    assert (operation["status"], operation["progress"], operation["last_revision"]) == ("DOWNLOADING", 42, 3)
    assert operation["status_text"]["zh"] == "下载中"
    assert (operation["state"], operation["storage_node"]) == ("SUBMITTED", "node-α")
