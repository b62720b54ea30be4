"""Writes an example week into an empty database.

Domain functions create the tenants, queues, credentials and plans. Tasks are inserted in bulk with all related rows, so
that `orbit_check` passes. Each chunk is one transaction that includes its counters, so an interrupted run leaves a
smaller but consistent week.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Final

from django.db.models import F

from lifecycle_app.models import OperationIntent
from tasks_app import ids, models
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.definitions import read_definition
from tasks_app.domain.reports import throughput
from tasks_app.domain.tenants import applications, queues
from tasks_app.domain.tenants.credentials import issue_credential, operator_of
from tasks_app.errors import FailedPrecondition, QueueFull
from tasks_app.instants import US_PER_SECOND, format_rfc3339, from_datetime, to_datetime
from tasks_app.models import ActorKind, FiringStatus, Handler, Node, NodeState, Operation, Queue, ResourceKey, Task
from tasks_app.states import Action
from tasks_app.wire.strict_json import parse_document
from tools.example_week.lifecycle import write_lifecycle
from tools.example_week.tasks import HOT_KEY, NODES, OPERATORS, TABLES, Made, Place, TaskMaker
from tools.example_week.tenants import CUSTOMER_SETTINGS, FULL, PAUSED, TENANTS, Line, Tenant
from workers_app.models import WorkerSession

ROWS_PER_STATEMENT: Final = 500
ACTOR: Final = audit.command("orbit_example_week")


def write_week(tasks: int, *, seed: int, ends_at: int | None, on_progress: Callable[[int], None]) -> None:
    """Write a week that ends at `ends_at` (microseconds; None: now). `on_progress` gets the number of tasks written.

    Raises FailedPrecondition for a database that holds anything.
    """
    for model in (models.Application, Task, models.Event, models.AuditEntry, Node, OperationIntent):
        if model._default_manager.exists():
            found = f"the database already contains rows ({model._meta.db_table})"
            raise FailedPrecondition(f"{found}: the example week can only be written to an empty database")
    if ends_at is None:
        ends_at = run_transaction(lambda tx: tx.now_us)
    places = {
        (tenant.application, place.line.name): place for tenant in TENANTS for place in _make_tenant(tenant, ends_at)
    }
    maker = TaskMaker(places, seed=seed, ends_at=ends_at)
    written = 0
    for made in maker.make(tasks):
        run_transaction(partial(_write, made=made, ends_at=ends_at))
        written += len(made.rows["orbit_task"])
        on_progress(written)
    _limit_and_pause(places)
    _configure_customers(places)
    run_transaction(lambda tx: _write_audit_trail(tx, places, maker, ends_at))
    _make_plans(places, ends_at)
    _make_nodes(ends_at)
    run_transaction(lambda tx: write_lifecycle(places["media", "video"], maker, ends_at))


def _write(tx: Tx, made: Made, ends_at: int) -> None:
    for table, rows in made.rows.items():
        for start in range(0, len(rows), ROWS_PER_STATEMENT):
            tx.insert(table, TABLES[table], rows[start : start + ROWS_PER_STATEMENT])
    for queue_id, keys in sorted(made.fairness_keys.items()):
        backlogs.refresh(tx, queue_id, keys)
    for owner, more in sorted(made.unfinished.items()):
        counters = {"unfinished": F("unfinished") + more, "running": F("running") + made.running[owner]}
        Queue.objects.filter(pk=owner).update(**counters)
        models.Application.objects.filter(pk=owner).update(**counters)
    for ref, more in sorted(made.held.items()):
        ResourceKey.objects.filter(pk=ref).update(held=F("held") + more)
    for namespace_id, position in sorted(made.positions.items()):
        models.EventHead.objects.filter(pk=namespace_id).update(position=position)
    throughput.add(tx, made.tallies, now_us=ends_at)
    # The previous week has only these statistics: similar values, shifted by a few hours.
    earlier = (throughput.WEEK_SECONDS + 3 * 3600) * US_PER_SECOND
    throughput.add(tx, {(at - earlier, *key): numbers for (at, *key), numbers in made.tallies.items()}, now_us=ends_at)  # type: ignore[misc]


# -- tenants and machines


def _make_tenant(tenant: Tenant, ends_at: int) -> Iterator[Place]:
    def run(tx: Tx) -> tuple[str, str, str]:
        application_id, _ = applications.ensure_application(tx, tenant.application, actor=ACTOR)
        settings = applications.NamespaceSettings(environment=tenant.environment, policy=tenant.policy)
        namespace_id = applications.ensure_namespace(tx, application_id, "main", settings, actor=ACTOR)
        # The token is discarded. The credential exists only to appear on the admin site.
        issued = issue_credential(
            tx, namespace_id=namespace_id, actions=[Action.TASKS_SUBMIT.value, Action.TASKS_READ.value],
            queue_ids=None, expires_in_seconds=None, actor=ACTOR,
        )  # fmt: skip
        applications.set_application_quotas(tx, application_id, {"max_running": 4000}, actor=ACTOR)
        return application_id, namespace_id, issued.credential_id

    application_id, namespace_id, credential_id = run_transaction(run)
    for line in tenant.lines:
        settings = queues.QueueSettings(name=line.name, max_running=2000)
        queue = queues.create(operator_of(namespace_id), settings, actor=ACTOR)
        handler_refs = {
            (name, version): Handler.objects.get_or_create(
                namespace_id=namespace_id, handler=name, handler_version=version
            )[0].handler_ref
            for name, version in line.handlers
        }
        sessions = _make_sessions(tenant, line, namespace_id, credential_id, queue.queue_id, ends_at)
        keys = _make_keys(line, namespace_id) if line.keyed else {}
        yield Place(
            tenant, line, namespace_id, application_id, queue.queue_id, credential_id, handler_refs, sessions, keys
        )


def _make_keys(line: Line, namespace_id: str) -> dict[str, int]:
    """The reference of each resource key. In the database its name begins with that of the line."""
    keys = {f"{line.name}/{key}": key for key in (HOT_KEY, *(f"account-{number}" for number in range(400)))}
    ResourceKey.objects.bulk_create(ResourceKey(namespace_id=namespace_id, resource_key=name) for name in keys)
    refs = dict(ResourceKey.objects.filter(namespace_id=namespace_id).values_list("resource_key", "resource_ref"))
    return {key: refs[name] for name, key in keys.items()}


def _make_sessions(
    tenant: Tenant, line: Line, namespace_id: str, credential_id: str, queue_id: str, ends_at: int
) -> tuple[str, ...]:
    """Creates three workers per queue: two active, one disconnected. Adds one silent and one draining worker."""
    found: list[str] = []
    for number in range(3):
        at = ends_at - (3 - number) * 8 * 3600 * US_PER_SECOND - number
        gone = number == 2
        silent = (tenant.application, number) == ("search", 1)
        session_id = f"{at // 1000:012x}7000{_hash_of(namespace_id, line.name, number)}"
        WorkerSession.objects.create(
            session_id=session_id, namespace_id=namespace_id, credential_id=credential_id,
            worker_name=f"{tenant.application}-{line.name}-{number + 1}", sdk="orbit-sdk/1.0 Python/3.15",
            capacity=400, queue_ids=json.dumps([queue_id]), handlers=json.dumps([list(one) for one in line.handlers]),
            resource_keys=True, node_id=NODES[number % 2], connection_id=None if gone else session_id,
            draining=(tenant.application, number) == ("archive", 0), opened_at=to_datetime(at),
            connected_at=to_datetime(at),
            seen_at=to_datetime(ends_at - (11 * 60 if silent else 3) * US_PER_SECOND),
            disconnected_at=to_datetime(ends_at - 3600 * US_PER_SECOND) if gone else None,
        )  # fmt: skip
        found.append(session_id)
    return tuple(found[:2])


def _hash_of(*parts: object) -> str:
    """Sixteen hex digits that stand for the parts."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _make_nodes(ends_at: int) -> None:
    ages = (2, 4, 19 * 60)  # the last one has been silent for a while
    Node.objects.bulk_create(
        Node(
            node_id=name, incarnation=_hash_of(name) * 2, state=NodeState.SERVING,
            roles="api workers nodes maintenance admin", version="1.0", connections=26 if age < 60 else 0,
            started_at=to_datetime(ends_at - 3 * 24 * 3600 * US_PER_SECOND),
            heartbeat_at=to_datetime(ends_at - age * US_PER_SECOND),
        )
        for name, age in zip(NODES, ages, strict=True)
    )  # fmt: skip


