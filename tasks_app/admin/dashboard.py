"""The first page of the admin site: what needs a person now. Other apps add their own tiles."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django.core.cache import cache
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.actions import Words
from tasks_app.admin.overview import overview, trend
from tasks_app.admin.tenants import application_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.reports import attention
from tasks_app.domain.reports.attention import Need, Tenants
from tasks_app.instants import to_datetime

CACHE_SECONDS: Final = 2
NAMES_SHOWN: Final = 3
_CACHED: Final = "orbit.needs"


@dataclass(frozen=True)
class Tile:
    """One kind of thing that may need a person; `right` is the permission to see its list."""

    name: str
    title: Words
    look: Callable[[Tenants], Need]
    url_name: str
    query: str
    right: str


_tiles: dict[str, Tile] = {}


def add_tile(
    name: str, title: Words, look: Callable[[Tenants], Need], model: str, query: str = "", url: str = ""
) -> None:
    """Adds a tile for users who may view `model` ("app.model"). It leads to that list, or to the URL named `url`."""
    app, model_name = model.split(".")
    url_name = f"admin:{url}" if url else f"admin:{app}_{model_name}_changelist"
    _tiles[name] = Tile(name, title, look, url_name, query, f"{app}.view_{model_name}")


_TASK, _QUEUE = "tasks_app.task", "tasks_app.queue"
add_tile("unknown", _("Tasks with an unknown outcome"), attention.unknown_tasks, _TASK, "?attention=UNKNOWN&_oldest=1")
add_tile("dead", _("Dead letters"), attention.dead_letters, _TASK, url="tasks_app_dead_letters")
add_tile("starving", _("Starving priorities"), attention.starving, _QUEUE, url="tasks_app_queue_backlog")
add_tile("full", _("Queues at their limit"), attention.full_queues, _QUEUE, "?full=1")
add_tile("paused", _("Paused queues"), attention.paused_queues, _QUEUE, "?paused__exact=1")
add_tile("late", _("Late tasks and plans"), attention.late, _TASK, "?question=overdue&_oldest=1")
add_tile("webhooks", _("Webhooks that nobody answers"), attention.failing_webhooks, "tasks_app.webhook", "?failing=1")
add_tile("nodes", _("Silent nodes"), attention.silent_nodes, "tasks_app.node", "?silent=1")


def dashboard(request: HttpRequest, context: dict[str, Any]) -> dict[str, Any]:
    """Named by UNFOLD["DASHBOARD_CALLBACK"]."""
    tiles = [_shown(tile, _need_of(tile, request)) for tile in _tiles.values() if request.user.has_perm(tile.right)]
    context["needs"] = tiles
    if request.user.has_perm("tasks_app.view_task"):
        context["overview"] = overview(request)
        latest, before = context["overview"]["latest"]
        (unknown,) = (tile["latest"] for tile in tiles if tile["name"] == "unknown")
        context["trend"] = trend(latest, before, _lately(unknown, minutes=latest.minutes))
    context["trouble"] = _trouble([tile for tile in tiles if not tile["is_calm"]])
    return context


def _shown(tile: Tile, need: Need) -> dict[str, Any]:
    return {
        "name": tile.name,
        "title": tile.title,
        "count": need.count_text,
        "is_calm": need.count == 0,
        "oldest_at": None if need.oldest_at is None or not need.count else to_datetime(need.oldest_at),
        "newest_at": to_datetime(need.latest[-1]) if need.latest else None,
        "latest": need.latest,
        "names": need.names[:NAMES_SHOWN],
        "more_names": max(0, len(need.names) - NAMES_SHOWN),
        "address": reverse(tile.url_name) + tile.query,
    }


def _lately(times: Sequence[int], *, minutes: float) -> tuple[int, int]:
    """How many of these moments lie in the last minutes, and in as many before them."""
    now_us = database_now_us()
    ages = [(now_us - at) / 60_000_000 for at in times]
    return sum(age < minutes for age in ages), sum(minutes <= age < 2 * minutes for age in ages)


def _trouble(tiles: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Sums up the tiles: since when there is trouble, and which applications most of them name."""
    if not tiles:
        return None
    aged = sorted((tile for tile in tiles if tile["oldest_at"]), key=lambda tile: tile["oldest_at"])
    whose = Counter(name for tile in tiles for name in dict.fromkeys(one.split(" / ")[0] for one in tile["names"]))
    return {
        "oldest": aged[0] if aged else None,
        "latest": aged[-1] if len(aged) > 1 else None,  # old trouble must not hide new trouble
        "whose": [name for name, _count in whose.most_common(NAMES_SHOWN)],
    }


def badge_of(name: str) -> Callable[[HttpRequest], str]:
    """The count of a tile, for the menu; empty where nothing needs a person."""

    def count(request: HttpRequest) -> str:
        need = _need_of(_tiles[name], request)
        return need.count_text if need.count else ""

    return count


unknown_badge = badge_of("unknown")
dead_badge = badge_of("dead")


def forget_needs() -> None:
    """An operator has changed something: the next page counts again."""
    cache.delete(_CACHED)


def _need_of(tile: Tile, request: HttpRequest) -> Need:
    """At most `CACHE_SECONDS` old."""
    tenants = application_ids(request)
    known = cache.get(_CACHED) or {}
    looked_at, need = known.get((tile.name, tenants), (0.0, None))
    if need is None or time.monotonic() - looked_at > CACHE_SECONDS:
        need = tile.look(tenants)
        known[tile.name, tenants] = (time.monotonic(), need)
        cache.set(_CACHED, known, CACHE_SECONDS)
    return need
