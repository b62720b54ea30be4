"""Answers the commands of `control.inspect()`. The workers of one host answer as one node."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from kombu.exceptions import ContentDisallowed, DecodeError

from orbit_sdk.contrib.celery.deliveries import message_of
from orbit_sdk.contrib.celery.models import Delivery, State, Worker
from orbit_sdk.contrib.celery.project import celery_app, orbit_backend
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.jsoncodec import decode

SILENCE_SECONDS_MAX = 15.0
_TIMER_PRIORITY = 6  # Celery reports this for every scheduled task.


@dataclass
class Node:
    name: str
    workers: list[str] = field(default_factory=list)
    queues: set[str] = field(default_factory=set)
    tasks: set[str] = field(default_factory=set)
    concurrency: int = 0


def nodes() -> list[Node]:
    found: dict[str, Node] = {}
    for worker in Worker.objects.filter(seen_at__gt=time.time() - SILENCE_SECONDS_MAX).order_by("name"):
        name, description = worker.name.rpartition(":")[0], json.loads(worker.description)
        node = found.setdefault(name, Node(name))
        node.workers.append(worker.name)
        node.queues.update(description["queues"])
        node.tasks.update(description["tasks"])
        node.concurrency += description["concurrency"]
    return list(found.values())


def _active(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    running = Delivery.objects.filter(state=State.RUNNING, worker__in=node.workers).order_by("starts_at")
    return [_describe(delivery, node, is_safe=bool(arguments.get("safe"))) for delivery in running]


def _scheduled(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    """No worker holds these tasks, so the first node that serves a queue lists them."""
    queues = node.queues.difference(*(other.queues for other in nodes() if other.name < node.name))
    waiting = Delivery.objects.filter(state=State.WAITING, queue__in=queues, starts_at__gt=time.time())
    not_started = {"time_start": None, "acknowledged": False, "worker_pid": None}
    return [
        {
            "eta": datetime.fromtimestamp(delivery.starts_at, UTC).isoformat(),
            "priority": _TIMER_PRIORITY,
            "request": {**_describe(delivery, node, is_safe=False), **not_started},
        }
        for delivery in waiting.order_by("starts_at")
    ]


def _describe(delivery: Delivery, node: Node, *, is_safe: bool) -> dict[str, Any]:
    if (entry := entries.find(delivery.reference)) is not None:
        message = message_of(delivery, decode(entry.request)["payload"])
    else:
        message = message_of(delivery, orbit_backend().client.get_task(delivery.task_id).payload)
    received = message.as_kombu(celery_app().conf.accept_content)
    args, kwargs = message.headers["argsrepr"], message.headers["kwargsrepr"]
    if not is_safe:
        with suppress(ContentDisallowed, DecodeError):  # One unreadable message must not fail a health check.
            args, kwargs = received.payload[:2]
    return {
        "id": message.id,
        "name": message.headers.get("shadow") or message.task_name,
        "type": message.task_name,
        "args": args,
        "kwargs": kwargs,
        "hostname": node.name,
        "time_start": delivery.starts_at,
        "acknowledged": True,
        "delivery_info": {**received.delivery_info, "priority": message.properties["priority"]},
        "worker_pid": delivery.pid,
    }


def _active_queues(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    declared = celery_app().amqp.queues
    return [(declared.get(name) or declared.new_missing(name)).as_dict(recurse=True) for name in sorted(node.queues)]


QUESTIONS: dict[str, Callable[[Node, dict[str, Any]], object]] = {
    "ping": lambda node, arguments: {"ok": "pong"},
    "active": _active,
    "active_queues": _active_queues,
    "registered": lambda node, arguments: sorted(node.tasks),
    "scheduled": _scheduled,
    "stats": lambda node, arguments: {"pool": {"max-concurrency": node.concurrency}},
}
