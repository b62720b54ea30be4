"""What an operator meets, and what each action of the site is tried on."""

import json
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.contrib import admin
from django.db.models import Model
from django.test import Client
from django.urls import reverse

from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.display import key_links
from tasks_app.admin.forms.actions import AdminAction
from tasks_app.contract.retries import RetryPolicy
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import read_definition
from tasks_app.domain.tenants import handlers, queues
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.webhooks.webhooks import Subscription
from tasks_app.ids import new_id
from tasks_app.models import Application, Credential, FairnessKey, Handler, Namespace, Plan, Queue, Task, Webhook
from tasks_app.rules.attempt_items import Hold, StepEvent
from tasks_app.states import RetryMode
from tasks_app.wire.strict_json import parse_document
from tests.support.domain.snoozes import snooze
from tests.tasks_app import factories
from tests.tasks_app.api.callers import plan_definition
from tests.tasks_app.factories import Tenant, claim_one, finish, lose, now, pause, reconcile, step, submit, wait
from workers_app.models import WorkerSession
from workers_app.operators import Right as WorkersRight

GROUPS = ("viewer", "operator", "admin")
START, TASKS = "/admin/", "/admin/tasks_app/task/"
BOSS = Operator("boss", frozenset(right.value for right in (*Right, *WorkersRight)))


class World:
    """Rows of one tenant, made when they are asked for."""

    def __init__(self, tenant: Tenant) -> None:
        self.tenant = tenant

    def ready(self, **fields: Any) -> Task:
        return task(submit(self.tenant, **fields))

    def unknown(self, **fields: Any) -> Task:
        offer = self.started(**fields)
        lose(offer)
        return task(offer.task.task_id)

    def half_done(self, **fields: Any) -> Task:
        """Its worker was lost in the middle of a step."""
        offer = self.started(payload='{"order": 4711, "amount": "120.00 EUR"}', **fields)
        step(offer, "price", result='{"total": "120.00"}')
        step(offer, "charge the card", StepEvent.BEGUN)
        lose(offer)
        return task(offer.task.task_id)

    def misinformed(self) -> Task:
        """It failed behind a step of which a person had said the wrong thing."""
        left = self.half_done()
        reconcile(self.tenant, left.task_id, Decision.CONTINUE, step="charge the card", result='"R-77"')
        finish(self.resumed(), Report.FAILED)
        return task(left.task_id)

    def resumed(self) -> Any:
        """The next attempt of a task with recorded steps."""
        offer = claim_one(self.tenant, supports_steps=True)
        factories.start_knowing_steps(self.tenant, offer)
        return offer

    def waiting(self) -> Task:
        offer = self.started()
        wait(offer, "approved")
        return task(offer.task.task_id)

    def failed(self, **fields: Any) -> Task:
        offer = self.started(**fields)
        finish(offer, Report.FAILED)
        return task(offer.task.task_id)

    def wrongly_signaled(self) -> Task:
        offer = self.started()
        factories.signal(self.tenant, offer, "approved", '{"bye": "ann"}')
        finish(offer, Report.FAILED)
        return task(offer.task.task_id)

    def failed_with_a_queued_child(self) -> Task:
        offer = self.started()
        factories.submit_child(self.tenant, offer)
        finish(offer, Report.FAILED)
        return task(offer.task.task_id)

    def failed_safely(self) -> Task:
        """It failed for good although it may be repeated."""
        return self.failed(retry=RetryPolicy(RetryMode.SAFE, 1, 0, 0, 1))

    def retried(self) -> Task:
        """The new task is not due yet."""
        source = self.failed_safely()
        replays.replay(self.tenant.principal, source.task_id, key=str(uuid.uuid4()), delay_ms=60_000, actor=SYSTEM)
        return task(source.task_id)

    def started(self, **fields: Any) -> Any:
        submit(self.tenant, **fields)
        return factories.run_one(self.tenant)

    def queue(self) -> Queue:
        return Queue.objects.select_related("namespace").get(queue_id=self.tenant.queue_id)

    def unused_queue(self) -> Queue:
        return Queue.objects.get(queue_id=self.tenant.queue())

    def paused_queue(self) -> Queue:
        pause(self.tenant)
        return self.queue()

    def held_queue(self) -> Queue:
        snooze(self.started(), Hold.QUEUE)
        return self.queue()

    def held_key(self) -> FairnessKey:
        key = self.fairness_key()
        snooze(self.started(fairness_key=key.fairness_key), Hold.FAIRNESS_KEY)
        key.held_until = self.queue().keys_held_until
        return key

    def fairness_key(self, name: str = "customer:42", **settings: Any) -> FairnessKey:
        """As the site addresses it. Without `settings`, the key has no row."""
        if settings:
            queues.amend_key(self.tenant.principal, self.tenant.queue_id, name, settings, actor=SYSTEM)
        key = FairnessKey(queue=self.queue(), fairness_key=name, paused=settings.get("paused", False))
        key.pk = key_links.object_id(key.queue_id, name)
        return key

    def handler(self, *, paused: bool = False) -> Handler:
        handler = self.ready().handler
        if paused:
            handlers.pause(self.tenant.principal, handler.handler, reason="a bug", actor=SYSTEM)
        return handler

    def application(self) -> Application:
        return Application.objects.get(application_id=self.tenant.application_id)

    def paused_application(self) -> Application:
        pause(self.tenant)
        return self.application()

    def namespace(self) -> Namespace:
        return Namespace.objects.get(namespace_id=self.tenant.namespace_id)

    def credential(self) -> Credential:
        return Credential.objects.get(credential_id=factories.make_credential(self.tenant).credential_id)

    def worker_session(self, **columns: Any) -> WorkerSession:
        """Of a worker that is connected."""
        moment = now()
        usual = {
            "session_id": new_id(moment), "namespace_id": self.tenant.namespace_id, "worker_name": "w1", "capacity": 4,
            "credential_id": self.tenant.credential_id, "queue_ids": json.dumps([self.tenant.queue_id]),
            "handlers": '[["h", "1"]]', "resource_keys": True, "node_id": "n1", "connection_id": new_id(moment),
            "opened_at": moment, "connected_at": moment, "seen_at": moment,
        }  # fmt: skip
        return WorkerSession.objects.get(pk=WorkerSession.objects.create(**usual | columns).pk)

    def webhook(self, **columns: Any) -> Webhook:
        """At an address that no node may call."""
        key, wish = new_id(now()), Subscription("shop", "http://127.0.0.1:9/orbit", ("FAILED",))
        webhooks.make(BOSS, self.tenant.namespace_id, wish, key=key)
        Webhook.objects.filter(webhook_id=key).update(**columns)
        return Webhook.objects.get(webhook_id=key)

    def plan(self, *, paused: bool = False) -> Plan:
        schedule = {"cron": "0 3 * * *", "timezone": "Europe/Berlin"}
        document = plan_definition(self.tenant.queue_id, schedule=schedule, misfire="FIRE_ONCE")
        definition = read_definition(parse_document(json.dumps(document)))
        made = plans.create(self.tenant.principal, f"plan {uuid.uuid4()}", definition, actor=SYSTEM).plan
        if paused:
            plans.pause(self.tenant.principal, made.plan_id, note="closed", actor=SYSTEM)
        return Plan.objects.get(plan_id=made.plan_id)


