"""Decides which set of plans of a source is in effect: the newest one that a running worker declares.

During a deploy, its workers declare different sets. A set's age is the order in which Orbit first saw it, so restarting
a worker with old code does not make its set newer.

The caller holds the lock on the namespace's row.
"""

from typing import Final

from tasks_app.databases.transactions import Tx
from tasks_app.errors import limit_reached
from tasks_app.instants import US_PER_SECOND, to_datetime
from tasks_app.models import PlanSet, PlanSetWorker

WORKER_TIMEOUT_SECONDS: Final = 60
# A worker that has stopped counts a little longer, so that a restart does not briefly bring back an older set.
STOP_GRACE_SECONDS: Final = 5
WORKERS_MAX: Final = 10_000  # of a namespace
UNUSED_SETS_KEPT: Final = 1_000  # of a namespace


def declare(tx: Tx, namespace_id: str, source: str, worker_id: str, digest: str) -> bool:
    """Returns whether the worker's set, whose hash is `digest`, is in effect."""
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id)
    plan_set, is_new = PlanSet.objects.get_or_create(
        namespace_id=namespace_id, source=source, digest=digest, defaults={"created_at": to_datetime(tx.now_us)}
    )
    current = {"plan_set": plan_set, "expires_at": to_datetime(tx.now_us + WORKER_TIMEOUT_SECONDS * US_PER_SECOND)}
    if not workers.filter(worker_id=worker_id).update(**current):
        _make_room(tx, namespace_id)
        PlanSetWorker.objects.create(namespace_id=namespace_id, worker_id=worker_id, **current)
    if is_new:
        _prune_unused_sets(namespace_id)
    running = workers.filter(plan_set__source=source, expires_at__gt=to_datetime(tx.now_us))
    return not running.filter(plan_set_id__gt=plan_set.pk).exists()


def is_newest_worker(tx: Tx, namespace_id: str, source: str, worker_id: str) -> bool:
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id, plan_set__source=source)
    running = workers.filter(expires_at__gt=to_datetime(tx.now_us))
    return running.order_by("-plan_set_id", "-pk").values_list("worker_id", flat=True).first() == worker_id


def withdraw(tx: Tx, namespace_id: str, worker_id: str) -> None:
    """The stopping worker's plans remain until another worker declares a different set."""
    end = to_datetime(tx.now_us + STOP_GRACE_SECONDS * US_PER_SECOND)
    PlanSetWorker.objects.filter(namespace_id=namespace_id, worker_id=worker_id, expires_at__gt=end).update(
        expires_at=end
    )


def is_running(tx: Tx, namespace_id: str, source: str) -> bool:
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id, plan_set__source=source)
    return workers.filter(expires_at__gt=to_datetime(tx.now_us)).exists()


def _make_room(tx: Tx, namespace_id: str) -> None:
    workers = PlanSetWorker.objects.filter(namespace_id=namespace_id)
    workers.filter(expires_at__lte=to_datetime(tx.now_us)).delete()
    if (count := workers.count()) >= WORKERS_MAX:
        message = f"{count} workers of the namespace sync plans and the limit is {WORKERS_MAX}"
        raise limit_reached("worker_id", message, maximum=WORKERS_MAX, current=count)


def _prune_unused_sets(namespace_id: str) -> None:
    """Deletes the oldest sets that no worker declares. Recent ones stay, so that old code does not pass for new."""
    used = PlanSetWorker.objects.filter(namespace_id=namespace_id).values("plan_set_id")
    unused = PlanSet.objects.filter(namespace_id=namespace_id).exclude(pk__in=used).order_by("-pk")
    PlanSet.objects.filter(pk__in=list(unused.values_list("pk", flat=True)[UNUSED_SETS_KEPT:])).delete()
