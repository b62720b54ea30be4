"""Builds the dashboard and its tiles.

The menu's badges show some of the same counts on every page, so the results are cached for a moment.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from django.core.cache import cache
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import ProjectUser, application_ids
from tasks_app.admin.dashboard import getting_started, space
from tasks_app.admin.dashboard.overview import current_trend, overview
from tasks_app.admin.display.columns import exact_time, relative_time
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.reports import attention, halts
from tasks_app.domain.reports.attention import AttentionSummary, Tenants
from tasks_app.instants import to_datetime

CACHE_SECONDS: Final = 2
NAMES_SHOWN: Final = 2
_CACHE_KEY: Final = "orbit.needs"


@dataclass(frozen=True)
class Tile:
    name: str
    title: StrOrPromise
    find: Callable[[Tenants], AttentionSummary]
    url_name: str
    query: str
    right: str
    explanation: StrOrPromise
    is_optional: bool  # It is listed only if it finds a problem, because it does not apply to every installation.


_tiles: dict[str, Tile] = {}


def add_tile(
    name: str,
    title: StrOrPromise,
    find: Callable[[Tenants], AttentionSummary],
    model: str,
    query: str = "",
    url: str = "",
    *,
    explanation: StrOrPromise = "",
    is_optional: bool = False,
) -> None:
    app, model_name = model.split(".")
    url_name = f"admin:{url}" if url else f"admin:{app}_{model_name}_changelist"
    _tiles[name] = Tile(name, title, find, url_name, query, f"{app}.view_{model_name}", explanation, is_optional)


_TASK, _QUEUE = "tasks_app.task", "tasks_app.queue"
add_tile("unknown", _("Unknown outcomes"), attention.unknown_tasks, _TASK, url="tasks_app_unknown")
add_tile("halted", _("Halted sequences"), halts.halted_sequences, _TASK, url="tasks_app_halted_sequences")
add_tile("dead", _("Dead letters"), attention.dead_letters, _TASK, url="tasks_app_dead_letters")
add_tile("stopped", _("Stopped workflows"), attention.stopped_workflows, _TASK, "?attention=STOPPED", is_optional=True)
add_tile("starving", _("Starving priorities"), attention.starving, _QUEUE, url="tasks_app_queue_backlog")
add_tile("full", _("Queues at their limit"), attention.full_queues, _QUEUE, "?full=1")
add_tile("paused", _("Paused queues"), attention.paused_queues, _QUEUE, "?paused__exact=1")
add_tile("held", _("Queues on hold"), attention.held_queues, _QUEUE, "?held=1")
add_tile(
    "held_keys",
    _("Fairness keys on hold"),
    attention.held_keys,
    _QUEUE,
    "?held=1",
    url="tasks_app_fairnesskey_changelist",
)
add_tile(
    "functions",
    _("Paused task functions"),
    attention.paused_functions,
    "tasks_app.handler",
    "?paused=1",
    url="tasks_app_functions",
)
add_tile("late", _("Applications with overdue work"), attention.late, _TASK, "?question=overdue&_oldest=1")
add_tile("webhooks", _("Failing webhooks"), attention.failing_webhooks, "tasks_app.webhook", "?failing=1")
add_tile("nodes", _("Unresponsive nodes"), attention.silent_nodes, "tasks_app.node", "?silent=1")
add_tile(
    "snapshots",
    _("Old database snapshots"),
    attention.old_snapshots,
    _QUEUE,
    url="tasks_app_queue_backlog",
    is_optional=True,
)
add_tile(
    "cleanup",
    _("Overdue cleanup"),
    space.overdue_cleanup,
    "tasks_app.application",
    "#orbit-space",
    url="index",
    is_optional=True,
)

_TASK_ERRORS: Final = ("unknown", "halted", "dead")
_EXPLANATIONS: Final = {
    "unknown": _("These tasks were interrupted and may or may not have taken effect. Check each one and resolve it."),
    "halted": _("The first task of each of these sequences failed, so the later ones cannot start."),
    "dead": _("These tasks failed and will not be retried automatically."),
    "stopped": _("These workflows were canceled halfway, and have not undone their work."),
    "starving": _("Due tasks of these priorities have waited too long for a worker."),
    "full": _("These queues have reached their limit of running or unfinished tasks."),
    "paused": _("These queues accept tasks but do not start them."),
    "held": _("A snoozed task keeps the other tasks of these queues from starting. Each hold ends by itself."),
    "held_keys": _("A snoozed task keeps the other tasks with these keys from starting. Each hold ends by itself."),
    "functions": _("Tasks of these functions are accepted but not started."),
    "late": _("Scheduled tasks, timeouts or plans were not processed on time. Check that a node runs maintenance."),
    "webhooks": _("Deliveries to these webhooks keep failing."),
    "nodes": _("These Orbit servers have stopped sending heartbeats."),
    "snapshots": _(
        "These transactions or replicas keep the database from removing old rows, so tasks start more and more slowly."
    ),
    "cleanup": _("Some data should have been deleted over a day ago."),
}


def dashboard(request: HttpRequest, context: dict[str, Any]) -> dict[str, Any]:
    now_us = database_now_us()
    visible = [tile for tile in _tiles.values() if request.user.has_perm(tile.right)]
    needs = [_shown(tile, tile_result(tile.name, request), now_us) for tile in visible]
    context["title"] = _("Dashboard")
    context["getting_started"] = getting_started.steps(request)
    context["needs"] = needs
    context["problems"] = [need for need in needs if not need["is_clear"]]
    context["passed"] = [need for need in needs if need["is_clear"] and not _tiles[need["name"]].is_optional]
    context["unchecked"] = [tile.title for tile in _tiles.values() if tile not in visible and _concerns(request, tile)]
    if request.user.has_perm("tasks_app.view_task"):
        context["overview"] = overview(request)
        context["trend"] = current_trend(application_ids(request), tile_result("unknown", request).latest, now_us)
    if request.user.has_perm(_tiles["cleanup"].right):
        context["space"] = space.report(application_ids(request))
    return context


def _concerns(request: HttpRequest, tile: Tile) -> bool:
    """Whether to tell the user that they may not see this check. No project user can get the right to see nodes."""
    return not tile.is_optional and not (tile.name == "nodes" and isinstance(request.user, ProjectUser))


def _shown(tile: Tile, need: AttentionSummary, now_us: int) -> dict[str, Any]:
    def age(at_us: int | None) -> str:
        return "" if at_us is None else relative_time(to_datetime(at_us), now_us)

    # A single item is shown only as the oldest.
    newest_at = need.latest[-1] if need.latest and need.count > 1 else None
    return {
        "name": tile.name,
        "title": tile.title,
        "explanation": tile.explanation or _EXPLANATIONS.get(tile.name, ""),
        "tone": "danger" if tile.name in _TASK_ERRORS else "warning",
        "count": need.count_text,
        # How many tasks the problem keeps from starting. The summary is built only to format that number.
        "waiting": "" if need.waiting is None else AttentionSummary(need.waiting, oldest_at=None).count_text,
        "is_clear": need.count == 0,
        "oldest": age(need.oldest_at),
        "newest": age(newest_at),
        "until": "" if need.ends_at is None else exact_time(to_datetime(need.ends_at)),
        "names": need.names[:NAMES_SHOWN],
        "more_names": max(0, len(need.names) - NAMES_SHOWN),
        "address": reverse(tile.url_name) + tile.query,
    }


def badge_of(name: str, find: Callable[[Tenants], AttentionSummary] | None = None) -> Callable[[HttpRequest], str]:
    """Returns a callback for a menu badge: the tile's count, or "" if it is zero.

    Every page shows the badges, so `find` can replace the tile's function with one that only counts.
    """

    def count(request: HttpRequest) -> str:
        need = tile_result(name, request) if find is None else cached_for_tenants(f"{name} badge", find, request)
        return need.count_text if need.count else ""

    return count


unknown_badge = badge_of("unknown", partial(attention.count_needing_attention, "UNKNOWN"))
dead_badge = badge_of("dead", partial(attention.count_needing_attention, "DEAD"))


def clear_attention_cache() -> None:
    cache.delete(_CACHE_KEY)


def tile_result(name: str, request: HttpRequest) -> AttentionSummary:
    return cached_for_tenants(name, _tiles[name].find, request)


def cached_for_tenants[T](name: str, find: Callable[[Tenants], T], request: HttpRequest) -> T:
    """All results share one key, so that they can be cleared together."""
    tenants = application_ids(request)
    # Each write restarts the expiry of the whole dictionary, so every result is stored with its own time.
    cached: dict[tuple[str, Tenants], tuple[float, T | None]] = cache.get(_CACHE_KEY) or {}
    found_at, result = cached.get((name, tenants), (0.0, None))
    if result is None or time.monotonic() - found_at > CACHE_SECONDS:
        result = find(tenants)
        cached[name, tenants] = (time.monotonic(), result)
        cache.set(_CACHE_KEY, cached, CACHE_SECONDS)
    return result
