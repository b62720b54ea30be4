"""Runs one step of each periodic job, the parts of a server's startup, and the commands that read the database."""

import io
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test import Client, override_settings

from bench.admin_pages.growth import Case, _tenant
from lifecycle_app.domain.ownership import new_process_owner
from lifecycle_app.maintenance import MAINTENANCE, LifecycleMaintenance
from lifecycle_app.startup import StartOrder
from orbit_project.serving import maintenance
from tasks_app.domain.recovery import period
from tasks_app.domain.upkeep import observation
from tasks_app.models import Namespace, Node

# The unfinished work of the example week grows with its size.
LEFT_OUT = {
    "observation": "It counts the backlog and the tasks that need attention.",
    "alerts": "It reads the tasks with an unknown outcome.",
    "fairness keys": "It compares a page of keys with their ready tasks.",
    "retention": "It has cases of its own.",
    "webhooks": "It has cases of its own.",
}
_METRICS_TOKEN = "a-token-that-only-benchmarks-use"  # noqa: S105
_BACKLOG_KINDS = ("unknown_tasks", "dead_letters")


def cases() -> Iterator[Case]:
    tenant = _tenant.with_history()
    owner = new_process_owner()
    order = StartOrder()
    order.bound()
    lifecycle = LifecycleMaintenance(owner, order, roles=[MAINTENANCE])
    yield Case("Startup: first heartbeat and recovery", lifecycle.recover_first)
    yield Case("Startup: detecting a restore", partial(period.has_lost, "f" * 32))

    own_loops = [maintenance.counting(), maintenance.folding(owner.incarnation), maintenance.ranking()]
    if connection.vendor == "postgresql":
        own_loops.append(maintenance.bookmarking())
    for loop in (*maintenance.loops(), *own_loops, *lifecycle._loops):
        if loop.name not in LEFT_OUT:
            _catch_up(loop._work)
            yield Case(f"Job: {loop.name}", partial(_without_answer, loop._work))
    Node.objects.filter(pk=owner.node_id).delete()

    for kind, find in observation.ATTENTION_KINDS.items():
        if kind not in _BACKLOG_KINDS:
            yield Case(f"Metrics snapshot: {kind}", partial(_without_answer, find))
    for path in ("/readyz", "/metrics"):
        yield Case(f"GET {path}", partial(_status_of, path))

    namespace = Namespace.objects.get(pk=tenant.namespace_id).name
    for arguments in (
        ("migrate",),
        ("orbit_application", "show", _tenant.APPLICATION),
        ("orbit_application", "set", _tenant.APPLICATION, "--max-running", "4000"),
        ("orbit_namespace", "show", _tenant.APPLICATION, namespace),
        ("orbit_namespace", "set", _tenant.APPLICATION, namespace, "--resource-limit", "2"),
        ("orbit_credential", "list"),
        ("orbit_operator", "list"),
    ):
        command = partial(call_command, *arguments, stdout=io.StringIO())
        yield Case(f"Command: {' '.join(arguments[:2])}", partial(_without_answer, command))


def _catch_up(step: Callable[[], bool | None]) -> None:
    while step():
        pass


def _without_answer(work: Callable[[], object]) -> None:
    work()


def _status_of(path: str) -> int:
    with override_settings(ORBIT=replace(settings.ORBIT, metrics_token=_METRICS_TOKEN)):
        return Client().get(path, secure=True, headers={"Authorization": f"Bearer {_METRICS_TOKEN}"}).status_code
