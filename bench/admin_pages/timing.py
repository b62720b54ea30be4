"""Requests pages through Django's middleware, without a network, and prints their times."""

import gc
import re
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from django.contrib.auth.models import Group, User
from django.core.cache import cache
from django.db import connection
from django.test import Client

from bench.admin_pages import pages
from orbit_project.serving.node import GC_THRESHOLDS
from tasks_app.domain.reports import keys
from tasks_app.domain.reports import statistics as queue_statistics
from tasks_app.models import Application, OperatorTenant

SQL_CHARACTERS_MAX = 700


@dataclass(frozen=True)
class Result:
    user: str
    kind: str
    url: str
    median_ms: float
    slowest_statement: tuple[float, str]  # milliseconds, SQL


def measure(user_name: str, only: str, samples: int) -> Iterator[Result]:
    applications = pages.applications_by_size()
    application = applications[0 if user_name == "smallest" else -1]
    user = _user(user_name, application)
    client = Client()
    client.force_login(user)
    client.get("/admin/", secure=True)  # The first request loads templates and translations.
    gc.freeze()  # A node configures the garbage collector in the same way.
    gc.set_threshold(*GC_THRESHOLDS)
    for kind, url in pages.of(user, application):
        if re.search(only, f"{kind} {url}"):
            requests = sorted(_request(client, url) for _ in range(samples))
            median_ms = statistics.median(milliseconds for milliseconds, _statement in requests)
            yield Result(user_name, kind, url, median_ms, requests[len(requests) // 2][1])


def _user(name: str, application: Application) -> User:
    """Returns a user without a usable password. Operators have every permission, but only for one application."""
    defaults = {"is_staff": True, "is_superuser": name == "superuser", "password": "!"}
    user, _created = User.objects.get_or_create(username=f"bench-{name}", defaults=defaults)
    if not user.is_superuser:
        user.groups.set(Group.objects.all())
        OperatorTenant.objects.update_or_create(user_id=user.pk, defaults={"application_id": application.pk})
    return user


def _request(client: Client, url: str) -> tuple[float, tuple[float, str]]:
    """Returns the milliseconds of one request with Orbit's caches empty, and its slowest statement."""
    statements = [(0.0, "")]

    def timed(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
        began = time.perf_counter()
        result = execute(sql, *arguments)
        statements.append(((time.perf_counter() - began) * 1000, sql))
        return result

    cache.clear()
    queue_statistics._long_queues.clear()
    keys._long_queues.clear()
    with connection.execute_wrapper(timed):
        began = time.perf_counter()
        response = client.get(url, secure=True)
        milliseconds = (time.perf_counter() - began) * 1000
    if response.status_code != 200:
        sys.exit(f"{url} returned status {response.status_code}")
    return milliseconds, max(statements)


def report(results: list[Result], limit_ms: float) -> bool:
    """Prints a Markdown table. Returns whether all pages are within the limit."""
    users = list(dict.fromkeys(result.user for result in results))
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for result in results:
        times[result.kind][result.user].append(result.median_ms)
    print("\nMilliseconds: the median page of each kind, and the slowest one.\n")
    print(f"| Pages | Requested | {' | '.join(users)} |\n|---|---:|{'---:|' * len(users)}")
    for kind, by_user in times.items():
        cells = [f"{statistics.median(by_user[u]):.0f} / {max(by_user[u]):.0f}" if by_user[u] else "" for u in users]
        print(f"| {kind} | {sum(map(len, by_user.values()))} | {' | '.join(cells)} |")

    slow = [result for result in results if result.median_ms > limit_ms]
    print(f"\n{len(slow)} of {len(results)} pages exceed {limit_ms:.0f} ms.")
    return not slow


def describe(result: Result, *, with_sql: bool) -> str:
    line = f"{result.median_ms:6.0f} ms  {result.user}  {result.url}"
    if not with_sql:
        return line
    statement_ms, sql = result.slowest_statement
    shortened = re.sub(r"(%s, )+%s", "...", re.sub(r"(`\w+`\.`\w+`, ){4,}", "..., ", sql))
    unqualified = re.sub(r"`\w+`\.|`", "", shortened)
    return f"{line}\n{statement_ms:12.0f} ms  {unqualified[:SQL_CHARACTERS_MAX]}"
