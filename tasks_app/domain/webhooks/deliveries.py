"""Delivers task outcomes to webhooks: signed, at least once, and in the order of the namespace's event feed.

Only one node may deliver to a webhook at a time, so the column `next_at` is both the time of the next attempt and a
lease. The delivering node keeps it in the future, and stops if it finds a value that it did not write. If a node dies
before recording a request, any node sends it again after `LEASE_SECONDS`.

Headers and signatures follow Standard Webhooks 1.0.0 (https://www.standardwebhooks.com).
"""

import base64
import hashlib
import hmac
import json
import random
import time
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import asdict, dataclass
from datetime import datetime
from functools import partial
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Any, Final

from django.conf import settings

from tasks_app import instants
from tasks_app.contract import celery_calls
from tasks_app.contract.idempotency_keys import is_direct_key, label_of
from tasks_app.contract.retries import RetryPolicy, backoff_ms
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.core.records.references import idempotency_keys
from tasks_app.domain.queries.event_feed import has_new_events, read_feed
from tasks_app.domain.tenants.credentials import operator_of
from tasks_app.ids import is_id
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.models import Event, Task, Webhook
from tasks_app.observability import telemetry
from tasks_app.outbound import call_once
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from tasks_app.states import FINAL_STATES, EventType, TaskState

SENT_STATES: Final = (*sorted(FINAL_STATES), TaskState.UNKNOWN)
# An event's type is usually its new state. If a reconciliation has ended an UNKNOWN task, the type is RECONCILED.
_SENT_TYPES: Final = {*(state.value for state in SENT_STATES), EventType.RECONCILED.value}
TIMEOUT_MS: Final = 15_000
LEASE_SECONDS: Final = 30
TURN_SECONDS: Final = 5.0  # after this time, the thread is released for other webhooks
THREADS: Final = 8
PAGE_EVENTS: Final = 500
RETRY: Final = RetryPolicy.safe(initial_backoff_ms=1_000, max_backoff_ms=300_000, multiplier=2)
PAUSED_AFTER_SECONDS: Final = 3 * 24 * 3600
RECENT_MAX: Final = 20
_GONE: Final = "410"  # With this HTTP status, the receiver asks for no more deliveries.
_IPV6_INTERNET: Final = ip_network("2000::/3")  # the range from which public IPv6 addresses are assigned
_6TO4: Final = ip_network("2002::/16")  # holds an IPv4 address, perhaps a private one

_DJANGO_CALL: Final = {"args", "kwargs", "priority"}

assert TIMEOUT_MS < LEASE_SECONDS * 1000, "no other node begins while a request is under way"


@dataclass(frozen=True, slots=True)
class Delivery:
    """The record of one request. `answer` is the HTTP status, or why there was none, and `ms` is the duration."""

    at: int
    type: str
    task_id: str
    answer: str
    ms: int
    is_taken: bool
    retry_after_ms: int = 0


def may_reach(address: str) -> bool:
    """Whether a webhook may connect to this IP address: it must be public or in `ORBIT_WEBHOOK_NETWORKS`.

    Otherwise anyone who can create a webhook could make a node call internal services.
    """
    parsed = ip_address(address.partition("%")[0])  # without the zone of an IPv6 address
    if any(parsed in network for network in settings.ORBIT.webhook_networks):
        return True
    if isinstance(parsed, IPv6Address) and (parsed not in _IPV6_INTERNET or parsed in _6TO4):
        return False
    return parsed.is_global and not parsed.is_multicast


def signature(secret: str, message_id: str, timestamp: int, body: bytes) -> str:
    key = base64.b64decode(secret.removeprefix("whsec_"))
    signed = b"%s.%d.%s" % (message_id.encode(), timestamp, body)
    return f"v1,{base64.b64encode(hmac.new(key, signed, hashlib.sha256).digest()).decode()}"


def send(hook: Webhook, message_id: str, kind: str, data: dict[str, Any], *, at: int | datetime) -> Delivery:
    content = {"type": kind, "timestamp": instants.format_rfc3339(at), "data": data}
    body = json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode()
    now_us = instants.process_now_us()
    secrets = [hook.secret]
    if hook.old_secret and hook.old_secret_until and hook.old_secret_until > instants.to_datetime(now_us):
        secrets.append(hook.old_secret)
    timestamp = now_us // US_PER_SECOND
    headers = {
        "webhook-id": message_id,
        "webhook-timestamp": str(timestamp),
        "webhook-signature": " ".join(signature(secret, message_id, timestamp, body) for secret in secrets),
    }
    answer = call_once(
        "POST", hook.url, timeout_ms=TIMEOUT_MS, body_bytes_max=4096, content=body,
        more_headers=headers, may_reach=may_reach,
    )  # fmt: skip
    telemetry.WEBHOOKS.labels(result="taken" if answer.is_success else "failed").inc()
    outcome = str(answer.status or answer.fault)
    task_id = data.get("task_id", "")
    return Delivery(now_us, kind, task_id, outcome, answer.elapsed_ms, answer.is_success, answer.retry_after_ms)


