"""Admin pages of workers. Importing this also registers tiles and lookups with `tasks_app`, which may not import it."""

import json
from collections import Counter
from typing import Any, Final
from urllib.parse import urlencode

from django.contrib import admin
from django.db.models import Count, Q, QuerySet, Value
from django.db.models.functions import Right as Suffix
from django.db.models.functions import StrIndex
from django.db.models.lookups import Exact, GreaterThan
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext
from unfold.contrib.filters.admin import DropdownFilter

from tasks_app.admin.access import filter_by_tenant
from tasks_app.admin.base import OrbitModelAdmin
from tasks_app.admin.dashboard.index import add_tile
from tasks_app.admin.display import calls, columns
from tasks_app.admin.forms.actions import AdminAction, Outcome
from tasks_app.admin.lists import filters
from tasks_app.admin.tenants import credentials
from tasks_app.contract import celery_calls
from tasks_app.domain.operators import rights
from tasks_app.domain.operators.rights import Operator
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS
from tasks_app.domain.unknown import unknown_tasks
from tasks_app.domain.workflows.children import FLOW_HANDLER
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.models import Queue, Task
from tasks_app.states import LEASED
from workers_app.connected_workers import running_per_session, stranded, unresponsive_workers
from workers_app.models import APP_VERSION_MARK, Versions, WorkerSession
from workers_app.operators import ATTEMPTS_SCANNED_MAX, Right, drain_session, lost_leases
from workers_app.protocol.closing import DROPPED, INTERNAL_ERROR, CloseCode

OWNED_SHOWN_MAX: Final = 50
HANDLERS_IN_LIST_MAX: Final = 2
QUEUES_IN_LIST_MAX: Final = 6
_FLOW_NOTE: Final = _("built in, runs task workflows")
# By close code: the tone and the text with which a session's page explains why its connection was closed.
_CLOSURES: Final[dict[int, tuple[str, Any]]] = {
    CloseCode.NORMAL: ("info", _("The worker had finished its tasks and asked to stop.")),
    CloseCode.NODE_RESTARTS: ("info", _("The node restarted, or an operator drained the worker.")),
    CloseCode.TAKEN_OVER: ("info", _("The worker had opened a newer connection.")),
    CloseCode.TOO_LARGE: ("warning", _("The worker sent a message that was too large.")),
    CloseCode.CREDENTIAL: ("warning", _("The worker’s credential was revoked, has expired or has lost permissions.")),
    CloseCode.FORBIDDEN: ("warning", _("The worker asked for a queue that does not exist or that it may not use.")),
    CloseCode.SILENT: ("warning", _("The worker did not respond in time.")),
    CloseCode.NODE_FULL: ("warning", _("The node had too many connections.")),
    DROPPED: ("warning", _("The worker did not read its messages in time.")),
    INTERNAL_ERROR: ("warning", _("The node had an internal error. Its log has the details.")),
}
_INVALID_MESSAGE: Final = ("warning", _("The worker sent an invalid message."))  # also for WebSocket's own codes

add_tile(
    "workers",
    _("Unresponsive workers"),
    unresponsive_workers,
    "workers_app.workersession",
    "?silent=1",
    explanation=_("These workers are listed as connected, but their heartbeats have stopped."),
)
add_tile(
    "stranded",
    _("Handlers without a worker"),
    stranded,
    "tasks_app.queue",
    url="tasks_app_queue_backlog",
    explanation=_("Tasks are waiting for these handlers, but no connected worker can run them."),
)


def _sessions_of(worker_name: str, namespace_ids: list[str]) -> list[str]:
    sessions = WorkerSession.objects.filter(namespace_id__in=namespace_ids, worker_name=worker_name)
    return list(sessions.values_list("session_id", flat=True))


filters.register_session_lookup(_sessions_of)


