"""Serves the health probes, and `/metrics` with the latest observation of the whole system.

Orbit's server answers two probes itself, without these views: `/healthz` always, and `/readyz` while it shuts down.

An *observation* is a snapshot of all queues that a periodic job stores in the database, so a scrape never counts tasks.
Every server exports the same snapshot: take `max` over servers, never `sum`. A *drift* is the error of a stored
counter.
"""

import hmac
import platform
from collections.abc import Iterable
from typing import Any

from django.conf import settings
from django.db import Error, connections
from django.http import HttpRequest, HttpResponse, JsonResponse
from prometheus_client import CONTENT_TYPE_LATEST, disable_created_metrics, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import REGISTRY, Collector, CollectorRegistry

from tasks_app.api.responses.envelope import STATUS, safe_only, unknown_path
from tasks_app.contract.version import VERSION
from tasks_app.databases.error_codes import ROLLED_BACK_CODES
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain.core.claims.claims import EmptyReason
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS, seconds_ago
from tasks_app.domain.upkeep import observation
from tasks_app.domain.upkeep.observation import Observation
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import FiringStatus, Node, NodeState
from tasks_app.observability import telemetry
from tasks_app.observability.task_metrics import QUEUE_LABELS
from tasks_app.runtime import readiness


@safe_only
def live(request: HttpRequest) -> HttpResponse:
    """Never queries the database: restarting a node does not help when the database hangs."""
    return JsonResponse({"status": "ok"}, headers={"Cache-Control": "no-store"})


@safe_only
def ready(request: HttpRequest) -> HttpResponse:
    found = readiness.findings()
    reasons = [f"{name}: {problem}" for name, problem in found.items() if problem is not None]
    document: dict[str, Any] = {"status": "unavailable", "reasons": reasons} if reasons else {"status": "ok"}
    if "verbose" in request.GET:
        document["checks"] = {name: problem or "ok" for name, problem in found.items()}
    if "roles" in request.GET and not reasons:
        document["roles"] = _running_roles()
    return JsonResponse(document, status=503 if reasons else 200, headers={"Cache-Control": "no-store"})


def _running_roles() -> list[str]:
    nodes = Node.objects.filter(heartbeat_at__gte=seconds_ago(SILENT_NODE_SECONDS)).exclude(state=NodeState.STOPPED)
    return sorted({role for roles in nodes.values_list("roles", flat=True) for role in roles.split()})


@safe_only
def metrics(request: HttpRequest) -> HttpResponse:
    """For Prometheus. A request without the token gets a 404, even on loopback, where it may come from a proxy."""
    token, sent = settings.ORBIT.metrics_token, request.headers.get("Authorization", "")
    has_token = token is not None and hmac.compare_digest(sent.encode(), f"Bearer {token}".encode())
    if not has_token:
        return unknown_path(request)
    return HttpResponse(generate_latest(EXPORTED_REGISTRY), content_type=CONTENT_TYPE_LATEST)


class ObservationCollector(Collector):
    def describe(self) -> Iterable[Metric]:
        return []  # otherwise the registry would call collect() at import time

    def collect(self) -> Iterable[Metric]:
        build = GaugeMetricFamily(
            "orbit_build_info",
            "Always 1; the labels give the Orbit version, Python version and database",
            labels=("version", "python", "database"),
        )
        build.add_metric([VERSION, platform.python_version(), connections[DATABASE].vendor], 1)
        yield build
        try:
            snapshot, is_readable = observation.latest(), True
        except Error as error:
            telemetry.observation_unreadable(error)
            snapshot, is_readable = None, False
        yield GaugeMetricFamily(
            "orbit_observation_readable",
            "1 if the latest observation could be read from the database",
            int(is_readable),
        )
        if snapshot is not None:
            yield from _observation_gauges(snapshot)
            yield from _backlog_gauges(snapshot)
            yield from _queue_gauges(snapshot)
            yield from _application_gauges(snapshot)
            yield from _attention_gauges(snapshot)
            yield from _consistency_gauges(snapshot)


def _observation_gauges(snapshot: Observation) -> Iterable[Metric]:
    yield GaugeMetricFamily(
        "orbit_observation_timestamp_seconds", "Time of the latest observation", snapshot.taken_at / US_PER_SECOND
    )
    yield GaugeMetricFamily("orbit_observation_seconds", "Duration of the latest observation", snapshot.seconds)
    yield GaugeMetricFamily(
        "orbit_observation_queues_left_out",
        "Queues with unfinished tasks that the observation skipped",
        snapshot.left_out,
    )
    yield GaugeMetricFamily(
        "orbit_observation_tasks_left_out",
        "Queued tasks in long queues that the observation did not count",
        snapshot.cut,
    )