def task(task_id: str) -> Task:
    return Task.objects.select_related("namespace").get(task_id=task_id)


# -- actions


@dataclass(frozen=True)
class Case:
    """How an action is tried: what it is done to, what is entered, who may, and what the audit then holds."""

    make: Callable[[World], Model]
    audited_as: str
    groups: tuple[str, ...]
    entered: dict[str, Any]


OPERATORS = ("operator", "admin")
ADMINS = ("admin",)
WHY = {"reason": "I looked"}

CASES: dict[str, Case] = {
    "task.reconcile": Case(
        World.unknown, "task.reconcile_failed", OPERATORS, {"decision": "FAILED", "result": "", **WHY}
    ),
    "task.decide": Case(
        World.half_done, "task.reconcile_continue", OPERATORS, {"decision": "CONTINUE", "result": '{"id": 7}', **WHY}
    ),
    "task.correct": Case(
        World.misinformed, "task.correct-step", OPERATORS, {"step": "charge the card", "result": '{"id": 7}', **WHY}
    ),
    "task.signal": Case(World.waiting, "task.signal", OPERATORS, {"name": "approved", "payload": "", **WHY}),
    "task.retry": Case(World.failed_safely, "task.replayed", OPERATORS, {}),
    "task.undo-retry": Case(World.retried, "task.replay_undone", OPERATORS, {}),
    "task.cancel": Case(World.ready, "task.cancel", OPERATORS, WHY),
    "task.run-now": Case(lambda world: world.ready(delay_ms=3_600_000), "task.run_now", OPERATORS, WHY),
    "task.replay": Case(World.failed, "task.replayed", OPERATORS, {"priority": "3", **WHY}),
    "task.edit-and-replay": Case(World.failed, "task.replayed", OPERATORS, {"payload": "[1]", **WHY}),
    "task.correct-signal": Case(
        World.wrongly_signaled,
        "task.replayed",
        OPERATORS,
        {"signal": "approved", "correction": "replace", "payload": '{"by": "ann"}', **WHY},
    ),
    "task.cancel-unknown": Case(World.unknown, "task.cancel", OPERATORS, WHY),
    "task.cancel-children": Case(World.failed_with_a_queued_child, "task.cancel", OPERATORS, WHY),
    "task.dismiss": Case(World.failed, "task.dismiss", OPERATORS, WHY),
    "queue.pause": Case(World.queue, "queue.pause", OPERATORS, WHY),
    "queue.resume": Case(World.paused_queue, "queue.resume", OPERATORS, {}),
    "queue.lift-hold": Case(World.held_queue, "queue.lift_hold", OPERATORS, {}),
    "queue.delete": Case(World.unused_queue, "queue.delete", ADMINS, WHY),
    "queue.limits": Case(World.queue, "queue.change", ADMINS, {"max_running": "7", "weight": "1"}),
    "fairnesskey.pause": Case(World.fairness_key, "queue.pause_key", OPERATORS, WHY),
    "fairnesskey.resume": Case(lambda world: world.fairness_key(paused=True), "queue.resume_key", OPERATORS, {}),
    "fairnesskey.lift-hold": Case(World.held_key, "queue.lift_hold", OPERATORS, {}),
    "fairnesskey.limits": Case(World.fairness_key, "queue.change_key", ADMINS, {"weight": "3", "max_running": "7"}),
    "handler.pause": Case(World.handler, "handler.pause", OPERATORS, WHY),
    "handler.resume": Case(lambda world: world.handler(paused=True), "handler.resume", OPERATORS, {}),
    "application.quotas": Case(World.application, "application.set", ADMINS, {"max_running": "9"}),
    "application.pause-queues": Case(World.application, "queue.pause", OPERATORS, WHY),
    "application.resume-queues": Case(World.paused_application, "queue.resume", OPERATORS, {}),
    "namespace.limits": Case(World.namespace, "namespace.set", ADMINS, {"resource_limit": "2"}),
    "namespace.issue-credential": Case(
        World.namespace, "credential.issue", ADMINS, {"actions": ["tasks:read", "tasks:submit"]}
    ),
    "credential.rotate": Case(World.credential, "credential.rotate", ADMINS, {"overlap_seconds": "60"}),
    "credential.revoke": Case(World.credential, "credential.revoke", ADMINS, WHY),
    "namespace.add-webhook": Case(
        World.namespace, "webhook.make", ADMINS, {"name": "a", "url": "https://example.com/", "states": ["FAILED"]}
    ),
    "webhook.test": Case(World.webhook, "webhook.test", ADMINS, {}),
    "webhook.change": Case(
        World.webhook, "webhook.change", ADMINS, {"name": "b", "url": "https://example.com/b", "states": ["UNKNOWN"]}
    ),
    "webhook.resume": Case(lambda world: world.webhook(failures=3), "webhook.resume", ADMINS, {"skip": "1"}),
    "webhook.pause": Case(World.webhook, "webhook.pause", ADMINS, WHY),
    "webhook.rotate": Case(World.webhook, "webhook.rotate", ADMINS, {}),
    "webhook.remove": Case(World.webhook, "webhook.remove", ADMINS, WHY),
    "plan.edit": Case(World.plan, "plan.edit", ADMINS, {"cron": "0 4 * * *", "timezone": "UTC"}),
    "plan.delete": Case(World.plan, "plan.delete", ADMINS, WHY),
    "plan.pause": Case(World.plan, "plan.pause", OPERATORS, WHY),
    "plan.resume": Case(lambda world: world.plan(paused=True), "plan.resume", OPERATORS, WHY),
    "plan.trigger": Case(World.plan, "plan.trigger", OPERATORS, {}),
    "workersession.drain": Case(World.worker_session, "worker.drain", OPERATORS, WHY),
}


