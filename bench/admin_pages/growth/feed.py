"""The first readers of an event feed that nobody has read, and many subscribers of one feed."""

import asyncio
import dataclasses
import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from ipaddress import ip_network

from django.conf import settings
from django.db import connection
from django.db.models import Count

from bench.admin_pages.growth import Case
from orbit_project.serving.admission import Throttle
from orbit_project.serving.subscriptions.subscribers import Subscribers
from orbit_project.serving.subscriptions.subscription import Subscription
from tasks_app import ids
from tasks_app.api.requests.cursors import feed_start
from tasks_app.databases.columns import EVENT_COLUMNS
from tasks_app.databases.transactions import Tx, database_now_us, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.operators.rights import Operator, Right
from tasks_app.domain.queries import event_feed
from tasks_app.domain.tenants.credentials import issue_credential, operator_of
from tasks_app.domain.webhooks import deliveries, webhooks
from tasks_app.limits import PAGE_LIMIT_MAX
from tasks_app.models import Credential, Event, Queue, Task, Webhook
from tasks_app.runtime.overload import Load
from tasks_app.runtime.threads import BoundedPool
from tests.support.databases import connect
from tests.support.receiver import Receiver
from workers_app.hint_relay import HintRelay

SUBSCRIBERS = 200
_PRUNED_TASK = "0" * 32  # the task of the events that the cases write


def cases() -> Iterator[Case]:
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))
    busiest = Task.objects.values("queue_id").annotate(tasks=Count("pk")).order_by("-tasks")[0]
    queue = Queue.objects.get(pk=busiest["queue_id"])
    _forget_positions(queue)

    with Receiver() as receiver:
        webhook_id = _make_webhook(queue, receiver.url)
        yield Case("A new webhook, while nothing happens", partial(_deliver, webhook_id, receiver))
        run_transaction(partial(_write_event, queue))
        yield Case("The first message of a webhook", partial(_deliver, webhook_id, receiver))
        Webhook.objects.filter(pk=webhook_id).delete()

    yield Case("A reader with after=now", partial(_read_to_end, queue, "now"))
    token = _issue_token(queue)
    yield Case("A subscriber with events=false", lambda: _read([Subscription(token, "events=false")]))

    subscriptions = [Subscription(_issue_token(queue), "after=now") for _ in range(SUBSCRIBERS)]
    _vacuum("orbit_credential")
    _read(subscriptions)
    run_transaction(partial(_write_event, queue))
    yield Case(f"An event for {SUBSCRIBERS} subscribers", partial(_read, subscriptions))
    Credential.objects.filter(pk__in=[subscription.principal.credential_id for subscription in subscriptions]).delete()

    _forget_positions(queue)
    yield Case("A reader of the last 1,000 events", partial(_read_to_end, queue, "-1000"))


def _forget_positions(queue: Queue) -> None:
    """Makes the namespace look as if nobody had read its feed."""
    Event.objects.filter(task_id=_PRUNED_TASK).delete()
    _run_slow("UPDATE orbit_event SET position = NULL WHERE namespace_id = %s AND position > 0", queue.namespace_id)
    _vacuum("orbit_event")


def _vacuum(table: str) -> None:
    if connection.vendor == "postgresql":
        _run_slow(f"VACUUM ANALYZE {table}")


def _run_slow(sql: str, *params: str) -> None:
    """Runs a statement on a connection of its own, because Orbit's have a time limit."""
    with closing(connect(os.environ["ORBIT_DATABASE_URL"])) as unlimited:
        unlimited.cursor().execute(sql, params or None)


def _make_webhook(queue: Queue, url: str) -> str:
    operator, key = Operator("bench", frozenset({Right.MANAGE_WEBHOOKS.value})), ids.new_id(database_now_us())
    webhooks.make(operator, queue.namespace_id, webhooks.Subscription("bench", url, ["FAILED"]), key=key)
    return key


def _issue_token(queue: Queue) -> str:
    actions = ["tasks:read"]
    issue = partial(issue_credential, namespace_id=queue.namespace_id, actions=actions, queue_ids=None, actor=SYSTEM)
    return run_transaction(issue).token


def _write_event(queue: Queue, tx: Tx) -> None:
    row = (ids.new_id(tx.now_us), queue.namespace_id, _PRUNED_TASK, queue.pk, "FAILED", 1, "FAILED", tx.now_us, None)
    tx.insert("orbit_event", EVENT_COLUMNS, [row])


def _deliver(webhook_id: str, receiver: Receiver) -> int:
    for due in deliveries.due():
        if due.webhook_id == webhook_id:
            deliveries.deliver(due)
    return len(receiver.got)


def _read_to_end(queue: Queue, start: str) -> str:
    principal = operator_of(queue.namespace_id)
    after, since = feed_start(principal, start).place
    while (page := event_feed.read_feed(principal, after=after, since=since, limit=PAGE_LIMIT_MAX)).events:
        after = page.next_position
    return "up to date"


def _read(subscriptions: Sequence[Subscription]) -> int:
    """Reads as a server does after a change, and returns the number of messages."""

    async def read_together() -> list[list[str]]:
        subscribers = Subscribers(
            BoundedPool("bench", threads=2, waiting_max=SUBSCRIBERS), HintRelay(), Throttle(Load())
        )
        return await asyncio.gather(*map(subscribers.read, subscriptions))

    return sum(map(len, asyncio.run(read_together())))