# -- what operators did, and what goes by the clock


def _limit_and_pause(places: Mapping[tuple[str, str], Place]) -> None:
    full, paused = places[FULL], places[PAUSED]
    queue = Queue.objects.get(queue_id=full.queue_id)
    limit = {"max_unfinished": queue.unfinished}
    queues.change(operator_of(full.namespace_id), queue.queue_id, limit, revision=queue.revision, actor=ACTOR)
    reason = "the warehouse is being migrated; resume after 06:00"
    grace = audit.Actor(ActorKind.USER, "grace")
    queues.pause(operator_of(paused.namespace_id), paused.queue_id, reason=reason, actor=grace)


def _configure_customers(places: Mapping[tuple[str, str], Place]) -> None:
    for place in places.values():
        if place.line.is_shared:
            for key, settings in CUSTOMER_SETTINGS.items():
                queues.amend_key(operator_of(place.namespace_id), place.queue_id, key, settings, actor=ACTOR)


def _write_audit_trail(tx: Tx, places: Mapping[tuple[str, str], Place], maker: TaskMaker, ends_at: int) -> None:
    """A week of pauses and resumes in the trail."""
    entries = []
    for number in range(60):
        place = list(places.values())[number % len(places)]
        at = ends_at - (60 - number) * 2 * 3600 * US_PER_SECOND
        who, what = OPERATORS[number % 3], ("queue.pause", "queue.resume")[number % 2]
        why = "the provider is down" if what == "queue.pause" else None
        entries.append(
            (maker.new_id(at), place.namespace_id, ActorKind.USER.value, who, what, "queue", place.queue_id, None, why,
             number + 1, number + 2, None, at)
        )  # fmt: skip
    tx.insert("orbit_audit_entry", TABLES["orbit_audit_entry"], entries)