def pages() -> list[OrbitModelAdmin]:
    """Every page of Orbit's own models."""
    return [page for page in admin.site._registry.values() if isinstance(page, OrbitModelAdmin)]


def actions() -> dict[str, tuple[OrbitModelAdmin, AdminAction]]:
    return {
        f"{page.model._meta.model_name}.{action.name}": (page, action)
        for page in pages()
        for action in page.object_actions
    }


def address(name: str, target: Model) -> str:
    page, action = actions()[name]
    return page.action_address(target, action)


def form_of(client: Client, name: str, target: Model) -> dict[str, Any]:
    """What the page's form would send: the hidden and required fields as rendered, and what the case enters."""
    form = client.get(address(name, target)).context["form"]
    hidden = {field.html_name: field.value() or "" for field in form.hidden_fields()}
    prefilled = {one.html_name: one.value() for one in form.visible_fields() if one.field.required and one.value()}
    return {**hidden, **prefilled, **CASES[name].entered}


def send(client: Client, name: str, target: Model, **changes: Any) -> Any:
    """Opens the page of an action and sends its form."""
    return client.post(address(name, target), {**form_of(client, name, target), **changes})


def detail(target: Model) -> str:
    return reverse(f"admin:{target._meta.app_label}_{target._meta.model_name}_change", args=[target.pk])


def url(name: str, *args: str) -> str:
    return reverse(f"admin:tasks_app_{name}", args=args)


def text(response: Any) -> str:
    assert response.status_code == 200, response.content
    return response.content.decode()