def _workers_with(credential_id: str) -> list[str]:
    sessions = WorkerSession.objects.filter(credential_id=credential_id, connection_id__isnull=False)
    return list(sessions.order_by("worker_name").values_list("worker_name", flat=True))


credentials.register_connection_lookup(_workers_with)


def _contains(column: str, text: str) -> Q:
    """Matches case-sensitively. LIKE is much faster on MariaDB but ignores case on SQLite, so StrIndex confirms it."""
    return Q(**{f"{column}__contains": text}) & Q(GreaterThan(StrIndex(column, Value(text)), 0))


class VersionFilter(DropdownFilter):
    """Filters by one of the two versions in the column `sdk`, which has the SDK's and then the application's."""

    part: str  # a field of `Versions`

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        connected = filter_by_tenant(request, WorkerSession.objects.filter(disconnected_at=None), "namespace_id")
        workers: Counter[str] = Counter()
        for reported, count in connected.values_list("sdk").annotate(Count("pk")):
            workers[getattr(Versions.parse(reported), self.part)] += count
        # Django ignores a filter without choices, so the selected version is always one of them.
        versions = sorted(filter(None, {*workers, self.value()}))
        label = _("%(version)s (%(count)s connected)")
        return [(version, label % {"version": version, "count": workers[version]}) for version in versions]


class AppVersionFilter(VersionFilter):
    title = _("application version")
    parameter_name = "app_version"
    part = "app"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if not self.value():
            return queryset
        ending = APP_VERSION_MARK + self.value()
        return queryset.filter(Exact(Suffix("sdk", len(ending)), ending))


class SdkVersionFilter(VersionFilter):
    title = _("SDK version")
    parameter_name = "sdk_version"
    part = "sdk"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if not self.value():
            return queryset
        return queryset.filter(Q(sdk=self.value()) | Q(sdk__startswith=self.value() + APP_VERSION_MARK))


class HandlerFilter(filters.NameFilter):
    """Searches the stored JSON text, in which each handler is `["name", "version"]`."""

    title = _("handler")
    parameter_name = "handler_name"

    def condition(self, request: HttpRequest, name: str) -> Q:
        return _contains("handlers", f"[{json.dumps(name, ensure_ascii=False)}, ")


class HandlerVersionFilter(filters.NameFilter):
    title = _("handler version")
    parameter_name = "handler_version"

    def condition(self, request: HttpRequest, name: str) -> Q:
        if handler := request.GET.get(HandlerFilter.parameter_name, "").strip():
            return _contains("handlers", json.dumps([handler, name], ensure_ascii=False))
        return _contains("handlers", f", {json.dumps(name, ensure_ascii=False)}]")


class SilentSessionFilter(filters.UnresponsiveFilter):
    title = _("unresponsive")
    heartbeat = "seen_at"
    condition = Q(connection_id__isnull=False)


class ConnectedFilter(admin.SimpleListFilter):
    title = _("connected")
    parameter_name = "connected"

    def lookups(self, request: Any, model_admin: Any) -> list[tuple[str, Any]]:
        return [("1", _("Yes")), ("0", _("No"))]

    def queryset(self, request: Any, queryset: Any) -> Any:
        if self.value() not in ("0", "1"):
            return queryset
        return queryset.filter(disconnected_at__isnull=self.value() == "1")


def _drain(operator: Operator, session: WorkerSession, form: dict[str, Any]) -> Outcome:
    is_new = drain_session(
        operator, session.namespace_id, session.session_id, connection_id=session.connection_id, reason=form["reason"]
    )
    return Outcome(_("The worker was asked to drain.") if is_new else _("The worker is already draining."))


DRAIN = AdminAction(
    name="drain",
    title=_("Drain"),
    effect=_(
        "The worker stops receiving tasks, releases those that it has not started, and finishes the running ones. "
        "It then reconnects, possibly to another node, and receives tasks again."
    ),
    right=Right.DRAIN,
    run=_drain,
    applies_to=lambda session: session.connection_id is not None and session.drain_requested_at is None,
    # The action is refused if this text has changed, so that a drain does not reach a later connection.
    seen=lambda session: f"{session.node_id} · {session.connected_at:%Y-%m-%d %H:%M:%S}",
)


