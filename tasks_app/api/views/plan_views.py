"""Views of `/v1/plans`.

A source's workers regularly send its declared plans, in a *sync*. A plan that was set at run time and whose name
begins with a task's name and a colon, *follows* that task's code: it takes the task's name, queue and options. Only a
worker can evaluate the options, so a sync's response lists some plans (`to_refresh`), and the next sync brings their
options (`refreshes`).
"""

from dataclasses import asdict
from typing import Annotated, Any, Final

import msgspec
from django.http import HttpResponse
from msgspec import Meta, Raw
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, IDEMPOTENCY_KEY, LIMIT, Returns, operation
from tasks_app.api.description.schema_components import (
    Empty,
    Reason,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses import documents
from tasks_app.api.responses.documents import firing_document
from tasks_app.api.responses.envelope import RawJson
from tasks_app.api.views.task_views import ACCEPTED_RESPONSES, TaskEndpoint
from tasks_app.contract.declarations import (
    Id,
    Message,
    Name,
    Omittable,
    Revision,
    choice,
    count,
    doc,
    part_of,
)
from tasks_app.contract.task_fields import TaskRequest
from tasks_app.domain import deletion
from tasks_app.domain.plans import editing, firing, following, plans, syncing
from tasks_app.domain.plans.definitions import PlanDefinition, read_definition, with_queue_id
from tasks_app.domain.plans.task_history import DeclaredTask
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.states import Action
from tasks_app.wire.json_schema import BOOLEAN, page, ref, response_object
from tasks_app.wire.strict_json import JsonValue, read_structure

_PLAN: Final = response_object(plan=ref("Plan"))


# A definition is stored as it was sent, so `_definition` reads it from the document.
_Definition = Annotated[Raw, Meta(extra_json_schema=ref("PlanDefinition"))]
_Aliases = Annotated[tuple[Name, ...], count(0, syncing.ALIASES_MAX)]
PlanOptions: Final = part_of(TaskRequest, "PlanOptions", following.OPTIONS)


class PlanRequest(Message):
    name: Name
    definition: _Definition


class PlanSetRequest(PlanRequest):
    own_options: Annotated[
        Omittable[list[Annotated[str, choice(following.OPTIONS)]]],
        count(0, len(following.OPTIONS)),
        doc(
            "For a plan named `HANDLER:…`, the members of its task that do not follow the task's code. By default, "
            "they are those that differ from the code when a worker first sees the definition."
        ),
    ] = None


class PlanName(Message):
    name: str
    renamed: Annotated[bool, doc("Also delete the plan if it has followed its task to another name.")] = False


class PlanVersionRequest(Message):
    definition: _Definition


class PlanActivation(Message):
    version: Annotated[int, Meta(extra_json_schema={"minimum": 1})]
    revision: Revision


class PlanNote(Message):
    note: Omittable[Reason] = None


class DeclaredPlan(PlanRequest):
    aliases: _Aliases = ()  # former names, whose pause and fire times the plan takes over


class SyncedTask(Message):
    handler: Name
    queue: Omittable[Name] = None
    aliases: _Aliases = ()


class PlanRefresh(Message):
    plan_id: Id
    version: int
    options: Omittable[PlanOptions] = None  # type: ignore[valid-type]  # If it is omitted, the plan stays as it is.

    # Converts it to the domain's form, which has the JSON text of each option.
    def answer(self) -> following.Refresh:
        options = msgspec.to_builtins(self.options)
        texts = options and {name: msgspec.json.encode(options[name]).decode() for name in sorted(options)}
        return following.Refresh(self.plan_id, self.version, texts)


class PlanSyncRequest(Message):
    source: Name  # the program, whose name stays the same across deploys
    worker_id: Id
    plans: Annotated[list[DeclaredPlan], count(0, syncing.PLANS_MAX)]
    # The program's tasks, for the plans that follow them.
    tasks: Annotated[tuple[SyncedTask, ...], count(0, syncing.TASKS_MAX)] = ()
    # A digest of the tasks' options in the code. Of the workers that send one, the newest gets `to_refresh`.
    options_digest: Omittable[str] = None
    refreshes: Annotated[tuple[PlanRefresh, ...], count(0, following.REFRESHES_MAX)] = ()
    stopping: bool = False  # True in the last request of a worker, which changes no plan


def _definition(principal: Principal, holder: JsonValue) -> PlanDefinition:
    return with_queue_id(principal, read_definition(holder.members()["definition"]))


class PlanEndpoint(Endpoint):
    def respond_with_plan(self, plan: plans.PlanView, **options: Any) -> HttpResponse:
        return self.respond({"plan": documents.visible_plan(self.principal, plan)}, **options)


class Plans(PlanEndpoint):
    @operation(
        "create_plan",
        action=Action.PLANS_MANAGE,
        summary="Create a plan",
        description=(
            "A plan is a recurring schedule. Version 1 becomes active immediately. An interval plan first fires "
            "one interval later."
        ),
        body=PlanRequest,
        responses={201: Returns(_PLAN, "The plan was created.", {"Location": "The plan."})},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        name, definition = self.body(PlanRequest).name, _definition(self.principal, self.document)
        created = plans.create(self.principal, name, definition, actor=self.actor)
        location = f"/v1/plans/{created.plan.plan_id}"
        return self.respond_with_plan(created, status=201, headers={"Location": location})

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
            lambda limit, after: documents.visible_plans(
                self.principal, plans.page(self.principal, limit=limit, after=after)
            ),
            lambda plan: documents.visible_plan(self.principal, plan),
        )


class PlansSet(PlanEndpoint):
    @operation(
        "set_plan",
        action=Action.PLANS_MANAGE,
        summary="Create or replace a plan by name",
        description=(
            "A paused plan stays paused, and an unchanged schedule keeps its fire times. Refused for a plan that is "
            "declared in code. This request is idempotent."
        ),
        body=PlanSetRequest,
        responses={200: Returns(_PLAN, "The definition is active.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        body, definition = self.body(PlanSetRequest), _definition(self.principal, self.document)
        own_options = None if body.own_options is None else set(body.own_options)
        plan = editing.set_by_name(self.principal, body.name, definition, actor=self.actor, own_options=own_options)
        return self.respond_with_plan(plans.get(self.principal, plan.plan_id))


class PlansDelete(Endpoint):
    @operation(
        "delete_plan_by_name",
        action=Action.PLANS_MANAGE,
        summary="Delete a plan by name",
        description="Has the same effect as deleting the plan by its ID. This request is idempotent.",
        body=PlanName,
        responses={200: Returns(response_object(deleted=BOOLEAN), "`deleted` is false if no plan had the name.")},
        error_statuses=[409],
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(PlanName)
        plan_ids = editing.ids_of(self.principal, body.name, renamed=body.renamed)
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
            f"{syncing.WORKER_TIMEOUT_SECONDS} seconds after its last request, so repeat the request while it runs."
        ),
        body=PlanSyncRequest,
        responses={200: Returns(response_object(sync=ref("PlanSync")), "What was changed.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        # This checks only the structure, and the domain checks the values. One bad refresh must not fail the sync of
        # the other plans.
        body = read_structure(self.document, PlanSyncRequest)
        json_values = self.document.members()["plans"].elements()
        declared = [
            (plan.name, _definition(self.principal, json_value))
            for plan, json_value in zip(body.plans, json_values, strict=True)
        ]
        if body.stopping:
            synced = syncing.withdraw(self.principal, body.worker_id)
        else:
            synced = syncing.sync(
                self.principal,
                body.source,
                body.worker_id,
                declared,
                aliases={plan.name: list(plan.aliases) for plan in body.plans if plan.aliases},
                tasks=[DeclaredTask(task.handler, task.queue, list(task.aliases)) for task in body.tasks],
                options_digest=body.options_digest,
                refreshes=[refresh.answer() for refresh in body.refreshes],
                actor=self.actor,
            )
        document = asdict(synced)
        outdated = document.pop("to_refresh")
        if outdated:
            document["to_refresh"] = [{**plan._asdict(), "task": RawJson(plan.task)} for plan in outdated]
        return self.respond({"sync": document})


class Plan(PlanEndpoint):
    @operation(
        "get_plan",
        action=Action.PLANS_READ,
        summary="Get a plan",
        description="Includes the definition of the active version and the next five fire times.",
        responses={200: Returns(_PLAN, "The current plan.")},
    )
    def get(self, request: Request, plan_id: str) -> HttpResponse:
        return self.respond_with_plan(plans.get(self.principal, plan_id))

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
        return self.respond_with_plan(plans.get(self.principal, plan_id))


class PlanVersions(Endpoint):
    @operation(
        "create_plan_version",
        action=Action.PLANS_MANAGE,
        summary="Create a new version of a plan",
        description="Versions are immutable. A new version does not fire until you activate it.",
        body=PlanVersionRequest,
        responses={201: Returns(response_object(version=ref("PlanVersion")), "The version was created.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        self.body(PlanVersionRequest)  # This only validates the body.
        definition = _definition(self.principal, self.document)
        version = plans.add_version(self.principal, plan_id, definition, actor=self.actor)
        return self.respond({"version": documents.visible_plan_version(self.principal, version)}, status=201)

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
            lambda version: documents.visible_plan_version(self.principal, version),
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
            lambda limit, before: documents.visible_firings(
                self.principal, plans.firings(self.principal, plan_id, limit=limit, before=before)
            ),
            firing_document,
        )


class PlanActivate(PlanEndpoint):
    @operation(
        "activate_plan",
        action=Action.PLANS_MANAGE,
        summary="Activate a version of a plan",
        description="Replaces the active version immediately. Intervals are measured from the time of activation.",
        body=PlanActivation,
        responses={200: Returns(_PLAN, "Active.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        body = self.body(PlanActivation)
        plan = plans.activate(
            self.principal, plan_id, version=body.version, revision=int(body.revision), actor=self.actor
        )
        return self.respond_with_plan(plan)


class PlanPause(PlanEndpoint):
    @operation(
        "pause_plan",
        action=Action.PLANS_MANAGE,
        summary="Pause a plan",
        description=(
            "A paused plan fires only when triggered manually. Fire times that pass during the pause are not "
            "caught up. This request is idempotent."
        ),
        optional_body=PlanNote,
        responses={200: Returns(_PLAN, "Paused.")},
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        plan = plans.pause(self.principal, plan_id, note=self.body(PlanNote).note, actor=self.actor)
        return self.respond_with_plan(plan)


class PlanResume(PlanEndpoint):
    @operation(
        "resume_plan",
        action=Action.PLANS_MANAGE,
        summary="Resume a plan",
        description="The plan resumes at its next fire time. This request is idempotent.",
        optional_body=PlanNote,
        responses={200: Returns(_PLAN, "Resumed.")},
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        plan = plans.resume(self.principal, plan_id, note=self.body(PlanNote).note, actor=self.actor)
        return self.respond_with_plan(plan)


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
        optional_body=Empty,
        parameters=[IDEMPOTENCY_KEY],
        responses=ACCEPTED_RESPONSES,
        error_statuses=[409],
    )
    def post(self, request: Request, plan_id: str) -> HttpResponse:
        key = self.idempotency_key()
        self.body(Empty)  # This only validates the body.
        traceparent = self.context.traceparent
        accepted = firing.trigger(self.principal, plan_id, key=key, actor=self.actor, traceparent=traceparent)
        return self.accepted(accepted.receipt, accepted.task)
