"""Views of `/v1/plans`.

A *plan* is a recurring schedule with numbered versions of its definition, of which one is active. A *firing* records
what happened at one of its fire times. A *source* is a program that declares plans in its code.

The functions of `visibility` remove what the caller's credential may not see. The first argument of `respond_with_page`
identifies the list, so that its cursors are valid for no other.
"""

from dataclasses import asdict
from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, IDEMPOTENCY_KEY, LIMIT, Returns, operation
from tasks_app.api.endpoints import Endpoint, revision_of
from tasks_app.api.responses import visibility
from tasks_app.api.responses.documents import firing_document
from tasks_app.api.responses.envelope import RawJson
from tasks_app.api.views.task_views import ACCEPTED_RESPONSES, TaskEndpoint
from tasks_app.domain import deletion
from tasks_app.domain.plans import editing, firing, plans, refreshing, sources, syncing
from tasks_app.domain.plans.definitions import PlanDefinition, read_definition, with_queue_id
from tasks_app.domain.plans.task_history import DeclaredTask
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import InvalidArgument
from tasks_app.states import Action
from tasks_app.wire.json_fields import Fields, read_object, read_string
from tasks_app.wire.json_schema import BOOLEAN, page, ref, response_object
from tasks_app.wire.strict_json import JsonNode

_PLAN: Final = response_object(plan=ref("Plan"))


def _definition(principal: Principal, node: JsonNode) -> PlanDefinition:
    return with_queue_id(principal, read_definition(node))


class Plans(Endpoint):
    @operation(
        "create_plan",
        action=Action.PLANS_MANAGE,
        summary="Create a plan",
        description=(
            "A plan is a recurring schedule. Version 1 becomes active immediately. An interval plan first fires "
            "one interval later."
        ),
        body="PlanRequest",
        responses={201: Returns(_PLAN, "The plan was created.", {"Location": "The plan."})},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        name, definition = (
            fields.required_string("name"),
            _definition(self.principal, fields.required_node("definition")),
        )
        created = plans.create(self.principal, name, definition, actor=self.actor)
        location = f"/v1/plans/{created.plan.plan_id}"
        return self.respond(
            {"plan": visibility.plan(self.principal, created)}, status=201, headers={"Location": location}
        )

    @operation(
        "list_plans",
        action=Action.PLANS_READ,
        summary="List plans, oldest first",
        description=(
            "A page can have fewer items than requested if the definitions are large. Continue until "
            "`next_cursor` is null."
        ),
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(ref("Plan")), "A page of plans.")},
    )
    def get(self, request: Request) -> HttpResponse:
        return self.respond_with_page(
            ["plans", self.principal.namespace_id],
            lambda limit, after: visibility.plans(self.principal, plans.page(self.principal, limit=limit, after=after)),
            lambda plan: visibility.plan(self.principal, plan),
        )