def _make_plans(places: Mapping[tuple[str, str], Place], ends_at: int) -> None:
    wanted = (
        ("reports", "nightly", "nightly figures", {"cron": "30 2 * * *", "timezone": "Europe/Berlin"}),
        ("billing", "invoices", "monthly invoices", {"cron": "0 6 1 * *", "timezone": "Asia/Shanghai"}),
        ("imports", "prices", "prices", {"interval_ms": 900_000}),
        ("search", "rebuild", "rebuild on Sundays", {"cron": "15 3 * * 0", "timezone": "America/New_York"}),
        ("billing", "dunning", "reminders", {"cron": "0 9-17/2 * * 1-5", "timezone": "Europe/Berlin"}),
    )
    for application, line, name, schedule in wanted:
        place = places[application, line]
        handler, version = place.line.handlers[0]
        document = {
            "schedule": schedule, "misfire": "FIRE_ONCE", "overlap": "SKIP",
            "task": {
                "queue_id": place.queue_id, "handler": handler, "handler_version": version, "payload_version": "1",
                "payload": {"scope": "all"},
            },
        }  # fmt: skip
        definition = read_definition(parse_document(json.dumps(document)))
        plan = plans.create(operator_of(place.namespace_id), name, definition, actor=ACTOR).plan
        run_transaction(partial(_write_firings, plan_id=plan.plan_id, place=place, ends_at=ends_at))


_OUTCOMES: Final = (
    FiringStatus.ACCEPTED, FiringStatus.MISSED, FiringStatus.ACCEPTED, FiringStatus.SKIPPED, FiringStatus.ACCEPTED,
    FiringStatus.REFUSED,
)  # fmt: skip
_REFUSAL: Final = json.dumps({"code": QueueFull.code, "message": QueueFull.default_message}, separators=(",", ":"))


def _write_firings(tx: Tx, plan_id: str, place: Place, ends_at: int) -> None:
    """One time of the plan a day. Those that fired name a task of the week, which names the plan."""
    finished = Task.objects.filter(namespace_id=place.namespace_id, queue_id=place.queue_id, finished_at__isnull=False)
    plan = models.Plan.objects.filter(pk=plan_id)
    for days, status in zip(range(6, 0, -1), _OUTCOMES, strict=True):
        fire_time, task_id = ends_at - days * 24 * 3600 * US_PER_SECOND, None
        if status is FiringStatus.ACCEPTED:
            task = finished.filter(task_id__gte=ids.id_floor(fire_time), plan_id=None).order_by("task_id").first()
            if task is None:
                continue  # a small week may have none on that day
            task_id, created_at = task.task_id, from_datetime(task.created_at)
            fire_time = created_at - created_at % US_PER_SECOND
            Task.objects.filter(pk=task_id).update(plan_id=plan_id)
            # Its receipt, made in the same millisecond, is the firing's.
            same_second = ids.id_floor(created_at), ids.id_floor(created_at + US_PER_SECOND)
            models.IdempotencyRecord.objects.filter(record_id__range=same_second, task_id=task_id).update(
                operation=Operation.PLAN_FIRE, idempotency_key=f"{plan_id}:{format_rfc3339(fire_time)}"
            )
            plan.update(last_fired_at=to_datetime(fire_time))
        elif status is FiringStatus.MISSED:
            plan.update(missed=F("missed") + 1)
        models.PlanFiring.objects.create(
            plan_id=plan_id, version=1, fire_time=to_datetime(fire_time), status=status, task_id=task_id,
            error=_REFUSAL if status is FiringStatus.REFUSED else None,
            created_at=to_datetime(fire_time + US_PER_SECOND),
        )  # fmt: skip