@dataclass(frozen=True, slots=True)
class Due:
    webhook_id: str
    application_id: str
    next_at: int


def due() -> list[Due]:
    """Returns the webhooks that are due and have new events.

    Events without a position count as new, because they get one only when the feed is read.
    """
    with reading() as tx:
        index = tx.dialect.force_unique_index("event_position_unique")
        rows = tx.rows(
            "SELECT w.webhook_id, n.application_id, w.next_at, w.namespace_id, w.position, w.since, h.position"
            " FROM orbit_webhook w JOIN orbit_namespace n ON n.namespace_id = w.namespace_id"
            " JOIN orbit_event_head h ON h.namespace_id = w.namespace_id"
            f" WHERE w.paused_at IS NULL AND w.next_at <= {tx.now_sql} AND (h.position > w.position OR"
            f" (SELECT e.event_id FROM orbit_event e{index} WHERE e.namespace_id = w.namespace_id"
            " AND e.position IS NULL LIMIT 1) IS NOT NULL) ORDER BY w.next_at"
        )
    return [
        Due(webhook_id, application_id, next_at)
        for webhook_id, application_id, next_at, namespace_id, position, since, head in rows
        # The query also matches unnumbered events from before the webhook's `since`, which `has_new_events` ignores.
        if head > position or has_new_events(namespace_id, after=position, since=since)
    ]


def deliver(due_hook: Due) -> None:
    """Takes the webhook's lease, and sends its events until none is left, a delivery fails or its turn is over."""
    lease_until = _store(due_hook.webhook_id, due_hook.next_at)
    hook = Webhook.objects.select_related("namespace__application").filter(webhook_id=due_hook.webhook_id).first()
    if lease_until is None or hook is None:
        return
    ends_at = time.monotonic() + TURN_SECONDS
    for position, event, data in _undelivered(hook):
        columns: dict[str, Any] = {"position": position}
        if event is not None:
            delivery = send(hook, event.event_id, f"task.{event.state.lower()}", data, at=event.created_at)
            crash_points.point("webhook.sent")
            columns |= _columns_after(hook, delivery, position)
        if time.monotonic() > ends_at:
            columns.setdefault("wait_ms", 0)
        lease_until = _store(due_hook.webhook_id, lease_until, **columns)
        has_released_lease = "wait_ms" in columns
        if lease_until is None or has_released_lease:
            return
        # The next `_columns_after` reads `recent` and the failures from `hook`, so it must match the stored row.
        for name, value in columns.items():
            setattr(hook, name, value)
    _store(due_hook.webhook_id, lease_until, wait_ms=0)


def _columns_after(hook: Webhook, delivery: Delivery, position: int) -> dict[str, Any]:
    recent = json.dumps([asdict(delivery), *json.loads(hook.recent)][:RECENT_MAX])
    if delivery.is_taken:
        return {"position": position, "recent": recent, "failures": 0, "failing_since": None}
    failures = hook.failures + 1
    since = delivery.at if hook.failing_since is None else instants.from_datetime(hook.failing_since)
    should_pause = delivery.answer == _GONE or delivery.at - since > PAUSED_AFTER_SECONDS * US_PER_SECOND
    backoff = backoff_ms(RETRY, failures, random.random())  # noqa: S311 - jitter
    return {
        "position": position - 1,  # The next try starts with this event again.
        "recent": recent,
        "failures": failures,
        "failing_since": since,
        "wait_ms": max(backoff, delivery.retry_after_ms),
        "paused_at": delivery.at if should_pause else None,
    }


def _store(webhook_id: str, lease_until: int, *, wait_ms: int = LEASE_SECONDS * 1000, **columns: Any) -> int | None:
    """Writes `columns`, and returns the new `next_at`. The default `wait_ms` takes the lease, and others release it.

    `lease_until` is the `next_at` that this node last read or wrote. Writes nothing and returns None if another node
    has taken the webhook, or it was paused or removed.
    """

    def run(tx: Tx) -> int | None:
        next_at = tx.now_us + wait_ms * US_PER_MS
        leased = Webhook.objects.filter(
            webhook_id=webhook_id, next_at=instants.to_datetime(lease_until), paused_at=None
        )
        return next_at if leased.update(next_at=next_at, **columns) else None

    return run_transaction(run)


