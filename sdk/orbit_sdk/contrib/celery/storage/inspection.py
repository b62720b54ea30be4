"""Answers the commands of `control.inspect()` from the `Worker` and `Delivery` tables. No worker is asked.

Celery calls a running task *active*, a due one *reserved*, and one that is due later *scheduled*.
"""

import json
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import batched
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.app.utils import HIDDEN_SETTINGS
from django.db import router
from django.db.models import Q, QuerySet
from kombu.exceptions import ContentDisallowed, DecodeError

from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState, Worker
from orbit_sdk.contrib.celery.project import all_tasks, celery_app, find_task, orbit_backend
from orbit_sdk.contrib.celery.storage import deliveries
from orbit_sdk.contrib.celery.tenants import visible
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import clock, controls, entries
from orbit_sdk.contrib.django.sharing.heartbeat_files import HeartbeatFile
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.worker.outcomes import Fail

_log = logging.getLogger("orbit_sdk.celery")
_MASK = "********"
SILENCE_SECONDS_MAX = 15.0  # A worker without a heartbeat for this long is no longer listed.
CALLS_PER_QUERY = 200
_TIMER_PRIORITY = 6  # Celery reports this for every scheduled task.


@dataclass
class Node:
    """The live workers that share a node name, with their descriptions combined."""

    name: str
    inspected_at: float  # by the database's clock
    workers: list[str] = field(default_factory=list)  # their names, each `<node>:<pid>`
    queues: set[str] = field(default_factory=set)
    tasks: set[str] = field(default_factory=set)
    concurrency: int = 0
    processes: list[int] = field(default_factory=list)
    uptime: int = 0
    # Hooks run after the delivery has ended, while the task is still listed as active. This has the start time and
    # process ID of each such task, by reference.
    in_hooks: dict[str, tuple[float, int]] = field(default_factory=dict)


@dataclass(frozen=True)
class Call:
    delivery: Delivery
    message: Message
    is_sensitive: bool


def nodes(now: float | None = None) -> list[Node]:
    node_by_name: dict[str, Node] = {}
    # A web process can inspect the workers, and its clock may be off.
    now = now or clock.now_seconds(entries.database())
    for worker in Worker.objects.filter(seen_at__gt=now - SILENCE_SECONDS_MAX).order_by("name"):
        # On SQLite the heartbeats go to a file, so a recent row does not prove that the worker is alive.
        if heartbeat_file_of(worker.name).has_stopped(SILENCE_SECONDS_MAX):
            continue
        name = worker.name.rpartition(":")[0]
        description = json.loads(worker.description)
        node = node_by_name.setdefault(name, Node(name, now))
        node.workers.append(worker.name)
        node.queues.update(description["queues"])
        node.tasks.update(description["tasks"])
        node.concurrency += description["concurrency"]
        node.processes += description["processes"]
        node.uptime = max(node.uptime, round(now - description["started_at"]))
        node.in_hooks.update(description["in_hooks"])
    return list(node_by_name.values())


def heartbeat_file_of(worker_name: str) -> HeartbeatFile:
    return HeartbeatFile(router.db_for_write(Worker), f"worker {worker_name}")


def calls(found: Iterable[Delivery]) -> Iterator[Call]:
    """Yield each delivery with its message, unless that is unreadable."""
    for part in batched(found, CALLS_PER_QUERY, strict=False):
        submissions = _submissions_of(part)
        for delivery in part:
            if submission := submissions.get(delivery.reference):
                payload, is_sensitive = submission.get("payload"), bool(submission.get("sensitive"))
            else:
                task = orbit_backend().client.get_task(delivery.task_id or delivery.reference)
                payload, is_sensitive = task.payload, task.sensitive
            try:
                yield Call(delivery, deliveries.message_of(delivery, payload), is_sensitive)
            except Fail as failure:  # No valid message is left, as when a sensitive task's payload was erased.
                _log.warning("Task %s cannot be inspected: %s", delivery.task_id or delivery.reference, failure)


def _submissions_of(part: Iterable[Delivery]) -> dict[str, dict[str, Any]]:
    """Return the submissions in the deliveries' outbox entries, by reference. An entry may have been deleted."""
    found = controls.find_entries([delivery.reference for delivery in part])
    rows = OutboxEntry.objects.using(entries.database()).filter(pk__in=[entry.pk for entry in found.values()])
    return {reference_of(key): decode(request) for key, request in rows.values_list("key", "request")}


def _running(node: Node) -> QuerySet[Delivery]:
    running = Q(state=DeliveryState.RUNNING, worker__in=node.workers) | Q(reference__in=list(node.in_hooks))
    return visible(Delivery.objects.filter(running)).order_by("starts_at")


def _waiting(node: Node) -> QuerySet[Delivery]:
    """Return the node's waiting tasks.

    A queue's tasks are listed only for the first of its nodes by name, so that each task appears once.
    """
    earlier_nodes = [other for other in nodes(node.inspected_at) if other.name < node.name]
    queues = node.queues.difference(*(other.queues for other in earlier_nodes))
    return visible(deliveries.waiting()).filter(queue__in=queues).order_by("starts_at")


