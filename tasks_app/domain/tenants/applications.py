"""Applications and namespaces: creates them, finds them by name, and changes their limits."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final

from tasks_app import ids, limits
from tasks_app.contract.declarations import printable_fault
from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.limits import count_parts, resource_keys
from tasks_app.domain.limits.quotas import columns_of
from tasks_app.errors import InvalidArgument, NotFound, first_or_not_found, require_range
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Application, EventHead, Namespace, Queue, ResourceKey
from tasks_app.rules.submission_request import priority_range
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Policy

APPLICATION_QUOTAS: Final = ("max_unfinished", "max_running", "start_rate")
NAMESPACE_LIMITS: Final = ("resource_limit", "weekly_limit", "max_plans")


def find(name: str) -> Application:
    return first_or_not_found(Application.objects.filter(name=name), f"no such application: {name}")


def find_namespace(application: str, namespace: str) -> Namespace:
    found = Namespace.objects.filter(application__name=application, name=namespace)
    return first_or_not_found(found, f"no such namespace: {application} / {namespace}")


def queues_by_name(namespace_id: str, names: Iterable[str] | None = None) -> dict[str, str]:
    """Returns the IDs of the namespace's queues by name. `names` limits them to a credential's queue scope."""
    queues = Queue.objects.filter(namespace_id=namespace_id, deleted_at=None)
    found = dict(queues.order_by("queue_id").values_list("name", "queue_id"))
    if names is None:
        return found
    for name in names:
        if name not in found:
            raise NotFound.about("queue_scope", "no such queue", f"no such queue in the namespace: {name}", name=name)
    return {name: found[name] for name in names}


@dataclass(frozen=True, slots=True)
class NamespaceSettings:
    environment: str
    policy: Policy = Policy.AGED
    default_priority: int = 0
    resource_limit: int = 1
    weekly_limit: int | None = None


def ensure_application(tx: Tx, name: str, *, actor: Actor) -> tuple[str, bool]:
    """Creates the application unless it exists. Returns its ID, and whether it was created."""
    require_name("application", name)
    existing = Application.objects.select_for_update().filter(name=name).first()
    if existing is not None:
        return existing.application_id, False
    application_id = ids.new_id(tx.now_us)
    Application.objects.create(application_id=application_id, name=name, created_at=to_datetime(tx.now_us))
    audit.write(tx, actor, "application.create", "application", application_id, data={"name": name})
    return application_id, True


def ensure_namespace(tx: Tx, application_id: str, name: str, settings: NamespaceSettings, *, actor: Actor) -> str:
    """Creates the namespace unless it exists, and returns its ID. An existing one is locked, but not changed."""
    require_name("namespace", name)
    require_name("environment", settings.environment)
    existing = Namespace.objects.select_for_update().filter(application_id=application_id, name=name).first()
    if existing is not None:
        return existing.namespace_id
    namespace_id, created_at = ids.new_id(tx.now_us), to_datetime(tx.now_us)
    Namespace.objects.create(
        namespace_id=namespace_id, application_id=application_id, name=name, created_at=created_at, **asdict(settings)
    )
    EventHead.objects.create(namespace_id=namespace_id, position=0)
    data = {"name": name, "policy": settings.policy.value}
    audit.write(tx, actor, "namespace.create", "namespace", namespace_id, namespace_id=namespace_id, data=data)
    return namespace_id


def require_default_priority(policy: Policy, priority: int | None) -> None:
    if policy is Policy.AGED and priority:
        raise InvalidArgument.field("default_priority", "must be 0 in an AGED namespace", minimum=0, maximum=0)
    require_range("default_priority", priority, *priority_range(policy))


def set_application_quotas(tx: Tx, application_id: str, quotas: Mapping[str, Any], *, actor: Actor) -> None:
    """Changes the given quotas.

    `start_rate` is (starts, per_ms), and None removes a quota. Tasks that were admitted are not affected.
    """
    if not quotas:
        return
    for name in ("max_unfinished", "max_running"):
        require_range(name, quotas.get(name), 0, limits.QUOTA_MAX)
    if (rate := quotas.get("start_rate")) is not None:
        starts, per_ms = rate
        require_range("start_rate.starts", starts, 1, limits.START_RATE_STARTS_MAX)
        require_range("start_rate.per_ms", per_ms, 1, limits.START_RATE_PER_MS_MAX)
    # A limit is checked against whole counts, so the count parts must be merged first.
    if any(quotas.get(name) is not None for name in count_parts.LIMITS):
        count_parts.close_application(tx, application_id)
    rows = Application.objects.filter(application_id=application_id)
    before = rows.select_for_update().get()  # Locked, so that no start is spent between this read and the change.
    budget = budget_of(before) if "start_rate" in quotas else None
    rows.update(**columns_of(quotas, budget, tx.now_us))
    data = {"before": {name: getattr(before, name) for name in quotas}, "after": dict(quotas)}
    audit.write(tx, actor, "application.set", "application", application_id, data=data)
    # A raised limit may allow tasks to run, so wake the claims that found nothing.
    namespace_ids = Namespace.objects.filter(application_id=application_id).values_list("namespace_id", flat=True)
    hints = [Hint(HintKind.LIMITS_CHANGED, namespace_id=namespace_id) for namespace_id in namespace_ids]
    tx.after_commit(lambda: publish(*hints))


def budget_of(row: Application | Queue) -> StartBudget | None:
    level_at = from_datetime(row.start_level_at)
    return StartBudget.of(row.start_rate_starts, row.start_rate_per_ms, row.start_level, level_at)


def set_namespace_limits(namespace_id: str, changes: Mapping[str, int | None], *, actor: Actor) -> None:
    """Changes the given limits.

    None removes any limit except `resource_limit`. Admitted work is unaffected.

    Tasks that a higher `resource_limit` admits are claimable when this returns.
    """
    if "resource_limit" in changes:
        require_range("resource_limit", changes["resource_limit"] or 0, 1, limits.RESOURCE_LIMIT_MAX)
    require_range("weekly_limit", changes.get("weekly_limit"), 0, limits.QUOTA_MAX)
    require_range("max_plans", changes.get("max_plans"), 0, limits.NAMESPACE_PLANS_MAX)
    if set(changes) - set(NAMESPACE_LIMITS) or not changes:
        raise InvalidArgument(f"specify at least one limit to set: {', '.join(NAMESPACE_LIMITS)}")

    def change(tx: Tx) -> None:
        rows = Namespace.objects.filter(namespace_id=namespace_id)
        before = first_or_not_found(rows.select_for_update().values(*changes), "no such namespace")
        if before == dict(changes):
            return
        rows.update(**changes)
        data = {"before": before, "after": dict(changes)}
        audit.write(tx, actor, "namespace.set", "namespace", namespace_id, namespace_id=namespace_id, data=data)
        if "resource_limit" in changes:
            resource_keys.mark_waiting_keys(tx, namespace_id)

    run_transaction(change)
    if "resource_limit" in changes:
        # Recheck each key after the commit, when every transaction reads the new limit. If this is interrupted,
        # maintenance rechecks the keys that were marked above.
        marked = ResourceKey.objects.filter(namespace_id=namespace_id, recheck_at__isnull=False)
        for resource_ref in list(marked.order_by("resource_ref").values_list("resource_ref", flat=True)):
            run_transaction(partial(backlogs.recheck_resource_waiters, resource_ref=resource_ref))


def limit_text(value: Any) -> str:
    if value is None:
        return "none"
    if isinstance(value, tuple):
        starts, per_ms = value
        return f"{starts}/{per_ms}"
    return str(value)


def require_name(field: str, text: str) -> None:
    if fault := printable_fault(text, length_max=limits.NAME_LENGTH_MAX):
        raise InvalidArgument.field(field, fault)
