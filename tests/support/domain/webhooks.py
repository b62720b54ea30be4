"""Creates webhooks and delivers their events."""

from typing import Any

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.webhooks import webhooks
from tasks_app.domain.webhooks.deliveries import deliver, due
from tasks_app.domain.webhooks.webhooks import Subscription
from tasks_app.ids import new_id
from tasks_app.models import Webhook
from tests.tasks_app.factories import SECOND, Tenant, finish, now, run_one, submit

ANNA = Operator("anna", frozenset({Right.MANAGE_WEBHOOKS.value}))
ALL = ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED", "UNKNOWN")


def make(tenant: Tenant, url: str, *, states: Any = ALL, queue_ids: Any = ()) -> Webhook:
    key = new_id(now())
    webhooks.make(ANNA, tenant.namespace_id, Subscription("shop", url, states, queue_ids), key=key)
    return Webhook.objects.get(webhook_id=key)


def end(tenant: Tenant, report: Report = Report.SUCCEEDED, **fields: Any) -> str:
    task_id = submit(tenant, **fields)
    finish(run_one(tenant, **({"queue_ids": [fields["queue_id"]]} if "queue_id" in fields else {})), report)
    return task_id


def deliver_due() -> int:
    found = due()
    for one in found:
        deliver(one)
    return len(found)


def time_passes(seconds: int) -> None:
    run_transaction(lambda tx: tx.execute("UPDATE orbit_webhook SET next_at = next_at - %s", [seconds * SECOND]))
