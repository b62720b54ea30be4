"""Conditions that block a claim, and races against one."""

from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from tasks_app.domain.core.claims.values import EmptyReason
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import beside
from tests.tasks_app.factories import Tenant


def close_application(tenant: Tenant) -> None:
    f.set_quotas(tenant, max_running=0)


def close_queue_limit(tenant: Tenant) -> None:
    f.change_queue(tenant, max_running=0)


def close_application_budget(tenant: Tenant) -> None:
    f.set_quotas(tenant, start_rate=(1, 60_000))
    f.execute("UPDATE orbit_application SET start_level = 0")


def close_queue_budget(tenant: Tenant) -> None:
    f.change_queue(tenant, start_rate=(1, 60_000))
    f.execute("UPDATE orbit_queue SET start_level = 0")


GATES: list[tuple[Callable[[Tenant], None], EmptyReason]] = [
    (f.pause, EmptyReason.QUEUE_PAUSED),
    (close_application, EmptyReason.APPLICATION_LIMIT),
    (close_queue_limit, EmptyReason.QUEUE_LIMIT),
    (close_application_budget, EmptyReason.START_RATE),
    (close_queue_budget, EmptyReason.START_RATE),
]


def race_after(monkeypatch: pytest.MonkeyPatch, module: ModuleType, step: str, action: Callable[[], Any]) -> list[Any]:
    """Runs `action` on another connection right after that step of the next claim. The list receives its result."""
    real, results = getattr(module, step), []

    def racing(*args: Any) -> Any:
        monkeypatch.setattr(module, step, real)
        found = real(*args)
        results.append(beside(action).result())
        return found

    monkeypatch.setattr(module, step, racing)
    return results