def _active(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    return [_describe(call, node, arguments) for call in calls(_running(node))]


def _reserved(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    """Describe as many due tasks as Celery's worker would prefetch."""
    prefetch_count = node.concurrency * int(celery_app().conf.worker_prefetch_multiplier)
    # In Celery, a prefetch count of 0 means no limit.
    due = _waiting(node).filter(starts_at__lte=node.inspected_at)[: prefetch_count or None]
    return [_describe(call, node, arguments) for call in calls(due)]


def _scheduled(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "eta": datetime.fromtimestamp(call.delivery.starts_at, UTC).isoformat(),
            "priority": _TIMER_PRIORITY,
            "request": _describe(call, node, arguments),
        }
        for call in calls(_waiting(node).filter(starts_at__gt=node.inspected_at))
    ]


def _query_task(node: Node, arguments: dict[str, Any]) -> dict[str, list[object]]:
    ids = arguments.get("ids") or ()
    if isinstance(ids, str):
        ids = [ids]
    digests = [reference_of(str(celery_id)) for celery_id in ids]
    matching_calls = calls((_waiting(node) | _running(node)).filter(id_digest__in=digests))
    return {
        call.message.id: [_listed_as(call.delivery, node), _describe(call, node, arguments)] for call in matching_calls
    }


def _listed_as(delivery: Delivery, node: Node) -> str:
    if delivery.state == DeliveryState.RUNNING or delivery.reference in node.in_hooks:
        return "active"
    return "scheduled" if delivery.starts_at > node.inspected_at else "reserved"


def _describe(call: Call, node: Node, arguments: dict[str, Any]) -> dict[str, Any]:
    """Describe a call as Celery's `Request.info()` does, but omit a sensitive task's arguments.

    `arguments` are those of the inspect command. With Celery's `safe`, the call's arguments are given as their reprs.
    """
    delivery, message = call.delivery, call.message
    is_running = _listed_as(delivery, node) == "active"
    started_at, pid = node.in_hooks.get(delivery.reference, (delivery.starts_at, delivery.pid))
    kombu_message = message.as_kombu(celery_app().conf.accept_content)
    args, kwargs = message.headers.get("argsrepr"), message.headers.get("kwargsrepr")
    if call.is_sensitive:
        args, kwargs = ("()", "{}") if arguments.get("safe") else ([], {})
    elif not arguments.get("safe"):
        with suppress(ContentDisallowed, DecodeError):  # One unreadable message must not fail a health check.
            args, kwargs = kombu_message.payload[:2]
    return {
        "id": message.id,
        "name": message.headers.get("shadow") or message.task_name,
        "type": message.task_name,
        "args": args,
        "kwargs": kwargs,
        "hostname": node.name,
        "time_start": started_at if is_running else None,
        "acknowledged": is_running,
        "delivery_info": {**kombu_message.delivery_info, "priority": message.properties["priority"]},
        "worker_pid": pid if is_running else None,
    }


def _active_queues(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    declared = celery_app().amqp.queues
    return [(declared.get(name) or declared.new_missing(name)).as_dict(recurse=True) for name in sorted(node.queues)]


def _registered(node: Node, arguments: dict[str, Any]) -> list[str]:
    names = set(node.tasks)
    if arguments.get("builtins"):
        names.update(name for name in all_tasks(celery_app()) if name.startswith("celery."))
    requested = map(str, arguments.get("taskinfoitems") or ())
    attributes = [attribute for attribute in requested if not attribute.startswith("_")]
    return [_with_attributes(name, attributes) if attributes else name for name in sorted(names)]


def _with_attributes(name: str, attributes: list[str]) -> str:
    task = find_task(celery_app(), name)
    values = {attribute: name if attribute == "name" else getattr(task, attribute, None) for attribute in attributes}
    attribute_text = " ".join(f"{attribute}={value}" for attribute, value in values.items() if value is not None)
    return f"{name} [{attribute_text}]" if attribute_text else name


def _stats(node: Node, arguments: dict[str, Any]) -> dict[str, Any]:
    pool = {"max-concurrency": node.concurrency, "processes": node.processes}
    return {"pid": int(node.workers[0].rpartition(":")[2]), "pool": pool, "uptime": node.uptime}


def _conf(node: Node, arguments: dict[str, Any]) -> dict[str, object]:
    """Return Celery's settings, masked. `conf.table()` would add Django's, and miss some of their secrets."""
    conf = celery_app().conf
    masked_settings: dict[str, object] = {}
    for name in sorted({*DEFAULTS, "deprecated_settings"}):
        is_secret = HIDDEN_SETTINGS.search(name) or name.endswith("connection_string")
        masked_settings[name] = _MASK if is_secret else _masked(getattr(conf, name, None))
    return masked_settings


def _masked(value: object) -> object:
    """Return a setting's value with the address of each URL masked. Mask a value of an unknown type as a whole."""
    if isinstance(value, str):
        scheme, separator, address = value.partition("://")
        if not address:
            return f"{scheme}{separator}"
        return f"{scheme}{separator}{_MASK}"
    if isinstance(value, list | tuple | set):
        return [_masked(item) for item in value]
    if isinstance(value, timedelta):
        return value.total_seconds()
    return value if value is None or isinstance(value, int | float) else _MASK


QUESTIONS: dict[str, Callable[[Node, dict[str, Any]], object]] = {
    "ping": lambda node, arguments: {"ok": "pong"},
    "active": _active,
    "active_queues": _active_queues,
    "conf": _conf,
    "query_task": _query_task,
    "registered": _registered,
    "reserved": _reserved,
    "scheduled": _scheduled,
    "stats": _stats,
}
