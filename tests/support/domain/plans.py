"""Creates plans and makes them due."""

import json
from typing import Any

from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import PlanDefinition, read_definition
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Plan
from tasks_app.wire.strict_json import parse_document
from tests.tasks_app.api.callers import plan_definition
from tests.tasks_app.factories import SECOND, Tenant, now, rows_of

MINUTE = 60 * SECOND


def definition(tenant: Tenant, **changes: Any) -> PlanDefinition:
    """Valid as it stands: it fires every minute."""
    members = plan_definition(tenant.queue_id, **{"schedule": {"interval_ms": 60_000}, **changes})
    return read_definition(parse_document(json.dumps(members)))


def make(tenant: Tenant, name: str = "nightly", *, principal: Principal | None = None, **changes: Any) -> Plan:
    return plans.create(principal or tenant.principal, name, definition(tenant, **changes), actor=SYSTEM).plan


def come_due(plan: Plan, *, ago_us: int = 0, **columns: Any) -> int:
    """As if time had passed: the next fire time is `ago_us` before now. Returns it."""
    at = now() - ago_us
    Plan.objects.filter(pk=plan.pk).update(**{"next_fire_at": at, "activated_at": at - MINUTE, **columns})
    return at


def tasks_of(plan: Plan) -> list[Any]:
    return rows_of("orbit_task", "plan_id = %s ORDER BY task_id", [plan.plan_id])