def _undelivered(hook: Webhook) -> Iterator[tuple[int, Event | None, dict[str, Any]]]:
    """Yields (position, event, message data) for each event to send.

    After each page it yields (position, None, {}), so that the webhook moves past the events that it does not want.
    """
    position, is_last = hook.position, False
    principal = operator_of(hook.namespace_id)
    while not is_last:
        page = read_feed(principal, after=position, limit=PAGE_EVENTS, since=instants.from_datetime(hook.since))
        events_to_send = [event for event in page.events if _is_wanted(hook, event)]
        facts = _facts_by_task(events_to_send)
        for event in events_to_send:
            data = {"task_id": event.task_id, "state": event.state, "queue_id": event.queue_id}
            about_task = facts.get(event.task_id, {}) | _facts_when_unknown(event)
            about_task["result_id"] = result_id_of(event.task_id)
            yield event.position or 0, event, data | owner_names(hook) | about_task
        position, is_last = page.next_position, not page.events
        yield position, None, {}


def _facts_by_task(events: list[Event]) -> dict[str, dict[str, Any]]:
    """Returns what a message says about each task. That never includes a payload, result or error message."""
    tasks = with_ids(Task, {event.task_id for event in events})
    rows = tasks.values_list("task_id", "queue__name", "handler__handler", "attempts", "error_code")
    names = ("queue", "handler", "attempts", "error_code")
    return {task_id: dict(zip(names, values, strict=True)) for task_id, *values in rows}


def _facts_when_unknown(event: Event) -> dict[str, Any]:
    """Reads the facts from an UNKNOWN event, because a task can leave that state, and its row may then differ."""
    recorded = json.loads(event.data or "{}") if event.state == TaskState.UNKNOWN else {}
    if "attempt" not in recorded:
        return {}
    return {"attempts": recorded["attempt"], "error_code": recorded.get("error_code")}


def owner_names(hook: Webhook) -> dict[str, str]:
    return {"application": hook.namespace.application.name, "namespace": hook.namespace.name}


def _is_wanted(hook: Webhook, event: Event) -> bool:
    return (
        event.type in _SENT_TYPES
        and event.state in hook.states.split()
        and (not hook.queue_ids or event.queue_id in hook.queue_ids.split())
    )


class Deliveries:
    """Delivers in a thread pool shared fairly by applications, so that a hanging receiver delays no other tenant."""

    def __init__(self) -> None:
        self._pool = BoundedPool("orbit-webhooks", threads=THREADS, waiting_max=0)

    def step(self) -> None:
        for due_hook in due():
            try:
                future = self._pool.submit(partial(deliver, due_hook), key=due_hook.application_id)
                future.add_done_callback(_log_failure)
            except PoolSaturated:
                continue  # No thread is available. The webhook stays due for the next step.


def _log_failure(future: Future[None]) -> None:
    if error := future.exception():
        telemetry.loop_failing("webhooks", error)


def result_id_of(task_id: str) -> str | None:
    """Returns the ID by which the task's submitter knows it, or None if retention or erasure has removed that.

    A replay has the ID of its original, so this follows the replays back. It looks in each task's payload first,
    because a replay's copy of the payload is still there after retention has deleted the original.
    """
    while task := Task.objects.select_related("handler").defer("result", "error").filter(pk=task_id).first():
        if found := _in_payload(task):
            return found
        if task.replayed_from is None:
            return _from_key(task)
        task_id = task.replayed_from
    return None


def _in_payload(task: Task) -> str | None:
    """Returns the result ID from a payload that the SDK has written, or None.

    An `id` in any other payload is the user's data, which no webhook may reveal.
    """
    if task.handler.handler_version == celery_calls.VERSION:
        call = celery_calls.celery_call(task.payload)
        return call.id if call else None
    payload = json.loads(task.payload, parse_int=float)  # Python refuses to convert a very long integer.
    if not isinstance(payload, dict) or payload.keys() - {"id", "typed"} != _DJANGO_CALL:
        return None
    if "id" not in payload:  # The call bypassed the outbox, so its caller got the ID of the original task.
        return None if task.replayed_from else task.task_id
    return payload["id"] if isinstance(payload["id"], str) and is_id(payload["id"]) else None


def _from_key(task: Task) -> str | None:
    """Derives the result ID from the task's idempotency key."""
    if task.reference is None:
        return task.task_id
    key = idempotency_keys([task.task_id]).get(task.task_id, "")
    if task.handler.handler_version == celery_calls.VERSION:
        return label_of(key)  # The key of a Celery call begins with Celery's task ID.
    # Without an outbox, the caller got the task's own ID. With one, it got the reference.
    return task.task_id if is_direct_key(key) else task.reference