def _backlog_gauges(snapshot: Observation) -> Iterable[Metric]:
    waiting = GaugeMetricFamily(
        "orbit_backlog_tasks",
        "Due tasks that have not been claimed, by queue and priority",
        labels=(*QUEUE_LABELS, "priority"),
    )
    oldest = GaugeMetricFamily(
        "orbit_backlog_oldest_wait_seconds", "Wait of the oldest unclaimed due task", labels=(*QUEUE_LABELS, "priority")
    )
    starving = GaugeMetricFamily(
        "orbit_starving",
        "1 if the longest wait exceeds the starvation alert threshold",
        labels=(*QUEUE_LABELS, "priority"),
    )
    for backlog in snapshot.tiers:
        labels = [backlog.application, backlog.namespace, backlog.queue, str(backlog.priority)]
        waiting.add_metric(labels, backlog.waiting)
        oldest.add_metric(labels, backlog.oldest_seconds)
        starving.add_metric(labels, float(backlog.is_starving))
    yield from (waiting, oldest, starving)
    yield GaugeMetricFamily(
        "orbit_starving_tiers", "Number of starving priorities across all queues", len(snapshot.starving)
    )


def _queue_gauges(snapshot: Observation) -> Iterable[Metric]:
    unfinished = GaugeMetricFamily("orbit_queue_unfinished", "Unfinished tasks of a queue", labels=QUEUE_LABELS)
    running = GaugeMetricFamily("orbit_queue_running", "Reserved or running tasks of a queue", labels=QUEUE_LABELS)
    paused = GaugeMetricFamily("orbit_queue_paused", "1 if the queue is paused", labels=QUEUE_LABELS)
    scheduled = GaugeMetricFamily(
        "orbit_queue_scheduled",
        "Tasks that are not due yet: delayed, or waiting for a retry",
        labels=(*QUEUE_LABELS, "why"),
    )
    for queue in snapshot.queues:
        labels = [queue.application, queue.namespace, queue.queue]
        unfinished.add_metric(labels, queue.unfinished)
        running.add_metric(labels, queue.running)
        paused.add_metric(labels, float(queue.paused))
        scheduled.add_metric([*labels, "delayed"], queue.delayed)
        scheduled.add_metric([*labels, "back_off"], queue.backing_off)
    yield from (unfinished, running, paused, scheduled)


def _application_gauges(snapshot: Observation) -> Iterable[Metric]:
    app_unfinished = GaugeMetricFamily(
        "orbit_application_unfinished", "Unfinished tasks of an application", labels=("application",)
    )
    app_running = GaugeMetricFamily(
        "orbit_application_running", "Reserved or running tasks of an application", labels=("application",)
    )
    for application in snapshot.applications:
        app_unfinished.add_metric([application.name], application.unfinished)
        app_running.add_metric([application.name], application.running)
    yield from (app_unfinished, app_running)


def _attention_gauges(snapshot: Observation) -> Iterable[Metric]:
    attention = GaugeMetricFamily(
        "orbit_needs_person", "Items that need attention, by kind; capped at 1001", labels=("kind",)
    )
    attention_age = GaugeMetricFamily(
        "orbit_needs_person_oldest_seconds", "Age of the oldest item that needs attention", labels=("kind",)
    )
    for need in snapshot.needs:
        attention.add_metric([need.kind], need.count)
        attention_age.add_metric([need.kind], need.oldest_seconds)
    yield from (attention, attention_age)


def _consistency_gauges(snapshot: Observation) -> Iterable[Metric]:
    drift = GaugeMetricFamily(
        "orbit_counter_drift",
        "Counter drift: queues compared with their tasks, applications with their queues",
        labels=("counter",),
    )
    for prefix, drifts in (("", snapshot.drifts), ("application_", snapshot.application_drifts)):
        drift.add_metric([f"{prefix}unfinished"], sum(off_by.unfinished for off_by in drifts))
        drift.add_metric([f"{prefix}running"], sum(off_by.running for off_by in drifts))
    yield drift
    if snapshot.check_at is not None and snapshot.check_faults is not None:
        yield GaugeMetricFamily("orbit_check_faults", "Faults that the last orbit_check found", snapshot.check_faults)
        yield GaugeMetricFamily(
            "orbit_check_timestamp_seconds", "Time of the last orbit_check run", snapshot.check_at / US_PER_SECOND
        )


disable_created_metrics()  # Each series of a counter would have a second one, with the time of its creation.

# Create the series of known label values at 0, because Prometheus misses the first increase of a new series.
for _counter, _values in (
    (telemetry.CLAIMS, ["claimed", *(reason.value for reason in EmptyReason)]),
    (telemetry.ACCEPTED, ["true", "false"]),
    (telemetry.REJECTED, list(STATUS)),
    (telemetry.API_REFUSALS, list(STATUS)),
    (telemetry.DATABASE_RETRIES, sorted(map(str, ROLLED_BACK_CODES))),
    (telemetry.DUE_FAILURES, ["task", "application", "resource_key", "plan", "queue"]),
    (telemetry.PLAN_FIRINGS, FiringStatus.values),
):
    for _value in _values:
        _counter.labels(_value)

# The registry that is scraped: that of this process, or of all processes that share a metrics directory.
EXPORTED_REGISTRY = CollectorRegistry() if settings.METRICS_ARE_SHARED else REGISTRY
if settings.METRICS_ARE_SHARED:
    MultiProcessCollector(EXPORTED_REGISTRY)  # registers itself
EXPORTED_REGISTRY.register(ObservationCollector())