def _handlers(session: WorkerSession) -> list[tuple[str, str]]:
    pairs = [(name, version) for name, version in json.loads(session.handlers) if not _is_celerys_own(name, version)]
    return sorted(pairs, key=lambda pair: (pair[0] == FLOW_HANDLER, pair))


def _is_celerys_own(name: str, version: str) -> bool:
    return version == celery_calls.VERSION and name.startswith("celery.")


def _slots_text(running: int, slots: int) -> str:
    """Returns "in use / total".

    Prefetched tasks can be RUNNING without a slot, so the number in use is capped at the total. A paused worker
    announces 0 slots, and its number is not capped.
    """
    return f"{min(running, slots) if slots else running} / {slots}"


def _handler_line(name: str, version: str) -> str:
    return columns.clipped(f"{name} ({_FLOW_NOTE})" if name == FLOW_HANDLER else f"{name} @{version}")


def _with_note(content: str, note: str) -> str:
    return format_html('<div>{}<div class="orbit-muted">{}</div></div>', content, note)


@admin.register(WorkerSession)
class WorkerSessionAdmin(OrbitModelAdmin):
    list_display = ("name", "connection", "queues", "slots", "handler_names", "version", "leases_lost", "last_sign")
    list_filter = (
        HandlerFilter,
        HandlerVersionFilter,
        AppVersionFilter,
        SdkVersionFilter,
        ConnectedFilter,
        SilentSessionFilter,
        "draining",
    )
    list_filter_submit = True
    list_select_related = ("namespace__application",)
    search_fields = ("=session_id", "=worker_name", "=node_id")
    search_help_text = _("Exact worker name, session ID or node ID")
    panel_template = "orbit/session.html"
    object_actions = (DRAIN,)

    class Media:
        css = {"all": ("orbit/workers.css",)}

    def get_queryset(self, request: Any) -> Any:
        return filters.annotate_now(super().get_queryset(request))

    def complete(self, rows: list[Any]) -> None:
        """Adds the queue names, running tasks and lost leases to the sessions on a page of the list."""
        losses_by_session = lost_leases([session.pk for session in rows])
        queue_ids_by_session = {session.pk: json.loads(session.queue_ids) for session in rows}
        queue_ids = {queue_id for of_session in queue_ids_by_session.values() for queue_id in of_session}
        names = dict(Queue.objects.filter(pk__in=queue_ids).values_list("pk", "name"))
        running = running_per_session(queue_ids)
        for session in rows:
            session.queue_names = sorted(
                names[queue_id] for queue_id in queue_ids_by_session[session.pk] if queue_id in names
            )
            session.running = running.get(session.pk, 0)
            session.leases_lost = losses_by_session.get(session.pk, 0)

    @admin.display(description=_("Name"))
    def name(self, session: WorkerSession) -> str:
        # Names often differ only at the end, so they are wrapped instead of cut.
        return format_html('<span class="orbit-worker-name">{}</span>', session.worker_name)

    def status(self, session: Any) -> str:
        heartbeat_age_us = session.now_us - from_datetime(session.seen_at)
        if session.connection_id is None:
            tone, label = "neutral", _("Disconnected")
        elif heartbeat_age_us > SILENT_NODE_SECONDS * US_PER_SECOND:
            tone, label = "danger", _("Unresponsive")
        elif session.draining or session.drain_requested_at is not None:
            tone, label = "warning", _("Draining")
        else:
            tone, label = "success", _("Connected")
        return format_html('<span class="orbit-badge orbit-badge-{}">{}</span>', tone, label)

    @admin.display(description=_("Status and node"))
    def connection(self, session: WorkerSession) -> str:
        return _with_note(self.status(session), columns.clipped(session.node_id))

    @admin.display(description=_("Queues"))
    def queues(self, session: Any) -> str:
        first_names = session.queue_names[:QUEUES_IN_LIST_MAX]
        names = format_html_join(
            " ", "{}", ((columns.badge("neutral", columns.clipped(name)),) for name in first_names)
        )
        if rest := len(session.queue_names) - len(first_names):
            names = format_html("{} {}", names, _("+%(number)s more") % {"number": rest})
        return _with_note(names, columns.clipped(session.namespace)) if session.shows_namespace else names

    @admin.display(description=_("Version"))
    def version(self, session: WorkerSession) -> str:
        versions = Versions.parse(session.sdk)
        return _with_note(versions.app and columns.clipped(versions.app), columns.clipped(versions.sdk))

    @admin.display(description=_("Handlers"))
    def handler_names(self, session: WorkerSession) -> str:
        handlers = _handlers(session)
        first_handlers = handlers[:HANDLERS_IN_LIST_MAX]
        lines = format_html_join("", "{}", ((_handler_line(name, version),) for name, version in first_handlers))
        rest = len(handlers) - len(first_handlers)
        more = ngettext("and %(count)s more handler", "and %(count)s more handlers", rest) % {"count": rest}
        return _with_note(lines, more if rest else "")

    @admin.display(description=_("Slots in use"))
    def slots(self, session: Any) -> str:
        return _slots_text(session.running, session.capacity)

    @admin.display(description=_("Recent lost leases"))
    def leases_lost(self, session: Any) -> int:
        return int(session.leases_lost)

    @admin.display(description=_("Last heartbeat"))
    def last_sign(self, session: Any) -> str:
        return filters.heartbeat_age(session.seen_at, session.now_us, is_expected=session.connection_id is not None)

    def panel(self, target: WorkerSession, operator: Operator) -> dict[str, Any]:
        queue_ids = json.loads(target.queue_ids)
        queues = Queue.objects.filter(namespace_id=target.namespace_id, queue_id__in=queue_ids).order_by("name")
        # The queue and state let the query use the claim index.
        owned = Task.objects.filter(queue_id__in=queue_ids, state__in=sorted(LEASED), session_id=target.session_id)
        owned_ids = sorted(owned.values_list("pk", flat=True))
        first_tasks = Task.objects.filter(pk__in=owned_ids[:OWNED_SHOWN_MAX]).order_by("pk").prefetch_related("handler")
        return {
            "heading": target.worker_name,
            "status": self.status(target),
            "closure": None if target.close_code is None else _CLOSURES.get(target.close_code, _INVALID_MESSAGE),
            "versions": Versions.parse(target.sdk),
            "queues": list(queues),
            "handlers": [(name, version, self._workers_url(name, version)) for name, version in _handlers(target)],
            "omits_handlers": any(_is_celerys_own(*pair) for pair in json.loads(target.handlers)),
            "slots": _slots_text(running_per_session(queue_ids).get(target.pk, 0), target.capacity),
            "flow_handler": FLOW_HANDLER,
            "flow_note": _FLOW_NOTE,
            # The template calls the owned tasks "held".
            "held": calls.with_calls(
                calls.with_payload_start(first_tasks, may_read=operator.may(rights.Right.READ_PAYLOAD))
            ),
            "unknown_count": sum(task.session_id == target.pk for task in unknown_tasks(target.namespace_id)),
            "held_count": len(owned_ids),
            "last_sign": self.last_sign(target),
            "leases_lost": lost_leases([target.session_id]).get(target.session_id, 0),
            "attempts_checked": f"{ATTEMPTS_SCANNED_MAX:,}",
        }

    def _workers_url(self, handler: str, version: str) -> str:
        query = urlencode({"handler_name": handler, "handler_version": version, "connected": "1"})
        return f"{self.address('changelist')}?{query}"
