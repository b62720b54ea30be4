"""Shows the admin pages of worker sessions: who is connected, with what capacity, and what each holds."""

import json
from typing import Any

from django.contrib import admin
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from tasks_app.admin import credentials, filters
from tasks_app.admin.actions import AdminAction, Outcome
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.dashboard import add_tile
from tasks_app.admin.paging import KeysetChangeList
from tasks_app.domain.operators.rights import Operator
from tasks_app.models import Queue, Task
from tasks_app.states import LEASED
from workers_app.connected_workers import silent_workers, stranded
from workers_app.models import WorkerSession
from workers_app.operators import STARTS_LOOKED_AT, Right, drain_session, lost_leases

HELD_SHOWN_MAX = 200

add_tile("workers", _("Silent workers"), silent_workers, "workers_app.workersession", "?silent=1")
add_tile(
    "stranded", _("Work that no connected worker can run"), stranded, "tasks_app.queue", url="tasks_app_queue_backlog"
)


def _sessions_of(worker_name: str, namespace_ids: list[str]) -> list[str]:
    found = WorkerSession.objects.filter(namespace_id__in=namespace_ids, worker_name=worker_name)
    return list(found.values_list("session_id", flat=True))


filters.know_sessions_by(_sessions_of)


def _workers_with(credential_id: str) -> list[str]:
    found = WorkerSession.objects.filter(credential_id=credential_id, connection_id__isnull=False)
    return list(found.order_by("worker_name").values_list("worker_name", flat=True))


credentials.know_users_by(_workers_with)


class SilentSessionFilter(filters.SilentFilter):
    heartbeat = "seen_at"
    condition = Q(connection_id__isnull=False)


class ConnectedFilter(admin.SimpleListFilter):
    title = _("connected")
    parameter_name = "connected"

    def lookups(self, request: Any, model_admin: Any) -> list[tuple[str, Any]]:
        return [("1", _("Yes")), ("0", _("No"))]

    def queryset(self, request: Any, queryset: Any) -> Any:
        if self.value() is None:
            return queryset
        return queryset.filter(connection_id__isnull=self.value() == "0")


class SessionList(KeysetChangeList):
    """Each row with its lost leases: one query for the whole page."""

    def get_results(self, request: Any) -> None:
        super().get_results(request)
        lost = lost_leases([session.pk for session in self.result_list])
        for session in self.result_list:
            session.leases_lost = lost.get(session.pk, 0)


def _drain(operator: Operator, session: WorkerSession, form: dict[str, Any]) -> Outcome:
    is_new = drain_session(
        operator, session.namespace_id, session.session_id, connection_id=session.connection_id, reason=form["reason"]
    )
    return Outcome(_("The worker is told to drain.") if is_new else _("It was told to drain before."))


DRAIN = AdminAction(
    name="drain",
    title=_("Drain"),
    effect=_(
        "It gets nothing new on this connection. What it has not started goes back, what runs is finished; then it "
        "connects again, to whatever node it finds, and takes tasks again."
    ),
    right=Right.DRAIN,
    run=_drain,
    fits=lambda session: session.connection_id is not None and session.drain_requested_at is None,
    # A drain that was meant for an earlier connection must not reach a later one.
    seen=lambda session: f"{session.node_id} · {session.connected_at:%Y-%m-%d %H:%M:%S}",
)


@admin.register(WorkerSession)
class WorkerSessionAdmin(OrbitModelAdmin):
    list_display = (
        *("worker_name", "namespace", "node_id", "is_connected", "capacity", "draining", "leases_lost"),
        *("sdk", "last_sign"),
    )
    list_filter = (SilentSessionFilter, ConnectedFilter, "draining")
    search_fields = ("=session_id", "=worker_name", "=node_id")
    panel_template = "orbit/session.html"
    object_actions = (DRAIN,)

    @admin.display(description=_("connected"), boolean=True)
    def is_connected(self, session: WorkerSession) -> bool:
        return session.connection_id is not None

    def get_changelist(self, request: Any, **kwargs: Any) -> type[SessionList]:
        return SessionList

    @admin.display(description=_("leases lost lately"))
    def leases_lost(self, session: Any) -> int:
        return int(session.leases_lost)

    def get_queryset(self, request: Any) -> Any:
        return filters.looked_at(super().get_queryset(request))

    @admin.display(description=_("last sign"))
    def last_sign(self, session: Any) -> str:
        return filters.last_sign(session.seen_at, session.looked_at_us, is_expected=session.connection_id is not None)

    def panel(self, target: WorkerSession, operator: Operator) -> dict[str, Any]:
        queue_ids = json.loads(target.queue_ids)
        names = Queue.objects.filter(namespace_id=target.namespace_id, queue_id__in=queue_ids).order_by("name")
        # By queue and state: the claim index answers it, whatever else the queues hold.
        held = Task.objects.filter(
            queue_id__in=queue_ids, state__in=sorted(LEASED), session_id=target.session_id
        ).select_related("handler", "queue")
        return {
            "queues": list(names),
            "handlers": json.loads(target.handlers),
            "held": list(held.order_by("task_id")[:HELD_SHOWN_MAX]),
            "is_connected": target.connection_id is not None,
            "is_sent_away": target.connection_id is not None and target.drain_requested_at is not None,
            "last_sign": self.last_sign(target),
            "leases_lost": lost_leases([target.session_id]).get(target.session_id, 0),
            "starts_looked_at": STARTS_LOOKED_AT,
        }