class PlansSet(Endpoint):
    @operation(
        "set_plan",
        action=Action.PLANS_MANAGE,
        summary="Create or replace a plan by name",
        description=(
            "A paused plan stays paused, and an unchanged schedule keeps its fire times. Refused for a plan that is "
            "declared in code. This request is idempotent."
        ),
        body="PlanSetRequest",
        responses={200: Returns(_PLAN, "The definition is active.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        name, definition = (
            fields.required_string("name"),
            _definition(self.principal, fields.required_node("definition")),
        )
        plan = editing.set_by_name(self.principal, name, definition, actor=self.actor, own_options=_own_options(fields))
        return self.respond({"plan": visibility.plan(self.principal, plans.get(self.principal, plan.plan_id))})


def _own_options(fields: Fields) -> set[str] | None:
    nodes = fields.elements("own_options", at_most=len(refreshing.OPTIONS))
    if nodes is None:
        return None
    for node in nodes:
        if read_string(node) not in refreshing.OPTIONS:
            reason = f"must be one of {', '.join(refreshing.OPTIONS)}"
            raise InvalidArgument.field(node.path, reason, allowed=list(refreshing.OPTIONS))
    return set(map(read_string, nodes))


class PlansDelete(Endpoint):
    @operation(
        "delete_plan_by_name",
        action=Action.PLANS_MANAGE,
        summary="Delete a plan by name",
        description="Has the same effect as deleting the plan by its ID. This request is idempotent.",
        body="PlanName",
        responses={200: Returns(response_object(deleted=BOOLEAN), "`deleted` is false if no plan had the name.")},
        error_statuses=[409],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        name, renamed = fields.required_string("name"), bool(fields.boolean("renamed"))
        # With `renamed`, this also finds a plan that had the name before its task was renamed.
        plan_ids = editing.ids_of(self.principal, name, renamed=renamed)
        for plan_id in plan_ids:
            deletion.delete_plan(self.principal, plan_id, actor=self.actor)
        return self.respond({"deleted": bool(plan_ids)})


class PlansSync(Endpoint):
    @operation(
        "sync_plans",
        public=False,
        action=Action.PLANS_MANAGE,
        summary="Sync the plans that a program declares in code",
        description=(
            "Creates, updates and removes the plans of `source` in one transaction, so that they equal `plans`. "
            "Only `tasks` and `refreshes` change other plans. A paused plan stays paused. "
            "Nothing changes while another worker "
            "declares a set that Orbit first saw later than this one. A worker counts for "
            f"{sources.WORKER_TIMEOUT_SECONDS} seconds after its last request, so repeat the request while it runs."
        ),
        body="PlanSyncRequest",
        responses={200: Returns(response_object(sync=ref("PlanSync")), "What was changed.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        source, worker_id = fields.required_string("source"), fields.required_identity("worker_id")
        nodes = fields.required_elements("plans", at_most=syncing.PLANS_MAX)
        items = [read_object(node, required=("name", "definition"), optional=("aliases",)) for node in nodes]
        declared = [
            (item.required_string("name"), _definition(self.principal, item.required_node("definition")))
            for item in items
        ]
        aliases = {}
        for item in items:
            former_names = item.elements("aliases", at_most=syncing.ALIASES_MAX)
            if former_names:
                aliases[item.required_string("name")] = [read_string(node) for node in former_names]
        tasks = [_declared_task(node) for node in fields.elements("tasks", at_most=syncing.TASKS_MAX) or ()]
        if fields.boolean("stopping"):
            # The worker's declarations stop counting, so that another worker's can take effect. No plan changes.
            synced = syncing.withdraw(self.principal, worker_id)
        else:
            synced = syncing.sync(
                self.principal,
                source,
                worker_id,
                declared,
                aliases=aliases,
                tasks=tasks,
                options_digest=fields.string("options_digest"),
                refreshes=[_refresh(node) for node in fields.elements("refreshes", at_most=refreshing.PLANS_MAX) or ()],
                actor=self.actor,
            )
        document = asdict(synced)
        outdated = document.pop("to_refresh")
        if outdated:
            document["to_refresh"] = [{**plan._asdict(), "task": RawJson(plan.task)} for plan in outdated]
        return self.respond({"sync": document})


def _refresh(node: JsonNode) -> refreshing.Refresh:
    fields = read_object(node, required=("plan_id", "version"), optional=("options",))
    options = fields.object("options", optional=refreshing.OPTIONS)
    texts = None if options is None else {name: options.required_node(name).raw for name in sorted(options.names())}
    return refreshing.Refresh(fields.required_identity("plan_id"), fields.required_integer("version"), texts)


def _declared_task(node: JsonNode) -> DeclaredTask:
    task = read_object(node, required=("handler",), optional=("queue", "aliases"))
    aliases = [read_string(alias) for alias in task.elements("aliases", at_most=syncing.ALIASES_MAX) or ()]
    return DeclaredTask(task.required_string("handler"), task.string("queue"), aliases)


class Plan(Endpoint):
    @operation(
        "get_plan",
        action=Action.PLANS_READ,
        summary="Get a plan",
        description="Includes the definition of the active version and the next five fire times.",
        responses={200: Returns(_PLAN, "The current plan.")},
    )
    def get(self, request: Request, plan_id: str) -> HttpResponse:
        return self.respond({"plan": visibility.plan(self.principal, plans.get(self.principal, plan_id))})

    @operation(
        "delete_plan",
        action=Action.PLANS_MANAGE,
        summary="Delete a plan",
        description=(
            "The plan never fires again, and its name becomes free. The plan, its versions and its firings can still "
            "be read by ID. Refused while a running worker declares the plan. This request is idempotent."
        ),
        responses={200: Returns(_PLAN, "Deleted.")},
        error_statuses=[409],
    )
    def delete(self, request: Request, plan_id: str) -> HttpResponse:
        deletion.delete_plan(self.principal, plan_id, actor=self.actor)
        return self.respond({"plan": visibility.plan(self.principal, plans.get(self.principal, plan_id))})


class PlanVersions(Endpoint):
    @operation(
        "create_plan_version",
        action=Action.PLANS_MANAGE,
        summary="Create a new version of a plan",
        description="Versions are immutable. A new version does not fire until you activate it.",
        body="PlanVersionRequest",
        responses={201: Returns(response_object(version=ref("PlanVersion")), "The version was created.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        definition = _definition(self.principal, self.fields().required_node("definition"))
        version = plans.add_version(self.principal, plan_id, definition, actor=self.actor)
        return self.respond({"version": visibility.plan_version(self.principal, version)}, status=201)

    @operation(
        "list_plan_versions",
        action=Action.PLANS_READ,
        summary="List the versions of a plan, oldest first",
        description=(
            "A page can have fewer items than requested if the definitions are large. Continue until "
            "`next_cursor` is null."
        ),
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(ref("PlanVersion")), "A page of versions.")},
    )
    def get(self, request: Request, plan_id: str) -> HttpResponse:
        return self.respond_with_page(
            ["plan versions", self.principal.namespace_id, plan_id],
            lambda limit, after: plans.versions(self.principal, plan_id, limit=limit, after=after),
            lambda version: visibility.plan_version(self.principal, version),
        )


class PlanFirings(Endpoint):
    @operation(
        "list_plan_firings",
        action=Action.PLANS_READ,
        summary="List the firings of a plan, newest first",
        description=(
            "Includes firings that were REFUSED (see `error`), SKIPPED (a task of the plan, or one with its unique "
            "key, was unfinished) or MISSED."
        ),
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(ref("Firing")), "A page of firings.")},
    )
    def get(self, request: Request, plan_id: str) -> HttpResponse:
        return self.respond_with_page(
            ["plan firings", self.principal.namespace_id, plan_id],
            lambda limit, before: visibility.firings(
                self.principal, plans.firings(self.principal, plan_id, limit=limit, before=before)
            ),
            firing_document,
        )


class PlanActivate(Endpoint):
    @operation(
        "activate_plan",
        action=Action.PLANS_MANAGE,
        summary="Activate a version of a plan",
        description="Replaces the active version immediately. Intervals are measured from the time of activation.",
        body="PlanActivation",
        responses={200: Returns(_PLAN, "Active.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        fields = self.fields()
        version, revision = fields.required_integer("version"), revision_of(fields)
        plan = plans.activate(self.principal, plan_id, version=version, revision=revision, actor=self.actor)
        return self.respond({"plan": visibility.plan(self.principal, plan)})


class PlanPause(Endpoint):
    @operation(
        "pause_plan",
        action=Action.PLANS_MANAGE,
        summary="Pause a plan",
        description=(
            "A paused plan fires only when triggered manually. Fire times that pass during the pause are not "
            "caught up. This request is idempotent."
        ),
        optional_body="PlanNote",
        responses={200: Returns(_PLAN, "Paused.")},
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        plan = plans.pause(self.principal, plan_id, note=self.fields().string("note"), actor=self.actor)
        return self.respond({"plan": visibility.plan(self.principal, plan)})


class PlanResume(Endpoint):
    @operation(
        "resume_plan",
        action=Action.PLANS_MANAGE,
        summary="Resume a plan",
        description="The plan resumes at its next fire time. This request is idempotent.",
        optional_body="PlanNote",
        responses={200: Returns(_PLAN, "Resumed.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        plan = plans.resume(self.principal, plan_id, note=self.fields().string("note"), actor=self.actor)
        return self.respond({"plan": visibility.plan(self.principal, plan)})


class PlanTrigger(TaskEndpoint):
    @operation(
        "trigger_plan",
        action=Action.PLANS_MANAGE,
        summary="Trigger a plan manually",
        description=(
            "Fires the plan once, even if it is paused or has an unfinished task. The response is the same as "
            "for submitting a task. The idempotency key applies to the plan, regardless of which version is "
            "active."
        ),
        optional_body="Empty",
        parameters=[IDEMPOTENCY_KEY],
        responses=ACCEPTED_RESPONSES,
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        key = self.idempotency_key()
        self.fields()  # Rejects a body with any member, as this operation takes none.
        traceparent = self.context.traceparent
        accepted = firing.trigger(self.principal, plan_id, key=key, actor=self.actor, traceparent=traceparent)
        return self.accepted(accepted.receipt, accepted.task)  # the same response as for a submitted task
